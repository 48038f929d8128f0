"""A server reports checkpoints in its status, its metrics and its termination message."""

import errno
import json
import os
import re
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from prometheus_client import generate_latest

from paceline import cli
from paceline.diagnosis.probe import failure
from paceline.diagnosis.telemetry import metrics
from paceline.training.checkpoint import manifest
from paceline.training.checkpoint.manifest import Manifest, StoredFile
from paceline.training.checkpoint.part_report import PartProgress
from paceline.training.checkpoint.record import CheckpointRecord
from paceline.training.checkpoint.resume_point import ResumePoint
from paceline.training.control import status
from paceline.training.control.plane import ControlPlane
from paceline_core.errors import PeerLost, UsageError
from paceline_core.lifecycle.launch import Role
from paceline_core.spec import Level
from tests.support import checkpoint_folder
from tests.support.inprocess import Served, launch
from tests.support.together import together
from tests.support.trainer.checkpoints import CHECKPOINT as EVERY_FOUR
from tests.support.trainer.checkpoints import a_checkpoint, a_file
from tests.support.trainer.messages import control_plane
from tests.support.trainer.saving import (  # noqa: F401 - a fixture
    CHECKPOINT,
    is_saved,
    notes_saves,
    train,
)

MANIFEST = Manifest(
    150, (150,), "test", "ab", 1_800_000_000.0, 1, 2, files=(StoredFile("a", 40, ""), StoredFile("b", 2, ""))
)


def recording() -> tuple[CheckpointRecord, metrics.Instruments]:
    instruments = metrics.of_server("test", 0, Level.AGGREGATED)
    return CheckpointRecord(instruments), instruments


def exported(instruments: metrics.Instruments) -> dict[str, float]:
    """Return the checkpoint metrics by unprefixed name, without their constant labels."""
    text = re.sub(
        r'server="0",training="test",?|,?server="0"|,?training="test"', "", generate_latest(instruments).decode()
    )
    found = re.findall(r"^paceline_checkpoint_(\S+?)(?:\{\})? (\S+)$", text, re.MULTILINE)
    return {name: float(value) for name, value in found if "_bucket" not in name}


def test_object_store_failure_has_its_own_reason() -> None:
    record, instruments = recording()
    record.failed("ps-1: s3://bucket/some/x: the store answers 503")
    assert exported(instruments) == {'failures_total{op="save",reason="store"}': 1}


def test_record_tracks_failed_and_successful_saves() -> None:
    record, instruments = recording()
    assert record.status(7).to_json() == {
        "step": None,
        "time": None,
        "updates_since": None,
        "failed": 0,
        "resumed_from": None,
    }
    record.due()
    record.failed("a: No space left on device")
    record.due()
    record.failed("ps-1: it is broken")
    assert exported(instruments) == {
        "missed": 2,
        'failures_total{op="save",reason="space"}': 1,
        'failures_total{op="save",reason="io"}': 1,
    }
    record.due()
    record.saved(MANIFEST, 0.4)
    assert record.status(162).to_json() == {
        "step": 150,
        "time": 1_800_000_000.0,
        "updates_since": 12,
        "failed": 2,
        "resumed_from": None,
    }
    found = exported(instruments)
    assert (found["missed"], found["last_success_step"], found["bytes"]) == (0, 150, 42)
    assert found["last_success_timestamp_seconds"] == 1_800_000_000.0
    assert (found['duration_seconds_count{op="save"}'], found['duration_seconds_sum{op="save"}']) == (1, 0.4)


def test_record_tracks_resume_and_damaged_checkpoints() -> None:
    record, instruments = recording()
    record.resumed(MANIFEST, 1, 1)
    record.progressed(0, MANIFEST.step, PartProgress(1, 0, 2.0, is_restore=True, is_over=True))
    assert record.status(0).to_json() == {
        "step": 150,
        "time": 1_800_000_000.0,
        "updates_since": 0,
        "failed": 0,
        "resumed_from": 150,
    }
    assert exported(instruments)['failures_total{op="restore",reason="checksum"}'] == 1
    assert exported(instruments)['duration_seconds_sum{op="restore"}'] == 2.0


def test_long_transfer_shows_the_bytes_of_all_processes_and_the_time_left(caplog):
    caplog.set_level("INFO", "paceline")
    record, _ = recording()
    record.resumed(MANIFEST, 2, 0)
    record.progressed(0, 150, PartProgress(10, 0, 1.0, is_restore=True, is_over=True))
    record.progressed(1, 150, PartProgress(4, 0, 5.0, is_restore=True))
    assert caplog.messages == ["restoring step 150: 14 bytes of 42 bytes, about 10 s left"]
    assert record.status(150).to_json()["transfer"]["message"] == caplog.messages[0]
    record.progressed(1, 150, PartProgress(32, 0, 9.0, is_restore=True, is_over=True))
    for ordinal in (0, 1):
        record.progressed(ordinal, 160, PartProgress(10, 90, 300.0))
    record.part_saved(0)
    assert (
        record.status(160).to_json()["transfer"]["message"]
        == "saving step 160: 100 bytes of 180 bytes, about 4 min left"
    )
    record.saved(MANIFEST, 540)
    assert "transfer" not in record.status(160).to_json()


