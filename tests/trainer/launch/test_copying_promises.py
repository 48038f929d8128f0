"""Two pods save checkpoints while uploads fail and pods die. Every restart must keep the three promises.

PACELINE_SEED chooses the histories, and PACELINE_WALKS their number.
"""

import errno
import os
import random
import shutil
from contextlib import closing, suppress

import pytest

from paceline.launch.results.pod_archive import PodArchive
from paceline.launch.results.result_files import PodState
from paceline_core.errors import ResultsNotSaved
from tests.support.pod_results import Pods, contents

SEED = int(os.environ.get("PACELINE_SEED", 0))
PARTS = {"model": 0, "shards/0": 0, "shards/1": 1, "rng": 1}  # The rank that writes each file of a checkpoint.


class History:
    """A training whose rank 0 names the newest checkpoint in `latest`, and deletes old ones."""

    def __init__(self, pods, seed):
        self.storage = pods
        self.random = random.Random(seed)
        self.kept = self.random.choice([1, 2])
        self.attempt = 0
        self.pods = [pods.start(rank) for rank in (0, 1)]
        self.uploads_left = None
        self.has_failed = False
        self.step = 0

    def save(self, may_sync=True):
        """Write a checkpoint, perhaps with one pass between two of its files."""
        self.step += 1
        interruption = self.random.choice([*PARTS, None, None, None, None])
        for part in self.random.sample(list(PARTS), len(PARTS)):
            self.write(PARTS[part], f"out/step-{self.step}/{part}")
            if may_sync and part == interruption:
                self.sync(self.random.choice(self.pods))
        self.write(0, "out/latest")
        for folder in self.pods[0].folder.glob("out/step-*"):
            if int(folder.name[5:]) <= self.step - self.kept:
                shutil.rmtree(folder)

    def write(self, rank, name):
        pod = self.pods[rank]
        temporary = name + self.random.choice(["", ".tmp"])
        pod.writes({temporary: f"{self.step} of attempt {self.attempt}"})
        (pod.folder / temporary).rename(pod.folder / name)

    def sync(self, pod):
        self.uploads_left = self.random.choice([None, None, None, 0, 1, 2])
        self.has_failed = False
        with suppress(OSError):
            pod.syncs()
        outcome, text = pod.reported()
        assert (outcome == "UploadBehind") is self.has_failed
        assert not self.has_failed or ("'out/" in text and "No space left" in text)

    def before_upload(self):
        if self.uploads_left is not None:
            self.uploads_left -= 1
            if self.uploads_left < 0:
                self.has_failed = True
                raise OSError(errno.ENOSPC, "No space left")

    def sync_all(self):
        self.uploads_left = None
        for pod in self.pods:
            pod.syncs()

    def restart(self):
        """End each pod cleanly, in its last upload, or without one. Then start both in any order."""
        survivors = []
        for pod in self.pods:
            self.uploads_left = self.random.choice([None, None, 0, 1, 2])
            pod.is_lost()
            if self.random.random() < 0.7:
                with suppress(ResultsNotSaved):
                    survivors.append(pod.ends(PodState.STOPPED))
        self.attempt += 1
        for rank in self.random.sample([0, 1], 2):
            old = self.pods[rank]
            self.pods[rank] = old.begin(self.attempt) if old in survivors else self.storage.start(rank, self.attempt)

    def downloaded(self):
        folder = self.storage.download().folder
        found = contents(folder)
        shutil.rmtree(folder)
        return found


@pytest.mark.scalable
@pytest.mark.parametrize("seed", range(SEED, SEED + int(os.environ.get("PACELINE_WALKS", 4))))
def test_restart_gets_a_whole_checkpoint_and_loses_no_earlier_one(tmp_path, monkeypatch, seed):
    put = PodArchive.put
    monkeypatch.setattr(PodArchive, "put", lambda *arguments: history.before_upload() or put(*arguments))
    with closing(Pods(tmp_path)) as pods:
        history = History(pods, seed)
        history.save(may_sync=False)
        history.sync_all()
        started_with = {}
        for _ in range(3):
            first = history.step
            for _ in range(history.random.randint(1, 5)):
                history.save()
                for pod in history.random.choices(history.pods, k=history.random.randint(0, 4)):
                    history.sync(pod)
            history.restart()

            files = history.pods[0].written()
            assert files == history.pods[1].written()
            named = int(files["out/latest"].split()[0])
            history.step = max(int(name.split("/")[1][5:]) for name in files if "step-" in name)
            assert history.step >= first
            for step in (named, history.step):
                assert len({files[f"out/step-{step}/{part}"] for part in PARTS}) == 1
            stored = history.downloaded()
            for name, text in started_with.items():
                assert any(path.endswith(name) and found == text for path, found in stored.items()), name
            started_with = {name: text for name, text in files.items() if f"step-{history.step}/" in name}
