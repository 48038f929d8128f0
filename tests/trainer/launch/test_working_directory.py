"""With storage, a pod's working directory outlives the pod."""

import os
import shutil
from contextlib import closing
from unittest import mock

import pytest
import torch
from safetensors.torch import save_file

from paceline.base.storage import PIECE
from paceline.launch.results import backlog, captured_files, result_files, shared_folders, stored_trainings
from paceline.launch.results.pod_archive import PodArchive
from paceline.launch.results.result_files import PodState
from paceline_core.errors import ResultsNotSaved
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.manifest.results_policy import Outcome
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
    first.writes({"best.pt": "2", odd: "text"}).ends(PodState.STOPPED)
    files = {"best.pt": "2", odd: "text", "large": large}
    for more in ({}, {"attempt": 1, "uid": "0b", "resumes": True}, {"attempt": 2, "uid": "0c", "resumes": True}):
        pod = pods.start(0, workers=1, **more)
        assert contents(pod.folder) == files | {"train.py": "", "last.pt": "2"}
        assert (pod.folder / "best.pt").stat().st_mtime_ns == (first.folder / "best.pt").stat().st_mtime_ns
        assert pod.run_id == "0a"
        assert pod.ends(PodState.SUCCEEDED if more.get("uid") == "0c" else PodState.FAILED).outcome is Outcome.SAVED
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
        stored_trainings.close(pods.url)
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
    kept = pods.start(1).writes(of_kept).ends(PodState.FAILED).begin(1)
    new = pods.start(0, attempt=1)
    assert kept.written() == new.written() == expected
    assert (new.ends().outcome, kept.ends().outcome) == (Outcome.POSSIBLY_INCOMPLETE, Outcome.SAVED)
    downloaded = pods.download()
    assert sorted(contents(downloaded.folder).values()) == sorted([*of_lost.values(), *of_kept.values()])
    assert downloaded.state == "a pod of worker-0 did not store its last changes, if it had any"


def test_changes_to_another_pods_files_last(pods, tmp_path):
    first = pods.start(0).writes({"note": "old"}).ends(PodState.FAILED)
    second = pods.start(1).writes({"step-5/1": "shard"}).ends(PodState.FAILED)
    shutil.rmtree(first.begin(1).folder / "step-5")
    second.begin(1).writes({"note": "new"}).ends(PodState.FAILED)
    first.ends(PodState.FAILED)
    earlier = {"paceline/attempt-0/note": "old", "paceline/attempt-0/step-5/1": "shard"}
    assert first.begin(2).written() == second.begin(2).written() == {"note": "new"}
    assert contents(pods.download().folder) == {"note": "new"} | earlier
    shutil.rmtree(tmp_path / "target")
    first.ends()
    second.ends()
    assert not list(tmp_path.rglob("step-5"))


def test_excluded_files_are_neither_stored_nor_removed(pods):
    pod = pods.start(0, exclude=["data/"]).writes({"data/a": "x", "model": "y"}).ends(PodState.FAILED)
    assert contents(pods.download().folder) == {"model": "y"}
    assert pod.writes({"of a sidecar": "z"}).begin(1).written() == {"data/a": "x", "model": "y", "of a sidecar": "z"}


@pytest.mark.parametrize(("name", "save"), [("best.pt", torch.save), ("best.safetensors", save_file)])
@pytest.mark.parametrize("size", [0, 20, 2000])
def test_truncated_file_does_not_replace_a_whole_one(pods, name, save, size):
    pod = pods.start(0)
    save({"weight": torch.ones(1000)}, pod.folder / name)
    whole = pod.syncs().written()
    os.truncate(pod.folder / name, size)
    pod.syncs().ends(PodState.FAILED)
    assert contents(pods.download().folder) == whole | {f"{name}.partial": whole[name][:size]}
    assert pod.begin(1).written() == whole


def test_open_file_holds_back_its_folder_unless_it_is_a_log(pods, monkeypatch):
    pod = pods.start(0, workers=1).writes({"state": "whole", "step-1": "x"}).syncs()
    (pod.folder / "step-1").unlink()
    with (
        (pod.folder / "state").open("wb", 0) as a,
        (pod.folder / "new").open("wb", 0) as b,
        (pod.folder / "log").open("ab", 0) as c,
    ):
        for file in (a, b, c):
            file.write(b"half")
        pod.syncs()
        assert contents(pods.download().folder) == {"state": "whole", "step-1": "x"}
        monkeypatch.setattr("paceline.launch.results.captured_files.LOG_SECONDS", 0)
        pod.syncs()
    assert pods.start(0).written() == {"state": "whole", "new": "half", "log": "half"}


