"""Checkpoints on volumes that are not shared, are slow to show files, or refuse some operations."""

import errno
import os
import stat
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import pytest

from paceline import cli
from paceline.base.files.content import Content
from paceline.cli import commands
from paceline.diagnosis.telemetry import metrics
from paceline.training.checkpoint.commit import Completion
from paceline.training.checkpoint.manifest import Manifest, StoredFile
from paceline.training.checkpoint.part_writer import Part, PartWriter
from paceline.training.checkpoint.record import CheckpointRecord
from paceline.training.checkpoint.storage import lookup, visibility
from paceline.training.checkpoint.storage.checkpoint_folder import Folder
from paceline_core.errors import UsageError
from paceline_core.lifecycle.launch import NEWEST, Role
from paceline_core.spec import Level
from tests.support import checkpoint_folder
from tests.support.inprocess import Served, launch
from tests.support.runs import Run, eventually
from tests.support.together import saved, together
from tests.support.trainer.checkpoints import a_file
from tests.support.trainer.saving import train

pytestmark = pytest.mark.slow

CHECKPOINT = {"everySteps": 8}
PART = "ps-1.0.parameters.safetensors"
RING_WITH_A_PRIVATE_FOLDER = """
import os, torch, paceline
from paceline.training.checkpoint.storage import visibility

visibility.TIMEOUT_SECONDS = 0.2
if os.environ["RANK"] == "1":
    os.environ["PACELINE_OUTPUT"] = os.getcwd()
model = torch.nn.Linear(2, 1)
paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
"""


@pytest.fixture
def short_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(visibility, "TIMEOUT_SECONDS", 0.1)


def failing(number: int) -> Callable[..., NoReturn]:
    def fail(*_: object, **__: object) -> NoReturn:
        raise OSError(number, os.strerror(number))

    return fail


def refuse_new_folders(monkeypatch: pytest.MonkeyPatch, below: Path, number: int) -> None:
    def mkdir(path: Path, mode: int = 0o777, real: Any = os.mkdir) -> None:
        (failing(number) if Path(path).is_relative_to(below) else real)(path, mode)

    monkeypatch.setattr(os, "mkdir", mkdir)


def manifest_of(*files: StoredFile) -> Manifest:
    return Manifest(8, (8,), "test", "ab", 1.5, 2, 1, files=files)


def new_record() -> CheckpointRecord:
    return CheckpointRecord(metrics.of_server("test", 0, Level.DETAILED))


def newest_step(output: Path) -> int | None:
    found = lookup.newest(Folder(output / "checkpoints"))
    return found[1].step if found else None


@pytest.mark.usefixtures("short_timeout")
def test_part_in_another_folder_fails_the_save(tmp_path: Path) -> None:
    record = new_record()
    first = Folder(tmp_path / "node-0")
    completion = Completion(launch(Role.SERVER, shards=2, checkpoint=CHECKPOINT), first, 2, 2, set, dict, record)
    completion.begin(8)
    for shard in (0, 1):
        writer = PartWriter(shard, Folder(tmp_path / f"node-{shard}"), partial(completion.add_part, shard))
        writer.write(8, Part(8, 0, 1, 8, {}, [], None))
        writer.close()
    completion.add_worker_state(0, 8, b"state")
    completion.close()

    status = record.status(8).to_json()
    assert first.complete() == []
    assert (status["step"], status["failed"]) == (None, 1)
    assert f"{PART}: is missing" in status["error"]
    assert "ReadWriteMany" in status["error"]


@pytest.mark.usefixtures("short_timeout")
def test_truncated_part_is_not_committed(tmp_path: Path) -> None:
    folder = Folder(tmp_path)
    file = folder.write(PART, Content.of(b"weights"))
    (tmp_path / PART).write_bytes(b"wei")
    with pytest.raises(OSError, match="has 3 bytes, expected 7"):
        folder.commit(manifest_of(file))
    assert folder.manifest() is None


def test_commit_waits_for_part_hidden_by_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = Folder(tmp_path / "step-000000008")
    file = folder.write(PART, Content.of(b"weights"))
    hidden = (folder.path / PART).rename(tmp_path / "hidden")
    refreshes = iter([lambda: None, lambda: hidden.rename(folder.path / PART)])
    monkeypatch.setattr(visibility, "_refresh", lambda _: next(refreshes)())
    folder.commit(manifest_of(file))
    assert lookup.newest(Folder(tmp_path)) == (folder, manifest_of(file), [])


