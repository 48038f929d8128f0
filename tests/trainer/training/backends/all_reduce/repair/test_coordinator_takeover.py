"""A replacement coordinator restores its state from workers that are at different points."""

import csv
import threading
from pathlib import Path
from typing import Any, cast

import pytest

from paceline.base.transport import endpoint
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import VALUE_LIMIT, FrameKind, Header
from paceline.base.transport.messages import plain
from paceline.diagnosis.analysis.step_log import StepLog
from paceline.diagnosis.telemetry import metrics
from paceline.training.backends.all_reduce.repair.snapshot_files import SnapshotFiles
from paceline.training.control.acceptor import Acceptor
from paceline.training.control.gathering import GatherCall, Gathering, JournaledCall
from paceline.training.control.journal import Journal
from paceline.training.control.membership import Membership
from paceline.training.control.store_requests import Gather
from paceline_core.lifecycle.launch import Role
from paceline_core.spec import Level
from paceline_credentials import files as credential_files
from tests.support.inprocess import ID, launch
from tests.support.runs import eventually
from tests.support.strangers import counted
from tests.support.trainer.messages import reported_step, store_request
from tests.support.trainer.regrouping import Peer

PEER = cast(Channel, Peer())


def gathering() -> Gathering:
    membership = Membership(2, 5.0)
    for worker in range(2):
        membership.connected(worker, 0)
    return Gathering(membership, 5.0, lambda _: None)


def call(worker: int, number: int, call_site: int | None = None) -> JournaledCall:
    return JournaledCall(worker, number, "mean", f"{worker}:{number}", f"#{call_site or number}")


def test_restored_gather_gives_all_workers_same_values() -> None:
    gatherer = gathering()
    gatherer.restore([call(0, 7), call(0, 8), call(1, 6), call(1, 7)])  # worker 0 has the answer to 7, and worker 1 not
    assert gatherer.gather(1, GatherCall(0, 7), "mean", "1:7", PEER) == ["0:7", "1:7"]
    assert gatherer.gather(1, GatherCall(0, 8), "mean", "1:8", PEER) == ["0:8", "1:8"]
    assert gatherer.gather(0, GatherCall(0, 8), "mean", "0:8", PEER) == ["0:8", "1:8"]


def test_restored_gather_aligns_replacement_call_numbers() -> None:
    gatherer = gathering()
    gatherer.restore([call(0, 1000), call(0, 1001), call(1, 104, 999), call(1, 105, 1000)])
    assert gatherer.gather(1, GatherCall(0, 106, "#1001"), "mean", "1:106", PEER) == ["0:1001", "1:106"]


def test_completed_gathers_are_not_reopened() -> None:
    gatherer = gathering()
    gatherer.restore([call(0, 1), call(0, 2), call(1, 1), call(1, 2)])
    assert not gatherer.waiting
    gatherer.restore([])
    assert not gatherer.waiting


def journal_entries(journal: Journal) -> list[dict[str, Any]]:
    return [plain(entry) for part in journal.parts() for entry in part]


def test_journal_records_net_effect_per_key() -> None:
    journal = Journal()
    for ask, answer in (
        ({"op": "add", "key": "here", "amount": 1}, 1),
        ({"op": "add", "key": "here", "amount": 2}, 5),  # others have added too
        ({"op": "set", "key": "generation-0/a", "value": "eA=="}, None),
        ({"op": "set", "key": "b", "value": "eA=="}, None),
        ({"op": "set", "key": "gone", "value": "eA=="}, None),
        ({"op": "delete", "key": "gone"}, True),
        ({"op": "compare_set", "key": "b", "expected": "", "desired": "eQ=="}, "eA=="),
        ({"op": "regroup", "before": 0, "told": {}}, {"generation": 1, "members": {}, "without": {"2": 1}}),
        ({"op": "get", "keys": ["b"]}, ["eA=="]),
    ):
        request = store_request(**ask)
        journal.requested(request)
        journal.answered(request, request.parse_answer(answer))
    assert journal_entries(journal) == [
        {"op": "add", "key": "here", "amount": 3},
        {"op": "set", "key": "b", "value": "eA=="},
        {"op": "regroup", "generation": 1, "without": {"2": 1}},
    ]


