"""A worker that alone keeps producing non-finite gradients is quarantined and replaced."""

import itertools
import re
import socket
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from paceline.base.transport.channel import Channel
from paceline.training.backends.all_reduce.non_finite_steps import RingGradients
from paceline.training.control.finiteness_record import GradientReports
from paceline.training.control.key_value_store import Requester
from paceline.training.control.membership import Membership
from paceline.training.control.non_finite_gradients import GradientRecord
from paceline_core.errors import NotFinite, ProtocolError, WorkerQuarantined
from paceline_core.reporting.finiteness import MAX_CONSECUTIVE, QUARANTINE_THRESHOLD
from tests.support.runs import Run, eventually
from tests.support.script_edits import edited
from tests.support.trainer.messages import store_request

SCRIPT = """
import os, time, torch, paceline
from torch import nn
torch.manual_seed(3)
data = torch.utils.data.TensorDataset(torch.randn(480, 6), torch.randn(480, 1))
model = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
model, optimizer = paceline.distribute(model, optimizer)
loader = paceline.shard(torch.utils.data.DataLoader(data, batch_size=4, shuffle=True))
step = 0
for epoch in range(EPOCHS):
    for x, y in loader:
        step += 1
        time.sleep(0.02)  # Time for some snapshots to fall due.
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(x), y)
        if paceline.rank() == 1 and step >= 12 and SPOILS: loss = loss * float("nan")
        loss.backward()
        optimizer.step()
        paceline.report(loss=loss)
"""
STEP = SCRIPT[SCRIPT.index("        if paceline") : SCRIPT.index("        paceline.report")]
SECOND = """
second = nn.Linear(6, 1)
second, other = paceline.distribute(second, torch.optim.SGD(second.parameters(), lr=0.01))
"""
TWO_STEPS = """
        loss.backward()
        optimizer.step()
        other.zero_grad()
        more = second(x).square().mean()
        if paceline.rank() == 1 and step >= 12 and SPOILS: more = more * float("nan")
        more.backward()
        other.step()
"""
ONCE = 'os.environ["PACELINE_INCARNATION"] == "0"'
MODES = ("Synchronous", "AllReduce", "Asynchronous")
QUARANTINE_MESSAGE = (
    "worker-1 was quarantined: its gradients were not finite in 10 steps in a row, while the other workers' were finite; "
    r"worker-1: the gradient of [02].(weight|bias) is not finite at step 12\. If its replacement is healthy, check the "
    "machine that it ran on"
)


def epochs(mode: str) -> str:
    """Return enough epochs for a quarantine. Asynchronous workers need more, because the faulty one may lag."""
    return "2" if mode == "Asynchronous" else "1"


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.sweep_except("Synchronous")
def test_quarantined_worker_is_replaced_and_run_succeeds(run: Run, mode: str) -> None:
    outcome = run(
        edited(SCRIPT, {"SPOILS": ONCE, "EPOCHS": epochs(mode)}),
        strategy=mode,
        workers=3,
        servers=2,
        checkpoint={"everySteps": 1000},
    )
    assert outcome.code == 0, outcome.output
    (restart,) = outcome.result["restarts"]
    assert (restart["replica"], restart["alone"]) == ("worker-1", True)
    assert re.fullmatch(QUARANTINE_MESSAGE, restart["message"]), restart
    (quarantine,) = outcome.result["quarantined"]
    assert (quarantine["worker"], quarantine["message"]) == (1, restart["message"])
    shown = outcome.output.rpartition("Succeeded in ")[2]
    assert quarantine["message"] in shown, "at the end it is said once more"
    assert outcome.result["weights_not_finite"] is None
    assert outcome.result["gradients_not_finite"] == {"worker-1": 10}
    assert not (outcome.folder / "attempt-1").exists()


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_one_faulty_optimizer_triggers_quarantine(run: Run, mode: str) -> None:
    script = edited(SCRIPT, {"loader =": f"{SECOND}loader =", STEP: edited(TWO_STEPS, {"SPOILS": ONCE})})
    outcome = run(edited(script, {"EPOCHS": epochs(mode)}), strategy=mode, workers=2, checkpoint={"everySteps": 1000})
    assert outcome.code == 0, outcome.output
    (quarantine,) = outcome.result["quarantined"]
    assert re.fullmatch(edited(QUARANTINE_MESSAGE, {r"[02].(weight|bias)": "(weight|bias)"}), quarantine["message"]), (
        quarantine
    )


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.sweep_except("Synchronous")
def test_faulty_replacement_fails_the_run(run: Run, mode: str) -> None:
    outcome = run(
        edited(SCRIPT, {"SPOILS": "True", "EPOCHS": "4"}),
        strategy=mode,
        workers=2,
        checkpoint={"everySteps": 1000},
    )
    assert outcome.code == 1, outcome.output
    message = outcome.result["error"]["message"]
    assert message.startswith(
        "NotFinite: worker-1: gradients were not finite in 100 steps in a row, the first 10 from a quarantined "
        "process and the rest from its replacement: check the data and the script; "
    ), outcome.output
    assert [restart["replica"] for restart in outcome.result["restarts"]] == ["worker-1"]


