"""With storage, a pod's working directory outlives the pod."""

import os
import shutil
from contextlib import closing

import pytest
import torch
from safetensors.torch import save_file

from paceline.launcher import result_files
from paceline.launcher.pod.pod_archive import PodArchive
from paceline.launcher.result_files import State
from paceline_core.errors import ResultsNotSaved
from paceline_core.results_policy import Outcome
from paceline_core.timeouts import Timeouts
from tests.support.pod_results import Pods, contents
from tests.support.runs import eventually


@pytest.fixture
def pods(tmp_path):
    with closing(Pods(tmp_path)) as pods:
        yield pods


@pytest.fixture
def uploads(monkeypatch):
    names = []
    put = PodArchive.put
    monkeypatch.setattr(PodArchive, "put", lambda self, name, *more: names.append(name) or put(self, name, *more))
    return names


def check_files_survive_a_replacement_and_a_resume(pods, stored, uploads):
    odd = "logs/50% #1 [é]?.txt"
    large = 9_000_000 * "x"
    first = pods.start(0, workers=1).writes({"best.pt": "1", "old/a": "", odd: "text", "large": large}).syncs()
    shutil.rmtree(first.folder / "old")
    (first.folder / "config.json").unlink()
    (first.folder / "last.pt").symlink_to("best.pt")
    first.writes({"best.pt": "2", odd: "text"}).ends(State.STOPPED)
    files = {"best.pt": "2", odd: "text", "large": large}
    for more in ({}, {"attempt": 1, "uid": "0b", "resumes": True}, {"attempt": 2, "uid": "0c", "resumes": True}):
        pod = pods.start(0, workers=1, **more)
        assert contents(pod.folder) == files | {"train.py": "", "last.pt": "2"}
        assert (pod.folder / "best.pt").stat().st_mtime_ns == (first.folder / "best.pt").stat().st_mtime_ns
        assert pod.run_id == "0a"
        assert pod.ends(State.SUCCEEDED if more.get("uid") == "0c" else State.FAILED).outcome is Outcome.SAVED
    assert sorted(uploads) == [f"files/{name}" for name in ("best.pt", "best.pt", "large", odd, "old/a")]
    shutil.rmtree(stored / "train/results/0a")
    assert contents(stored / "train/results/0c/worker-0/files") == files
    assert contents(pods.download().folder) == files


def test_files_survive_in_a_folder(pods, tmp_path, uploads, monkeypatch):
    monkeypatch.setattr(result_files, "PIECE_FILES", 2)
    check_files_survive_a_replacement_and_a_resume(pods, tmp_path / "storage", uploads)


def test_files_survive_in_an_object_store(s3_server, tmp_path, uploads, monkeypatch):
    for name, value in s3_server.environment().items():
        monkeypatch.setenv(name, value)
    bucket = s3_server.bucket()
    with closing(Pods(tmp_path, f"s3://{bucket}")) as pods:
        check_files_survive_a_replacement_and_a_resume(pods, s3_server.folder / bucket, uploads)


@pytest.mark.parametrize("resumes", [False, True], ids=["new", "fresh"])
def test_new_run_starts_without_files(pods, resumes):
    pods.start(0).writes({"best.pt": "1"}).ends()
    if resumes:
        result_files.close_run(pods.url)
    pod = pods.start(0, attempt=1, uid="0b", resumes=resumes)
    assert (pod.written(), pod.run_id) == ({}, "0b")


@pytest.mark.parametrize(
    ("of_lost", "of_kept", "expected"),
    [
        ({"snapshot": "5"}, {}, {"snapshot": "5"}),
        ({"snapshot": "5"}, {"snapshot": "8"}, {"snapshot": "5"}),
        ({}, {"snapshot": "8"}, {"snapshot": "8"}),
        ({"step-5/0": "a"}, {"step-5/1": "b"}, {"step-5/0": "a", "step-5/1": "b"}),
    ],
)
def test_all_pods_restart_with_the_same_files(pods, of_lost, of_kept, expected):
    pods.start(0).writes(of_lost).syncs().writes({"snapshot": "never stored"})
    kept = pods.start(1).writes(of_kept).ends(State.FAILED).begin(1)
    new = pods.start(0, attempt=1)
    assert kept.written() == new.written() == expected
    assert (new.ends().outcome, kept.ends().outcome) == (Outcome.POSSIBLY_INCOMPLETE, Outcome.SAVED)
    downloaded = pods.download()
    assert sorted(contents(downloaded.folder).values()) == sorted([*of_lost.values(), *of_kept.values()])
    assert downloaded.state == "a pod of worker-0 did not store its last changes, if it had any"


