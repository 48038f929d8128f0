"""The coordinator diagnoses which worker broke a ring."""

import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from paceline.base.transport import endpoint
from paceline.base.transport.frames import FrameKind, Header
from paceline.diagnosis.analysis.same_loss import MAX_OPEN
from paceline.training.backends.all_reduce import diagnosis
from paceline.training.backends.all_reduce.coordinator import Coordinator
from paceline.training.control.collectives.rendezvous_store import RendezvousStore
from paceline.training.control.messages import RingAnswer, RingInquiry
from paceline.training.control.server_line import ServerLine
from paceline_core.errors import PeerLost
from paceline_core.lifecycle.launch import Role
from tests.support.inprocess import ID, Cutting, end_at_once
from tests.support.trainer.messages import reported_step
from tests.support.trainer.ring import STEP, WORKERS, launch

pytestmark = pytest.mark.slow

GENERATION = 0  # of a ring


class Member:
    """A ring worker's connections to the coordinator."""

    def __init__(self, address: str, ordinal: int, waits_in: int | None) -> None:
        worker_launch = launch(Role.WORKER, ordinal, address)
        self.broken = threading.Event()
        self.store = RendezvousStore(worker_launch)
        if waits_in is None:  # it is stopped, as by SIGSTOP: its connections stand, but nobody answers
            self.line = endpoint.connect(address, bytes.fromhex(ID), "coordinator-0", None, 10, 10)
            hello = Header(FrameKind.HELLO, bytes.fromhex(ID), ordinal)
            self.line.introduce(hello, {"role": "worker", "channel": "inquiry"})
        else:
            self.line = ServerLine(
                worker_launch, "diagnosis", RingInquiry, lambda inquiry: self.is_told(inquiry) or RingAnswer(waits_in)
            )

    def is_told(self, inquiry: RingInquiry) -> None:
        if inquiry.broken == GENERATION:
            self.broken.set()

    def says_that_the_ring_broke(self, too_late: bool) -> str:
        try:
            self.store.broken(STEP, too_late)
        except PeerLost as error:
            return str(error)
        return "nobody"

    def close(self) -> None:
        self.store.close()
        self.line.close()


@pytest.fixture
def coordinator(monkeypatch: pytest.MonkeyPatch) -> Iterator[Coordinator]:
    monkeypatch.setattr(diagnosis, "ANSWER_SECONDS", 1.0)
    server = Coordinator(launch(Role.COORDINATOR))
    thread = threading.Thread(target=server.run)
    thread.start()
    yield server
    end_at_once(server)
    thread.join(20)
    assert not thread.is_alive()


@pytest.mark.parametrize(
    ("second", "too_late", "found"),
    [
        (0, True, "waited 3 s (spec.gradients.timeoutSeconds) for worker-2, which did not finish step 7"),
        (STEP - 1, True, "waited 3 s (spec.gradients.timeoutSeconds) for worker-2, which did not finish step 7"),
        (None, True, "waited 3 s (spec.gradients.timeoutSeconds) for worker-2, which did not finish step 7"),
        (0, False, "worker-2 disconnected in step 7"),
        ("gone", False, "worker-2 disconnected in step 7"),
        ("left", False, "worker-2 left before step 7: in a ring every worker must make the same number of steps"),
        (STEP, True, "nobody"),
    ],
)
def test_diagnosis_names_the_worker_that_broke_the_ring(
    coordinator: Coordinator, second: int | str | None, too_late: bool, found: str
) -> None:
    waits_in = [STEP, STEP, 0 if isinstance(second, str) else second, STEP]
    members = [Member(coordinator.acceptor.address, ordinal, step) for ordinal, step in enumerate(waits_in)]
    if isinstance(second, str):
        if second == "left":
            coordinator.membership.leave(2, 0)
        members[2].close()
    with ThreadPoolExecutor(2) as pool:
        verdicts = pool.map(lambda member: member.says_that_the_ring_broke(too_late), (members[0], members[3]))
    assert list(verdicts) == [found, found]
    assert coordinator.diagnosis.verdict == (None if found == "nobody" else found)
    for member in members:
        member.close()


def test_broken_ring_is_announced_to_survivors_only(coordinator: Coordinator) -> None:
    members = [Member(coordinator.acceptor.address, ordinal, STEP) for ordinal in range(WORKERS)]
    coordinator.diagnosis.announce_broken({0, 1, 3}, GENERATION)
    assert all(members[ordinal].broken.wait(10) for ordinal in (0, 1, 3))
    assert members[0].says_that_the_ring_broke(too_late=True) == "nobody", "it still answers, and so do the others"
    assert not members[2].broken.is_set()
    for member in members:
        member.close()


@pytest.mark.parametrize("seed", range(5))
def test_store_add_counts_once_despite_cut_connections(coordinator: Coordinator, seed: int) -> None:
    relay = Cutting(coordinator.acceptor.address, random.Random(seed), cuts=8, most=4000)
    stores = [RendezvousStore(launch(Role.WORKER, rank, relay.address)) for rank in range(WORKERS)]

    def count(store: RendezvousStore) -> list[int]:
        return [store.add("n", 1) for _ in range(60)]

    with ThreadPoolExecutor(WORKERS) as pool:
        found = [number for numbers in pool.map(count, stores) for number in numbers]
    assert sorted(found) == list(range(1, 60 * WORKERS + 1)), f"seed {seed}, {relay.done} cuts"
    assert relay.done >= 3
    for store in stores:
        store.close()
    relay.close()


def test_multi_get_batches_worker_addresses(coordinator: Coordinator) -> None:
    """With one request per address, a thousand workers would send a million requests after each loss."""
    store = RendezvousStore(launch(Role.WORKER, 0, coordinator.acceptor.address))
    addresses = {str(rank): bytes([rank]) * 300_000 for rank in range(5)}  # more than fits into one answer
    for rank, address in addresses.items():
        store.set(f"gloo/{rank}", address)
    requests_before = store._number
    seen_by_gloo = torch.distributed.PrefixStore("gloo", store)
    assert seen_by_gloo.has_extended_api()
    assert seen_by_gloo.multi_get([*addresses]) == [*addresses.values()]
    assert store._number - requests_before == 3
    store.close()


def test_batched_step_reports_count_as_updates(coordinator: Coordinator) -> None:
    steps, status = 5000, coordinator.statistics  # a millisecond each, reported every five seconds
    rows = [
        reported_step(step=step, latency=0.001, wall=0.001, phases={"wait": 0.0005}) for step in range(1, steps + 1)
    ]
    for rank in range(WORKERS):
        status.report(rank, rows, {})
    assert status.version == steps
    assert [worker.applied for worker in status.workers.values()] == [steps] * WORKERS


def test_incomplete_step_reports_are_bounded(coordinator: Coordinator) -> None:
    matching = coordinator.statistics._matching
    matching.add(0, [reported_step(step=step) for step in range(MAX_OPEN + 100)])
    assert len(matching._open) == MAX_OPEN