def record_rounds(
    record: GradientRecord,
    faulty: Iterable[int],
    steps: Iterable[int],
    workers: int = 3,
    pairs: int = 1,
    odd_pairs: Iterable[int] = (0,),
) -> list[tuple[int, int]]:
    """Record rounds in which the `faulty` workers have non-finite gradients; return each quarantine's (worker, step)."""
    out = []
    for step, pair in itertools.product(steps, range(pairs)):
        record.record({w: (step, "a" if w in faulty and pair in odd_pairs else None) for w in range(workers)}, pair)
        for worker in range(workers):
            if record.alone_at_fault(worker):
                record.quarantined(worker)
                out.append((worker, step))
        record.check()
    return out


STREAK = range(1, QUARANTINE_THRESHOLD + 1)


@pytest.mark.parametrize(
    ("odd", "workers", "found"),
    [
        ({1}, 3, [(1, 10)]),
        ({0}, 2, [(0, 10)]),
        ({1, 2}, 3, []),  # data or script
        ({0, 1, 2}, 3, []),
        ({0}, 1, []),  # there is nobody to compare with
        ((), 3, []),
    ],
)
def test_only_a_sole_faulty_worker_is_quarantined(odd: set[int], workers: int, found: list[tuple[int, int]]) -> None:
    assert record_rounds(GradientRecord(fails=False), odd, STREAK, workers) == found


def test_shared_nonfinite_step_prevents_quarantine() -> None:
    record = GradientRecord(fails=False)
    assert record_rounds(record, {1}, range(1, 5)) == []
    assert record_rounds(record, {1, 2}, range(5, 6)) == []
    assert record_rounds(record, {1}, range(6, 40)) == []
    assert record_rounds(record, (), range(40, 41)) == []
    assert record_rounds(record, {1}, range(41, 51)) == [(1, 50)], "in another row it is"


def test_asynchronous_quarantine_needs_peer_progress() -> None:
    record = GradientRecord(fails=False)
    record.record({0: (1, None)})
    for step in STREAK:
        record.record({1: (step, "a")})
    assert record.alone_at_fault(1) is None, "nobody else has"
    record.record({0: (2, None)})
    record.record({1: (11, "a")})
    assert record.alone_at_fault(1) is not None


def test_streak_continued_by_replacement_fails() -> None:
    record = GradientRecord(fails=False)
    assert record_rounds(record, {1}, STREAK) == [(1, 10)]
    with pytest.raises(
        NotFinite, match="worker-1: gradients were not finite in 100 steps in a row, the first 10 from a"
    ):
        record_rounds(record, {1}, range(11, MAX_CONSECUTIVE + 1))


def test_restarted_script_failing_at_same_step_fails() -> None:
    record = GradientRecord(fails=False)
    record_rounds(record, {1}, range(20, 30))
    for step in range(1, 20):
        record.record({0: (30 + step, None)})
        record.record({1: (step, None)})
    for step in range(20, 110):
        record.check()
        record.record({0: (50 + step, None)})
        record.record({1: (step, "a")})
        assert record.alone_at_fault(1) is None
    with pytest.raises(NotFinite, match="in 100 steps in a row, the first 10 from a quarantined process"):
        record.check()


def test_recovered_worker_can_be_quarantined_again() -> None:
    record = GradientRecord(fails=False)
    assert record_rounds(record, {1}, STREAK) == [(1, 10)]
    assert record_rounds(record, (), [11, 12]) == []
    assert record_rounds(record, {1}, range(13, 22)) == []
    assert record_rounds(record, {1}, range(22, 25)) == [(1, 22)]


def test_isolated_nonfinite_steps_are_not_a_streak() -> None:
    """An asynchronous replacement restarts its script, and passes its predecessor's last step much later."""
    record = GradientRecord(fails=False)
    assert record_rounds(record, {1}, range(5000, 5010)) == [(1, 5009)]
    for step in range(1, 5000):
        assert record_rounds(record, {1} if step % 20 == 0 else (), [step]) == []
    assert record.non_finite[1, 0].steps == 10 + 4999 // 20
    with pytest.raises(NotFinite, match="in 100 steps in a row, the first 10 from a quarantined process"):
        record_rounds(record, {1}, range(5000, 5090))


@pytest.mark.parametrize("odd_pairs", [{0}, {1}, {0, 1}])
def test_each_optimizer_has_its_own_streak(odd_pairs: set[int]) -> None:
    assert record_rounds(GradientRecord(fails=False), {1}, STREAK, pairs=2, odd_pairs=odd_pairs) == [(1, 10)]
    record = GradientRecord(fails=False)
    message = "gradients were not finite in 100 steps in a row; worker-1: the gradient of a is not finite at step 1$"
    assert record_rounds(record, {1, 2}, range(1, MAX_CONSECUTIVE), pairs=2, odd_pairs=odd_pairs) == []
    with pytest.raises(NotFinite, match=f"worker-1: {message}"):
        record_rounds(record, {1, 2}, [MAX_CONSECUTIVE], pairs=2, odd_pairs=odd_pairs)