@pytest.mark.parametrize(("seconds", "frozen", "warnings"), [(26, 0, 0), (40, 0, 1), (40, 1000, 0)])
def test_save_beyond_the_grace_period_warns_once_with_the_value_to_set(caplog, seconds, frozen, warnings):
    record, _ = recording()
    first = replace(MANIFEST, files=(*MANIFEST.files, StoredFile("ps-0.0.frozen-0.safetensors", frozen, "")))
    for _ in range(2):
        record.check_grace(first, seconds, 30)
    assert len(caplog.messages) == caplog.text.count("terminationGracePeriodSeconds to 70") == warnings
    assert ("grace_warning" in record.status(0).to_json()) == bool(warnings)


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT])
def test_full_disk_failure_has_its_own_reason(number: int) -> None:
    record, instruments = recording()
    record.failed(f"a: {os.strerror(number)}")
    assert exported(instruments) == {'failures_total{op="save",reason="space"}': 1}


def test_status_shows_checkpoints_only_when_enabled() -> None:
    assert status.current(plane({})).checkpoint.step is None
    assert status.current(plane(None)).checkpoint is None


def plane(more: dict[str, object] | None) -> ControlPlane:
    server_launch = launch(Role.SERVER, checkpoint=None if more is None else CHECKPOINT | more)
    return control_plane(server_launch)


def test_termination_message_includes_last_checkpoint(tmp_path: Path) -> None:
    control = plane({})
    assert status.at_failure(control) == {}, "the attempt that saved it reports that checkpoint"
    control.checkpoints.saved(MANIFEST, 1.0)
    control.statistics.applied(162, {0: 0}, None)
    file = tmp_path / "termination-log"
    failure.write(PeerLost("worker-1 was lost"), str(file), status.at_failure(control))
    message = json.loads(file.read_text())
    assert (message["kind"], message["victim"]) == ("PeerLost", True)
    assert (message["checkpoint"]["step"], message["checkpoint"]["updates_since"]) == (150, 12)
    file.unlink()
    failure.write(RuntimeError("\N{SNOWMAN}" * 9000), str(file), status.at_failure(control))
    assert json.loads(file.read_text())["checkpoint"]["step"] == 150, "a long message is cut, and not this"


@pytest.mark.parametrize("strategy", ["Synchronous", "Asynchronous"])
def test_servers_refuse_checkpoints_of_another_run(tmp_path: Path, strategy: str) -> None:
    location = tmp_path / "test"
    (location / "step-000000002").mkdir(parents=True)  # unfinished, and so none
    checkpoint = CHECKPOINT | {"to": str(tmp_path)}
    assert ResumePoint.of(launch(Role.SERVER, strategy=strategy, checkpoint=checkpoint)).restored is None
    a_checkpoint(location)
    before = sorted(location.rglob("*"))
    with pytest.raises(UsageError, match=r"has checkpoints of another run: set spec.checkpoint.resume to Auto"):
        Served(None, strategy=strategy, checkpoint=checkpoint)
    assert sorted(location.rglob("*")) == before


def test_final_status_reports_the_last_checkpoint(tmp_path: Path) -> None:
    folder = tmp_path / "saving"
    folder.mkdir()
    together(partial(train, ready=partial(is_saved, folder)), folder, shards=2, checkpoint=CHECKPOINT)
    reported = json.loads((folder / "status.json").read_text())["checkpoint"]
    assert (reported["step"], reported["updates_since"], reported["failed"], reported["resumed_from"]) == (
        8,
        1,
        0,
        None,
    )
    resume = str(checkpoint_folder.of_step(folder / "checkpoints", 6))
    again = tmp_path / "again"
    again.mkdir()
    together(train, again, resume=resume, checkpoint={"everySteps": 100})
    reported = json.loads((again / "status.json").read_text())["checkpoint"]
    assert (reported["step"], reported["updates_since"], reported["resumed_from"]) == (6, 3, 6)


def test_local_auto_resume_reports_damaged_checkpoint(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    checkpoint = {**EVERY_FOUR, "to": str(tmp_path / "to"), "resume": "Auto"}
    found = a_checkpoint(tmp_path / "to" / "test")
    (found / manifest.FILE).write_text("{")
    assert cli.main(["run", str(a_file(tmp_path, checkpoint=checkpoint))]) != 0
    assert str(found) in capsys.readouterr().err, "it resumes from the damaged one"