def test_save_error_is_short_and_cleared_by_success() -> None:
    record = new_record()
    record.failed("\N{SNOWMAN}" * 5000)
    error = record.status(0).to_json()["error"]
    assert error.isascii()
    assert len(error) <= 600, "it must fit into a termination message"
    record.saved(manifest_of(), 1.0)
    assert "error" not in record.status(8).to_json()


@pytest.mark.usefixtures("short_timeout")
def test_servers_with_different_folders_fail_at_startup(tmp_path: Path) -> None:
    servers: list[Served] = []
    try:
        for shard in (0, 1):
            (tmp_path / f"node-{shard}").mkdir()
            addresses = servers[0].address if servers else "127.0.0.1:1"
            options = {"addresses": addresses, "ordinal": shard, "shards": 2, "checkpoint": CHECKPOINT}
            servers.append(Served(tmp_path / f"node-{shard}", **options))
        eventually(lambda: all(server.service.membership.failure for server in servers))
    finally:
        for server in servers:
            server.stop()
    for server in servers:
        assert isinstance(server.error, UsageError)
        assert "ps-1 does not see the file that ps-0 wrote" in str(server.error)
        assert "ReadWriteMany" in str(server.error)


def test_ring_with_different_folders_fails_at_startup(run: Run) -> None:
    outcome = run(RING_WITH_A_PRIVATE_FOLDER, strategy="AllReduce", checkpoint=CHECKPOINT)
    assert outcome.code == 1, outcome.output
    assert "worker-1 does not see the file that coordinator-0 wrote" in outcome.result["error"]["message"]


@pytest.mark.parametrize(
    ("call", "number", "cause", "fix"),
    [
        ("mkdir", errno.EACCES, "cannot write to .*: Permission denied", "fsGroup"),
        ("mkdir", errno.EROFS, "cannot write to .*: Read-only file system", "writable volume"),
        ("replace", errno.ENOSYS, "cannot rename a file in .*: Function not implemented", "s3://"),
        ("unlink", errno.EPERM, "cannot remove a file from .*: Operation not permitted", "allows"),
    ],
)
def test_unusable_folder_fails_at_startup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, number: int, cause: str, fix: str
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(os, call, failing(number))
        with pytest.raises(UsageError, match=f"spec.checkpoint.to: ps-0 {cause}.*{fix}"):
            Served(tmp_path, checkpoint=CHECKPOINT).stop()


def test_paceline_run_refuses_an_unusable_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    file = a_file(tmp_path, checkpoint={**CHECKPOINT, "to": str(tmp_path / "volume")})
    monkeypatch.setattr(os, "replace", failing(errno.ENOSYS))
    assert cli.main(["run", str(file), "--run-dir", str(tmp_path / "run")]) == commands.BAD_INPUT
    assert "cannot rename a file in" in capsys.readouterr().err


def test_full_volume_only_warns_at_startup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    refuse_new_folders(monkeypatch, tmp_path / "checkpoints", errno.ENOSPC)
    together(train, tmp_path, shards=2, checkpoint=CHECKPOINT)
    assert f"ps-0 cannot write to {tmp_path}/checkpoints: No space left on device" in caplog.text


def test_training_resumes_from_a_read_only_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    together(train, tmp_path, checkpoint=CHECKPOINT)
    refuse_new_folders(monkeypatch, tmp_path / "checkpoints", errno.EROFS)
    together(train, tmp_path, checkpoint=CHECKPOINT, resume=NEWEST)
    assert "Read-only file system" in caplog.text


def test_probe_files_are_removed(tmp_path: Path) -> None:
    (tmp_path / "checkpoints/.paceline-probe-of-a-killed-run").mkdir(parents=True)
    together(train, tmp_path, shards=2, checkpoint={"everySteps": 100})
    assert list((tmp_path / "checkpoints").iterdir()) == []


@pytest.mark.parametrize("number", [errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS])
def test_saving_works_without_chmod(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    monkeypatch.setattr(os, "chmod", failing(number))
    together(train, tmp_path, shards=2, checkpoint=CHECKPOINT)
    assert newest_step(tmp_path) == 8
    assert saved(tmp_path)
    checkpoint = checkpoint_folder.of_step(tmp_path / "checkpoints", 8)
    assert cli.main(["checkpoint", "export", str(checkpoint), str(tmp_path / "exported.safetensors")]) == 0


def test_saving_works_without_directory_fsync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fsync(descriptor: int, real: Any = os.fsync) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            failing(errno.EINVAL)()
        real(descriptor)

    monkeypatch.setattr(os, "fsync", fsync)
    together(train, tmp_path, checkpoint=CHECKPOINT)
    assert newest_step(tmp_path) == 8