def test_file_that_is_rewritten_during_every_upload_is_stored_from_a_copy(pods, monkeypatch):
    saves = iter("abcd")
    pod = pods.start(0).writes({"last.pt": "first"}).syncs()
    put = PodArchive.put

    def save():
        return pod.writes({"last.pt": next(saves) * (PIECE + 1)})

    monkeypatch.setattr(PodArchive, "put", lambda *arguments: save() and put(*arguments))
    save().syncs()
    assert contents(pods.download().folder) == {"last.pt": "first"}
    pod.syncs()
    assert set(pods.start(0).written()["last.pt"]) == {"b"}


def test_constantly_changing_file_is_reported_and_then_delays_no_other_upload(pods, monkeypatch):
    pod = pods.start(0).writes({"last.pt": "PK\x03\x04half", "best.pt": "whole"}).syncs()
    assert pod.reported() == ("", "")
    monkeypatch.setattr(backlog, "BLOCKED_INTERVALS", 0)
    monkeypatch.setattr(backlog, "SLOW_INTERVALS", 0)
    outcome, text = pod.syncs().reported()
    assert outcome is Outcome.BEHIND
    assert text.startswith("has not stored 'last.pt': it is written again before it can be copied; save less often")
    assert contents(pods.download().folder) == {"best.pt": "whole"}
    assert pod.writes({"last.pt": "whole"}).syncs().reported() == ("", "")


def test_abandoned_archive_delays_no_deletion(pods, monkeypatch):
    monkeypatch.setattr(captured_files, "LOG_SECONDS", 0)
    pod = pods.start(0).writes({"data.z01": "PK\x03\x04part", "step-1": "x"}).syncs()
    (pod.folder / "step-1").unlink()
    pod.writes({"step-2": "y"}).syncs()
    assert pods.start(0).written() == {"step-2": "y"}


@pytest.mark.parametrize("records", [0, 7])
def test_archive_that_torch_closed_after_an_exception_is_half_written(pods, monkeypatch, records):
    pod = pods.start(0)
    state = [torch.ones(3) for _ in range(9)]
    torch.save(state, pod.folder / "last.pt")
    whole = pod.syncs().written()
    write_record = torch._C.PyTorchFileWriter.write_record
    allowed = iter([write_record] * records)
    monkeypatch.setattr(torch._C.PyTorchFileWriter, "write_record", lambda *arguments: next(allowed)(*arguments))
    with pytest.raises(StopIteration):
        torch.save(state, pod.folder / "last.pt")
    assert list(whole) == ["last.pt"]
    assert pod.ends(PodState.STOPPED).begin(1).written() == whole


def test_checkpoint_with_a_half_written_file_is_not_restored(pods):
    pod = pods.start(0, workers=1).writes({"step-1/model": "whole"}).syncs().writes({"step-2/config": "x"}).syncs()
    pod.writes({"step-2/model": "PK\x03\x04half"}).ends(PodState.STOPPED)
    assert pod.begin(1).written() == {"step-1/model": "whole"}


def test_shards_that_are_rewritten_in_place_come_from_one_save(pods):
    first, second = (pods.start(rank).writes({f"last/{rank}": "old"}).syncs() for rank in (0, 1))
    first.writes({"last/0": "new"}).ends(PodState.STOPPED)
    second.writes({"last/1": "new"}).results.store_changes(most_bytes=0)
    assert first.begin(1).written() == pods.start(1, attempt=1).written() == {"last/0": "old", "last/1": "old"}


def test_earlier_versions_are_bounded_and_end_with_a_success(pods, tmp_path):
    pod = pods.start(0, workers=1).writes({"last.pt": "good"}).syncs().writes({"last.pt": "broken"})
    pod.ends(PodState.FAILED)
    assert contents(pods.download().folder) == {"last.pt": "broken", "paceline/attempt-0-previous/last.pt": "good"}
    for attempt in range(1, 9):
        pod.begin(attempt).writes({"log": str(attempt)}).ends(PodState.FAILED)
    stored = tmp_path / "storage/train/results/0a/worker-0"
    assert sorted(contents(stored).values()) == [*"1678", "broken", "good"]
    pod.begin(9).ends()
    assert contents(stored) == {"files/last.pt": "broken", "files/log": "8"}


