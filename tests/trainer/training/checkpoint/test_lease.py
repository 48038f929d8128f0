"""Two trainings never use one checkpoint folder at the same time."""

import io
import json
import subprocess
import sys
import time
from unittest import mock

import pytest

from paceline.base import storage
from paceline.base.storage.folder_store import FolderStore
from paceline.launch.results import volume_files
from paceline.training.checkpoint.storage import lease
from paceline.training.checkpoint.storage.lease import Lease
from paceline_core.errors import UsageError
from paceline_core.lifecycle.launch import NEWEST
from paceline_core.lifecycle.timeouts import Timeouts
from tests.support import runs
from tests.support.runs import eventually
from tests.trainer.launch.test_fences import SCRIPT, save, saved_steps, settings, start_pod, to  # noqa: F401

IN_USE = "test is in use by the training with the UID 0a, and two .* stop that training first"


@pytest.fixture
def pauses(monkeypatch):
    """The functions that run in each pause of a training that watches a lease."""
    functions = []
    monkeypatch.setattr(lease, "time", type("Clock", (), {"sleep": lambda _: [each() for each in functions]}))
    return functions


def lease_of(to, uid):  # noqa: F811
    return Lease(f"{to}/test", f"the training with the UID {uid}", 0.0)


def test_second_training_is_refused_until_the_first_has_ended(to, pauses):  # noqa: F811
    first, second = lease_of(to, "0a"), lease_of(to, "0b")
    first.renew()
    pauses.append(first.renew)
    with pytest.raises(UsageError, match=IN_USE):
        second.renew()
    second.release()
    pauses[:] = [lambda: pytest.fail("nobody has to wait")]
    lease_of(to, "0a").renew()  # Its next attempt.
    first.release()
    second.renew()


def test_training_that_went_silent_loses_the_folder_even_if_it_returns(to, pauses):  # noqa: F811
    first, second = lease_of(to, "0a"), lease_of(to, "0b")
    first.renew()
    second.renew()
    pauses.append(second.renew)
    with pytest.raises(UsageError, match="in use by the training with the UID 0b"):
        first.renew()


@pytest.mark.parametrize("damage", [b"", b"\xff \xfe", bytes(10_000)], ids=len)
def test_damaged_lease_stops_nothing(tmp_path, damage):
    storage.of(f"{tmp_path}/test").write(lease.FILE, damage)
    lease_of(tmp_path, "0a").renew()
    assert (tmp_path / "test" / lease.FILE).read_text().endswith("UID 0a")


def test_fresh_start_deletes_no_checkpoint_of_a_live_training(tmp_path, pauses):
    save(settings(tmp_path, 0), 10)
    pauses.append(lease_of(tmp_path, "0a").renew)
    pauses[0]()
    with pytest.raises(UsageError, match=IN_USE):
        list(volume_files.run(["remove-checkpoints", f"{tmp_path}/test"], io.BytesIO()))
    assert saved_steps(settings(tmp_path, 0)) == [10]


@pytest.mark.parametrize("takes_over", [False, True], ids=["refused", "loses-its-lease"])
def test_control_server_ends_beside_a_live_training(tmp_path, start_pod, takes_over):  # noqa: F811
    folder = tmp_path / "storage"
    launch = settings(folder, 0, uid="0b", listen="127.0.0.1:0", resume=NEWEST, timeouts=Timeouts(fence=0.5))

    def renew():
        storage.of(f"{folder}/test").write(lease.FILE, f"{time.time_ns()} the training with the UID 0a".encode())

    if not takes_over:
        renew()
    server = start_pod(launch, "server", sys.executable, "-m", "paceline.server")
    eventually((folder / "test" / lease.FILE).exists)
    eventually(lambda: renew() or server.poll() is not None)
    record = json.loads((tmp_path / "server/message").read_text())
    assert (server.returncode, record["kind"]) == (1, "UsageError")
    assert "is in use by the training with the UID 0a" in record["message"]


def test_control_server_renews_its_lease_despite_errors_and_removes_it_at_its_end(tmp_path, monkeypatch):
    file = tmp_path / "test" / lease.FILE
    with lease.held(settings(tmp_path, 0), on_lost=pytest.fail):
        with monkeypatch.context() as patch:
            patch.setattr(FolderStore, "write", broken := mock.Mock(side_effect=RuntimeError("broken on purpose")))
            eventually(lambda: broken.called)
            first = file.read_text()
        eventually(lambda: file.read_text() != first)
    eventually(lambda: not file.exists())


@pytest.mark.slow
def test_second_local_run_fails_and_leaves_the_first_alone(tmp_path):
    checkpoint = {"everySteps": 50, "keep": 100, "to": str(tmp_path / "storage"), "resume": "Auto"}
    file = runs.write(tmp_path, SCRIPT, runs.manifest([sys.executable, "train.py"], workers=1, checkpoint=checkpoint))
    options = {"cwd": tmp_path, "env": runs.environment() | Timeouts(fence=1).to_environment(), "text": True}
    with subprocess.Popen(runs.command(file, tmp_path / "first"), stdout=subprocess.DEVNULL, **options) as first:
        try:
            eventually(lambda: list(tmp_path.glob("storage/*/step-*/checkpoint.json")))
            second = subprocess.run(runs.command(file, tmp_path / "second"), capture_output=True, timeout=60, **options)
        finally:
            (tmp_path / "finish").touch()
    assert (first.returncode, second.returncode) == (0, 1)
    assert "is in use by the run" in second.stdout + second.stderr
    assert not list(tmp_path.glob("storage/*/.lease"))
