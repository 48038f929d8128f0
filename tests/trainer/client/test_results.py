"""Results: what a pod saves, and what a download writes. The storage is a local folder."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import torch
from safetensors.torch import load_file, save_file

from paceline.client import waiting_pods
from paceline.client.download import STAGING
from paceline.client.held_results import HeldResults
from paceline.client.results import Stored, Target
from paceline.client.storage import Location, Storage
from paceline.client.training_info import TrainingInfo
from paceline.client.waiting_pods import WaitingPod
from paceline.launch.results import pod_results
from paceline.launch.results.held_files import WAITING
from paceline.launch.results.result_files import PodState
from paceline.training.model import sharded_weights, weight_files
from paceline_core.errors import SpecError
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.manifest import results_policy
from paceline_core.manifest.results_policy import Outcome
from tests.support.pod_results import Pod, Pods, contents, write
from tests.support.runs import eventually


@pytest.fixture
def pods(tmp_path):
    with closing(Pods(tmp_path)) as pods:
        yield pods


def test_download_merges_what_the_workers_wrote(pods, tmp_path):
    first = {"config.json": "changed", "out/0": "shard", "same": "x", "log": "zero", "weights.safetensors": "own"}
    skipped = {"__pycache__/a.pyc": "", ".cache/token": "", "line\nbreak": "", ".netrc": ""}
    pods.start(0).writes(first | skipped, {"weights.safetensors": "final", "trace.json": ""}).ends()
    pods.start(1).writes({"out/1": "shard", "same": "x", "log": "one", "empty": ""}).ends()
    others = {"out/1": "shard", "worker-1/log": "one", "empty": "", "paceline/weights.safetensors": "final"}
    assert len(pods.download().files) == len(first | others)
    assert contents(tmp_path / "target") == first | others


@pytest.mark.parametrize(
    ("paths", "expected"),
    [
        (["out/model.bin"], ["out/model.bin"]),
        (["./out/*.json", "weights.safetensors"], ["out/config.json", "weights.safetensors"]),
        (["out/checkpoint-1/"], ["out/checkpoint-1/config.json", "out/checkpoint-1/model.bin"]),
        (["**/model.bin"], ["out/checkpoint-1/model.bin", "out/model.bin"]),
    ],
)
def test_download_fetches_only_the_given_paths(pods, tmp_path, paths, expected):
    names = [f"{folder}/{name}" for folder in ("out", "out/checkpoint-1") for name in ("model.bin", "config.json")]
    pods.start(0).writes({name: name for name in names}, {"weights.safetensors": "final"}).ends()
    pods.start(1).ends()
    pods.download(paths=paths)
    assert sorted(contents(tmp_path / "target")) == expected
    with pytest.raises(SpecError, match=r"no result matches model\.bin; .* has out/checkpoint-1, out/config\.json"):
        pods.download(paths=["model.bin"])


def test_download_joins_a_sharded_model_only_from_one_attempt(pods):
    def succeed(rank, attempt, tensor):
        pod = pods.start(rank, attempt)
        placement = sharded_weights.ChunkPlacement((0, 3 * rank), (3, 5), ("embedding", "head"))
        metadata = sharded_weights.metadata({"embedding": placement}) | {sharded_weights.WORKERS: "2"}
        chunk = tensor.chunk(2, dim=1)[rank].contiguous()
        save_file({"embedding": chunk}, pod.scratch / weight_files.worker_file(rank), metadata)
        pod.ends()

    whole = torch.arange(15.0).view(3, 5)
    succeed(1, 0, -whole)
    succeed(0, 1, whole)
    assert pods.download(phase="Failed").files == []
    succeed(1, 1, whole)
    (file,) = pods.download().files
    torch.testing.assert_close(load_file(file), {"embedding": whole, "head": whole})


@pytest.fixture
def saved(pods, tmp_path):
    """The folder with the results of two workers, of which the first wrote out/model and log."""
    pods.start(0).writes({"log": "text", "out/model": "new"}).ends()
    pods.start(1).ends()
    return tmp_path / "storage/train/results/0a"


def test_download_overwrites_only_when_asked(pods, saved, tmp_path):
    write(tmp_path / "target", {"out/model": "mine"})
    with pytest.raises(SpecError, match="already has a different out/model; choose another -o, or pass --overwrite"):
        pods.download()
    assert contents(tmp_path / "target") == {"out/model": "mine"}
    pods.download(overwrite=True)
    (saved / "worker-0/files/log").unlink()  # Files that are already there are not fetched again.
    pods.download()
    assert contents(tmp_path / "target") == {"out/model": "new", "log": "text"}


@pytest.mark.parametrize("name", ["../outside", "/outside", "a/../../outside", "link/outside", f"{STAGING}/a"])
def test_download_writes_nothing_outside_its_target(pods, saved, tmp_path, name):
    (tmp_path / "target").mkdir()
    (tmp_path / "target/link").symlink_to(tmp_path)
    index = json.loads((saved / "worker-0.json").read_text())
    index["files"][0]["name"] = name
    (saved / "worker-0.json").write_text(json.dumps(index))
    with pytest.raises(SpecError, match=r"is not a path inside the results|leads outside"):
        pods.download(overwrite=True)
    assert os.listdir(tmp_path / "target") == ["link"]
    assert not (tmp_path / "outside").exists()


@pytest.mark.parametrize(
    ("name", "text", "cause", "is_written"),
    [
        ("worker-0/files/out/model", "old", "was changed or deleted", False),
        ("worker-0/files/out/model", None, "was changed or deleted", False),
        ("worker-0/files/log", "text that grew", "was changed or deleted", True),
        ("worker-0.json", '{"format": 3}', "is corrupt, or from a newer Paceline", False),
        ("worker-0.json", None, "worker-0 has saved no results", False),
        ("../latest", None, "has no results", False),
        ("worker-1.json", None, "worker-1 has saved no results", True),
    ],
)
def test_damaged_results_are_named(pods, saved, tmp_path, name, text, cause, is_written):
    (saved / name).unlink() if text is None else (saved / name).write_text(text)
    with pytest.raises(SpecError, match=cause):
        pods.download()
    assert (tmp_path / "target/out/model").exists() is is_written


def test_download_says_which_state_it_fetched_and_keeps_each(pods, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    stored = Stored(Location.of_url(pods.url))
    pod = pods.start(0).writes({"model": "early"}).syncs()
    running = stored.download(None, Target(), "Running")
    pod.writes({"model": "late"}).ends(PodState.FAILED)
    failed = stored.download(None, Target(), "Failed")
    assert running.state.endswith("UTC, while the script was running; the training is Running")
    assert failed.state.endswith("UTC, after the script failed; the training is Failed")
    assert [(each.folder / "model").read_text() for each in (running, failed)] == ["early", "late"]


def waiting(pod, attempt=0):
    eventually((pod.scratch / f"held/{pod.launch.name}.json").exists)
    return WaitingPod(pod.launch.name, "uid", attempt, Storage("pod", str(pod.scratch / "held")))


def test_pod_holds_its_files_and_retries_after_a_failed_upload(pods, tmp_path, monkeypatch):
    monkeypatch.setattr(pod_results, "RETRY_PAUSE_SECONDS", 0.1)
    pod = (
        pods.start(0, workers=1, timeouts=Timeouts(results_retry=120, results_interval=36_000))
        .writes({"log": "x"})
        .syncs()
    )
    (tmp_path / "storage").rename(tmp_path / "away")
    (tmp_path / "storage").symlink_to(os.devnull)
    with ThreadPoolExecutor() as thread:
        saving = thread.submit(pod.writes({"model": "y"}).ends)
        assert contents(pods.download(uid="0a", pods=[waiting(pod)]).folder) == {"log": "x", "model": "y"}
        (tmp_path / "repaired").symlink_to("away")
        (tmp_path / "repaired").replace(tmp_path / "storage")
    assert saving.result().outcome is Outcome.SAVED


def training(attempt=0, phase="Running"):
    status = {"attempt": attempt, "phase": phase, "workers": {"succeeded": 1}}
    return TrainingInfo({"metadata": {"name": "train", "uid": "0a"}, "status": status})


@pytest.fixture
def held(tmp_path, monkeypatch):
    monkeypatch.setattr(WaitingPod, "is_waiting", lambda _: True)
    return HeldResults(None, training(), Target(tmp_path / "target"))


@pytest.fixture
def fetch(held, tmp_path, monkeypatch):
    """Return a function that lets a pod without storage hold these files for the client, and returns its outcome."""

    def run(ordinal, attempt, files, weights=None):
        pod = Pod(tmp_path, None, ordinal).begin(attempt).writes(files, weights)
        with ThreadPoolExecutor() as thread:
            holding = thread.submit(pod.results.hold, PodState.SUCCEEDED, 120, lambda: False)
            monkeypatch.setattr(waiting_pods, "running", lambda *_: [waiting(pod, attempt)])
            held.poll(training(attempt))
        return holding.result()

    return run


def test_follow_returns_only_the_last_attempts_files(held, fetch):
    assert {fetch(0, 0, {"model": "old"}), fetch(1, 0, {"shard": "old"}), fetch(0, 1, {"model": "new"})} == {
        Outcome.SAVED
    }
    assert (contents(held.finish().folder), held.loss()) == ({"model": "new"}, "")


def test_weights_go_first_without_storage(held, fetch, monkeypatch, capsys):
    monkeypatch.setattr(results_policy, "HELD_BYTES", 10)
    assert fetch(0, 0, {"small": "x", "data": 9 * "x"}, {"weights.safetensors": "final"}) is Outcome.TOO_LARGE
    assert contents(held.finish().folder) == {"small": "x", "weights.safetensors": "final"}
    assert "at most 10 bytes, so these results are lost: 'data'" in capsys.readouterr().err


def test_fetch_errors_are_counted_for_each_pod(held, tmp_path, monkeypatch):
    write(tmp_path, {f"worker-{ordinal}.json": "cut off" for ordinal in range(4)})
    broken = [WaitingPod(f"worker-{ordinal}", "uid", 0, Storage("pod", str(tmp_path))) for ordinal in range(4)]
    monkeypatch.setattr(waiting_pods, "running", lambda *_: broken)
    held.poll(training())
    held.poll(training())
    with pytest.raises(SpecError, match="the results of worker-3 were not fetched"):
        held.poll(training())


def test_follow_says_if_a_waiting_pod_ended_before_it_was_fetched(held):
    assert held.loss() == ""
    assert held.add_line("worker-0", WAITING)
    assert "the results of worker-0 are lost" in held.loss()


def test_pod_stops_holding_if_no_client_comes(tmp_path):
    pod = Pod(tmp_path, None, 0).begin(0).writes({"model": "x"})
    assert pod.results.hold(PodState.SUCCEEDED, 0, lambda: False) is Outcome.NOT_FETCHED