def test_background_pass_reports_an_error_and_tries_again(pods, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(PodArchive, "put", mock.Mock(side_effect=RuntimeError("broken on purpose")))
    pod = pods.start(0, timeouts=Timeouts(results_interval=0.1)).writes({"model": "x"})
    eventually(lambda: "has not stored 'model': the upload fails (broken on purpose)" in capsys.readouterr().err)
    monkeypatch.undo()
    eventually(lambda: pod.reported() == ("", ""))
    assert contents(tmp_path / "storage/train/results/0a/worker-0/files") == {"model": "x"}


@pytest.mark.parametrize(
    ("limit", "cause"), [("LARGE_BYTES", "2 pods write large files into 'step-1'"), ("RESTORE_RATE", "must restore")]
)
def test_shared_folder_is_recommended_once(pods, monkeypatch, capsys, limit, cause):
    monkeypatch.setattr(shared_folders, limit, 0)
    for rank in (1, 0):
        pods.start(rank).writes({f"step-1/{rank}": "shard"}).syncs().syncs()
    (warning,) = capsys.readouterr().err.splitlines()
    assert cause in warning
    assert "--shared-dir" in warning


def test_files_that_exceed_the_disk_are_refused_before_the_restore(pods, monkeypatch):
    pods.start(0).writes({"model": "large"}).ends(PodState.STOPPED)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: mock.Mock(free=4))
    with pytest.raises(ResultsNotSaved, match=r"needs 5 bytes, but the disk has 4 bytes; .*--shared-dir"):
        pods.start(0)


def test_pod_that_was_replaced_stores_nothing_more(pods):
    old = pods.start(0).writes({"best.pt": "old"})
    pods.start(0).writes({"best.pt": "new"}).syncs()
    with pytest.raises(ResultsNotSaved, match="a newer worker-0 has started"):
        old.ends(PodState.STOPPED)
    assert contents(pods.download().folder) == {"best.pt": "new"}


def test_damaged_file_is_not_restored(pods, tmp_path, capsys):
    pods.start(0).writes({"a": "1", "b": "2"}).ends(PodState.STOPPED)
    (tmp_path / "storage/train/results/0a/worker-0/files/a").write_text("x")
    assert pods.start(0).written() == {"b": "2"}
    assert "the script starts without them: 'a'" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("messages", "restored"),
    [
        (["FileExistsError: [Errno 17] File exists: '/tmp/cache'"] * 2, ["last.pt", "out/log"]),
        (["FileExistsError: [Errno 17] File exists: './out/'"], ["last.pt"]),
        (["FileExistsError: [Errno 17] File exists: 'last.pt' -> 'out/log'"], ["last.pt"]),
        (["ValueError: Output directory (out) already exists and is not empty."], ["last.pt"]),
        (["FileExistsError: refusing to overwrite"], ["last.pt", "out/log"]),
        (["FileExistsError: refusing to overwrite"] * 2, []),
    ],
)
def test_restart_omits_a_restored_path_that_made_the_script_fail(pods, tmp_path, messages, restored):
    old = {"last.pt": "900", "out/log": "old"}
    pod = pods.start(0, workers=1).writes(old).ends(PodState.FAILED)
    for attempt, message in enumerate(messages, 1):
        pod.begin(attempt).ends(PodState.FAILED, message=message)
    assert sorted(pod.begin(9).written()) == restored
    assert pod.reported()[0] == ("" if len(restored) == 2 else Outcome.WITHHELD)
    new = dict.fromkeys(old, "new")
    pod.writes(new).ends()
    expected = new | {f"paceline/attempt-0/{name}": old[name] for name in old if name not in restored}
    assert contents(pods.download().folder) == expected
    assert contents(tmp_path / "storage/train/results/0a/worker-0/files") == expected


def test_unwritable_storage_is_refused_before_the_script_starts(pods, tmp_path):
    (tmp_path / "storage").write_text("not a folder")
    with pytest.raises(ResultsNotSaved, match="give the pods write access"):
        pods.start(0)