def test_journal_keeps_last_two_gathers_in_parts() -> None:
    journal = Journal()
    for number in range(1, 5):
        journal.requested(Gather(number, "mean", "x" * VALUE_LIMIT, "", in_steps=False, is_early=False, is_clear=True))
    assert [[entry.call for entry in part] for part in journal.parts()] == [[3], [4]]


def row(step):
    return reported_step(step=step)


def test_step_log_resumes_without_torn_or_duplicate_rows(tmp_path: Path) -> None:
    before = StepLog(str(tmp_path))
    before.write(0, [row(1), row(2)])
    before.write(1, [row(1)])
    before.close()
    with (tmp_path / "steps.csv").open("a") as file:
        file.write("1,2,0,0.5")
    after = StepLog(str(tmp_path), append=True)
    assert after.reached == {0: 2, 1: 1}
    after.write(0, [row(2), row(3)])  # of the report that was not answered
    after.write(1, [row(2)])
    after.close()
    with (tmp_path / "steps.csv").open() as file:
        assert [(record["worker"], record["step"]) for record in csv.DictReader(file)] == [
            ("0", "1"),
            ("0", "2"),
            ("1", "1"),
            ("0", "3"),
            ("1", "2"),
        ]


def test_resumed_step_log_reads_only_the_needed_tail(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = StepLog(str(tmp_path))
    before.write(0, [row(step) for step in range(1, 50)])
    before.write(1, [row(step) for step in range(1, 500)])
    before.close()
    nbytes = (tmp_path / "steps.csv").stat().st_size
    monkeypatch.setattr("paceline.diagnosis.analysis.step_log.LAST_BYTES", 100)
    for workers, reached in ((1, {1: 499}), (2, {0: 49, 1: 499})):
        after = StepLog(str(tmp_path), append=True, workers=workers)
        assert after.reached == reached
        after.close()
    assert (tmp_path / "steps.csv").stat().st_size == nbytes


def test_snapshot_files_keep_newest_two_per_worker(tmp_path: Path) -> None:
    files = SnapshotFiles(str(tmp_path))
    for worker, step, data in ((0, 1, b"a"), (0, 2, b"bb"), (0, 3, b"c"), (1, 2, b"d"), (1, 0, b"")):
        files.store(Header(FrameKind.KEPT, b"", worker, 4, step, bucket=1), data)
    found = [
        (header.worker, header.incarnation, header.step, header.bucket, data)
        for header, data in SnapshotFiles(str(tmp_path)).read()
    ]
    assert found == [(0, 4, 2, 1, b"bb"), (0, 4, 3, 1, b"c")]
    files.remove()
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("kind", ["report", "store"])
def test_worker_rejects_coordinator_of_another_training(tmp_path: Path, kind: str) -> None:
    """Another training may hold the address; the worker refuses it and retries until its own coordinator is back."""
    for name in ("ours", "another"):
        credential_files.write(tmp_path / name, "test", ["ps-0"], 1)

    def listens(name: str, address: str) -> tuple[Acceptor, Any]:
        instruments = metrics.of_server("test", 0, Level.DETAILED)
        server_launch = launch(Role.SERVER, listen=address, tls=str(tmp_path / name / "ps-0"))
        acceptor = Acceptor(
            server_launch,
            {kind: lambda channel, *_: channel.send(Header(FrameKind.READY, channel.training))},
            instruments,
        )
        acceptor.open()
        return acceptor, instruments

    stranger, instruments = listens("another", "127.0.0.1:0")
    found: list[Channel] = []

    def connects() -> None:
        tls, training = str(tmp_path / "ours/worker-0"), bytes.fromhex(ID)
        found.append(endpoint.connect(stranger.address, training, "ps-0", tls, 30, 10, moves=True))

    address, thread = stranger.address, threading.Thread(target=connects)
    thread.start()
    eventually(lambda: counted(instruments).get("no_credential", 0) > 0)
    assert not found
    stranger.close()
    ours, _ = listens("ours", address)
    thread.join(30)
    (channel,) = found
    channel.close()
    ours.close()