def test_changes_to_another_pods_files_last(pods, tmp_path):
    first = pods.start(0).writes({"note": "old"}).ends(State.FAILED)
    second = pods.start(1).writes({"step-5/1": "shard"}).ends(State.FAILED)
    shutil.rmtree(first.begin(1).folder / "step-5")
    second.begin(1).writes({"note": "new"}).ends(State.FAILED)
    first.ends(State.FAILED)
    assert contents(pods.download().folder) == first.begin(2).written() == second.begin(2).written() == {"note": "new"}
    assert not list(tmp_path.rglob("step-5"))


def test_excluded_files_are_neither_stored_nor_removed(pods):
    pod = pods.start(0, exclude=["data/"]).writes({"data/a": "x", "model": "y"}).ends(State.FAILED)
    assert contents(pods.download().folder) == {"model": "y"}
    assert pod.writes({"of a sidecar": "z"}).begin(1).written() == {"data/a": "x", "model": "y", "of a sidecar": "z"}


@pytest.mark.parametrize(("name", "save"), [("best.pt", torch.save), ("best.safetensors", save_file)])
@pytest.mark.parametrize("size", [0, 20, 2000])
def test_truncated_file_does_not_replace_a_whole_one(pods, name, save, size):
    pod = pods.start(0)
    save({"weight": torch.ones(1000)}, pod.folder / name)
    whole = pod.syncs().written()
    os.truncate(pod.folder / name, size)
    pod.syncs().ends(State.FAILED)
    assert contents(pods.download().folder) == whole | {f"{name}.partial": whole[name][:size]}
    assert pod.begin(1).written() == whole


def test_open_file_waits_unless_it_is_a_log(pods, monkeypatch):
    pod = pods.start(0).writes({"state": "whole", "step-1": "x"}).syncs()
    (pod.folder / "step-1").unlink()
    with (
        (pod.folder / "state").open("wb", 0) as a,
        (pod.folder / "new").open("wb", 0) as b,
        (pod.folder / "log").open("ab", 0) as c,
    ):
        for file in (a, b, c):
            file.write(b"half")
        pod.syncs()
        assert contents(pods.download().folder) == {"state": "whole", "step-1": "x", "log": "half"}
        monkeypatch.setattr("paceline.launcher.pod.file_sync.LOG_SECONDS", 0)
        pod.syncs()
    assert pods.start(0).written() == {"state": "whole", "new": "half", "log": "half"}


def test_file_that_is_rewritten_during_its_upload_is_not_listed(pods, monkeypatch):
    pod = pods.start(0).writes({"state": "first"}).syncs().writes({"state": "second"})
    put = PodArchive.put
    monkeypatch.setattr(PodArchive, "put", lambda *arguments: pod.writes({"state": "th"}) and put(*arguments))
    pod.syncs()
    assert pods.start(0).written() == {"state": "first"}


def test_background_pass_warns_of_an_error_and_tries_again(pods, tmp_path, monkeypatch, capsys):
    def fail_once(*_):
        monkeypatch.undo()
        raise RuntimeError("broken on purpose")

    monkeypatch.setattr(PodArchive, "put", fail_once)
    pods.start(0, timeouts=Timeouts(results_interval=0.1)).writes({"model": "x"})
    eventually((tmp_path / "storage/train/results/0a/worker-0/files/model").exists)
    assert "the pod will try again: broken on purpose" in capsys.readouterr().err


def test_pod_that_was_replaced_stores_nothing_more(pods):
    old = pods.start(0).writes({"best.pt": "old"})
    pods.start(0).writes({"best.pt": "new"}).syncs()
    with pytest.raises(ResultsNotSaved, match="a newer worker-0 has started"):
        old.ends(State.STOPPED)
    assert contents(pods.download().folder) == {"best.pt": "new"}


def test_damaged_file_is_not_restored(pods, tmp_path, capsys):
    pods.start(0).writes({"a": "1", "b": "2"}).ends(State.STOPPED)
    (tmp_path / "storage/train/results/0a/worker-0/files/a").write_text("x")
    assert pods.start(0).written() == {"b": "2"}
    assert "the script starts without them: 'a'" in capsys.readouterr().err


def test_script_that_refuses_its_earlier_files_restarts_without_them(pods):
    pod = pods.start(0, workers=1).writes({"out/log": "x"}).ends(State.FAILED)
    pod.begin(1).ends(State.FAILED, message="FileExistsError: [Errno 17] File exists: 'out'")
    assert not (pod.begin(2).folder / "out").exists()
    pod.writes({"out/model": "y"}).ends()
    assert contents(pods.download().folder) == {"out/log": "x", "out/model": "y"}


def test_unwritable_storage_is_refused_before_the_script_starts(pods, tmp_path):
    (tmp_path / "storage").write_text("not a folder")
    with pytest.raises(ResultsNotSaved, match="give the pods write access"):
        pods.start(0)
