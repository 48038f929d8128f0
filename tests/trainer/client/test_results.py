"""Results: what a pod saves, and what a download writes. The storage is a local folder."""

import json
import os
import threading
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from paceline.client.download import STAGING, Download
from paceline.client.held_results import HeldResults
from paceline.client.results import Stored, Target
from paceline.client.storage import Location, Storage
from paceline.client.training_info import TrainingInfo
from paceline.launcher.pod_results import WAITING, PodResults
from paceline.launcher.result_files import Index
from paceline.manifest.scripts import Script
from paceline.model import sharded_weights, weight_files
from paceline_core import results_policy, validation
from paceline_core.errors import SpecError
from paceline_core.launch import Role
from tests.support.trainer.ring import launch

SPEC = validation.training(Script("train.py", workers=2).manifest()).spec


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def contents(folder):
    return {path.relative_to(folder).as_posix(): path.read_text() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture
def run_pod(tmp_path):
    """Return a function that runs a worker's pod, whose script writes these files, and returns its PodResults."""

    def run(ordinal, files, weights=None, location="storage/train/results/0a"):
        folder = tmp_path / f"pod-{ordinal}"
        write(folder / "code", {"train.py": "", "config.json": "before"})
        write(folder / "weights", {"weights-1.safetensors": "of an earlier training"})
        own = {"weights": str(folder / "weights"), "termination_log": str(tmp_path / "termination")}
        results = PodResults(
            replace(launch(Role.WORKER, ordinal), spec=SPEC, **own), str(tmp_path / location), folder / "code"
        )
        write(folder / "code", files)
        write(folder / "weights", weights or {})
        return results

    return run


def download(tmp_path, overwrite=False):
    location = Location.of_url(str(tmp_path / "storage/train"))
    return Stored(location).download(None, Target(tmp_path / "target", overwrite))


def test_download_merges_what_the_workers_wrote(run_pod, tmp_path):
    first = {"config.json": "changed", "out/0": "shard", "same": "x", "log": "zero", "weights.safetensors": "own"}
    skipped = {"__pycache__/a.pyc": "", ".cache/token": "", "line\nbreak": "", ".netrc": ""}
    assert run_pod(0, first | skipped, {"weights.safetensors": "final", "trace.json": ""}).save() == 0
    assert run_pod(1, {"out/1": "shard", "same": "x", "log": "one", "empty": ""}).save() == 0
    others = {"out/1": "shard", "worker-1/log": "one", "empty": "", "paceline/weights.safetensors": "final"}
    assert len(download(tmp_path).files) == len(first | others)
    assert contents(tmp_path / "target") == first | others


def test_download_joins_a_sharded_model_once_all_workers_have_saved(run_pod, tmp_path):
    whole = torch.arange(15.0).view(3, 5)
    pods = [run_pod(rank, {}) for rank in range(2)]
    for rank, chunk in enumerate(whole.chunk(2, dim=1)):
        placement = sharded_weights.Placement((0, 3 * rank), (3, 5), ("embedding", "head"))
        path = tmp_path / f"pod-{rank}/weights" / weight_files.worker_file(rank)
        metadata = sharded_weights.metadata({"embedding": placement}) | {sharded_weights.WORKERS: "2"}
        save_file({"embedding": chunk.contiguous()}, path, metadata)
    assert pods[0].save() == 0
    with pytest.raises(SpecError, match="worker-1 has saved no results"):
        download(tmp_path)
    assert pods[1].save() == 0
    (file,) = download(tmp_path).files
    torch.testing.assert_close(load_file(file), {"embedding": whole, "head": whole})


@pytest.fixture
def saved(run_pod, tmp_path):
    """The folder with the results of two workers, of which the first wrote out/model and log."""
    assert (run_pod(0, {"out/model": "new", "log": "text"}).save(), run_pod(1, {}).save()) == (0, 0)
    return tmp_path / "storage/train/results/0a"


def test_download_overwrites_only_when_asked(saved, tmp_path):
    write(tmp_path / "target", {"out/model": "mine"})
    with pytest.raises(SpecError, match="already has a different out/model; choose another -o, or pass --overwrite"):
        download(tmp_path)
    assert contents(tmp_path / "target") == {"out/model": "mine"}
    download(tmp_path, overwrite=True)
    (saved / "worker-0/files/log").unlink()  # Files that are already there are not fetched again.
    download(tmp_path)
    assert contents(tmp_path / "target") == {"out/model": "new", "log": "text"}


@pytest.mark.parametrize("name", ["../outside", "/outside", "a/../../outside", "link/outside", f"{STAGING}/a"])
def test_download_writes_nothing_outside_its_target(saved, tmp_path, name):
    (tmp_path / "target").mkdir()
    (tmp_path / "target/link").symlink_to(tmp_path)
    index = json.loads((saved / "worker-0.json").read_text())
    index["files"][0]["name"] = name
    (saved / "worker-0.json").write_text(json.dumps(index))
    with pytest.raises(SpecError, match=r"is not a path inside the results|leads outside"):
        download(tmp_path, overwrite=True)
    assert os.listdir(tmp_path / "target") == ["link"]
    assert not (tmp_path / "outside").exists()


@pytest.mark.parametrize(
    ("name", "text", "cause", "is_written"),
    [
        ("worker-0/files/out/model", "old", "was cut off, or changed", False),
        ("worker-0/files/out/model", None, "was changed or deleted", False),
        ("worker-0.json", '{"format": 2}', "is corrupt, or from a newer Paceline", False),
        ("worker-0.json", None, "has no results", False),
        ("worker-1.json", None, "worker-1 has saved no results", True),
    ],
)
def test_damaged_results_are_named(saved, tmp_path, name, text, cause, is_written):
    (saved / name).unlink() if text is None else (saved / name).write_text(text)
    with pytest.raises(SpecError, match=cause):
        download(tmp_path)
    assert (tmp_path / "target/out/model").exists() is is_written


def test_interrupted_script_saves_nothing_even_if_it_exits_with_0(run_pod, tmp_path):
    assert run_pod(0, {"model": "half trained"}).save(was_terminated=True) == 143
    assert not (tmp_path / "storage").exists()


def test_follow_says_if_a_waiting_pod_ended_before_it_was_fetched(tmp_path):
    held = HeldResults(None, TrainingInfo({"metadata": {"name": "train", "uid": "0a"}}), Target(tmp_path))
    held.check_complete()
    assert held.add_line("worker-0", WAITING)
    with pytest.raises(SpecError, match="the results of worker-0 are lost"):
        held.check_complete()


def test_failed_upload_fails_the_pod(run_pod, tmp_path):
    (tmp_path / "storage").write_text("not a folder")
    assert run_pod(0, {"model": "x"}).save() == 1
    assert json.loads((tmp_path / "termination").read_text())["kind"] == "ResultsNotSaved"


def test_pod_without_storage_holds_what_fits_until_it_is_fetched(run_pod, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(results_policy, "HELD_BYTES", 10)
    results = run_pod(0, {"small": "x", "large": 11 * "x"}, location="results/held")
    assert results.save() == 0
    holding = threading.Thread(target=results.hold, args=(lambda: False,))
    holding.start()
    store = Storage("pod", str(tmp_path / "results/held"))
    fetching = Download(tmp_path / "target")
    fetching.fetch(store, "", {"worker-0": Index.model_validate_json(store.run("read-index", "", "worker-0"))})
    assert holding.is_alive()
    store.run("release", "", "worker-0")
    holding.join()
    assert fetching.finish() == [Path(tmp_path, "target/small")]
    assert "at most 10 bytes, so these results are lost: 'large'" in capsys.readouterr().err


def test_pod_stops_holding_if_no_client_comes(run_pod, monkeypatch, capsys):
    monkeypatch.setattr(results_policy, "HOLD_SECONDS", 0)
    results = run_pod(0, {"model": "x"}, location="results/held")
    assert results.save() == 0
    results.hold(lambda: False)
    assert "no client fetched the results" in capsys.readouterr().err