def test_process_is_quarantined_once_across_optimizers() -> None:
    record = GradientRecord(fails=False)
    assert record_rounds(record, {1}, [1], pairs=2, odd_pairs={0}) == []
    assert record_rounds(record, {1}, range(2, 11), pairs=2, odd_pairs={0, 1}) == [(1, 10)]
    with pytest.raises(NotFinite, match="in 100 steps in a row, the first 10 from a quarantined process"):
        record_rounds(record, {1}, range(11, MAX_CONSECUTIVE + 1), pairs=2, odd_pairs={0, 1})


def test_other_optimizers_streak_resets_on_replacement() -> None:
    record = GradientRecord(fails=False)
    record_rounds(record, {1}, [1], pairs=2, odd_pairs={0})
    assert record_rounds(record, {1}, range(2, 11), pairs=2, odd_pairs={0, 1}) == [(1, 10)]
    assert record_rounds(record, {1}, range(11, 19), pairs=2, odd_pairs={1}) == []
    assert record_rounds(record, {1}, range(19, 22), pairs=2, odd_pairs={1}) == [(1, 19)], (
        "step 10 was the first after it"
    )


class Ring:
    """The coordinator's handling of non-finite steps, called by workers in threads."""

    def __init__(self, workers: int, connection: socket.socket) -> None:
        self.membership = Membership(workers, timeout=60)
        for worker in range(workers):
            self.membership.connected(worker, 0)
        self.heard: list[dict[int, str | None]] = []
        self.refused: dict[int, WorkerQuarantined] = {}
        self.gradients = RingGradients(self.membership, 60, self.decide)
        self.channel, self.pool = Channel(connection, bytes(16), "a peer", 60), ThreadPoolExecutor(workers)

    def decide(self, pair: int, reports: GradientReports) -> dict[int, WorkerQuarantined]:
        self.heard.append({worker: name for worker, (_, name) in reports.items()})
        if len(self.heard) > 2:
            raise NotFinite("it is enough")
        return self.refused

    def ask(
        self, worker: int, step: int, name: str | None = None, incarnation: int = 0, pair: int = 0
    ) -> "Future[None]":
        requester = Requester(worker, incarnation, 1, self.channel)
        return self.pool.submit(
            self.gradients.report, requester, store_request("gradients", pair=pair, step=step, name=name)
        )


@pytest.fixture
def ring() -> Iterator[Ring]:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as ours,
        listener.accept()[0],
    ):
        harness = Ring(3, ours)
        yield harness
        harness.membership.fail(NotFinite("the test is over"))
        harness.pool.shutdown()
        harness.channel.close()


def test_ring_gradient_reports_are_answered_together(ring: Ring) -> None:
    futures = [ring.ask(0, 5), ring.ask(1, 5, "a")]
    assert not any(future.done() for future in futures)
    futures.append(ring.ask(2, 5))
    assert [future.result(10) for future in futures] == [None] * 3
    assert ring.heard == [{0: None, 1: "a", 2: None}]
    assert ring.ask(1, 5, "a").result(10) is None, "a step that is made again is not counted again"
    assert len(ring.heard) == 1


def test_ring_counts_steps_per_optimizer(ring: Ring) -> None:
    for pair in (0, 1):
        futures = [ring.ask(worker, 5, "a" if worker == pair else None, pair=pair) for worker in range(3)]
        assert [future.result(10) for future in futures] == [None] * 3
    assert ring.heard == [{0: "a", 1: None, 2: None}, {0: None, 1: "a", 2: None}]
    with pytest.raises(ProtocolError, match=r"< 64|<= 63"):
        ring.ask(0, 6, pair=64).result(10)


def test_only_the_faulty_worker_gets_quarantine_error(ring: Ring) -> None:
    ring.refused = {1: WorkerQuarantined("worker-1 was quarantined")}
    futures = [ring.ask(worker, 6, "a" if worker == 1 else None) for worker in range(3)]
    assert futures[0].result(10) is futures[2].result(10) is None
    with pytest.raises(WorkerQuarantined):
        futures[1].result(10)
    ring.refused = {}
    ring.membership.connected(1, 1)
    again = [ring.ask(worker, 7, incarnation=int(worker == 1)) for worker in range(3)]
    assert [future.result(10) for future in again] == [None] * 3, "another process is another"


def test_gradient_reports_do_not_await_a_lost_worker(ring: Ring) -> None:
    futures = [ring.ask(0, 5), ring.ask(1, 5, "a")]
    ring.membership.disconnected(2)
    eventually(lambda: all(future.done() for future in futures))
    assert [future.result() for future in futures] == [None] * 2
    assert ring.heard == []


def test_not_finite_error_reaches_all_workers(ring: Ring) -> None:
    for step in (1, 2, 3):
        futures = [ring.ask(worker, step, "a") for worker in range(3)]
        eventually(lambda: all(future.done() for future in futures))  # noqa: B023
    for each in futures:
        with pytest.raises(NotFinite, match="it is enough"):
            each.result()
