"""Each strategy gives the same weights as its paper's update rule, in any order of arrival.

Synchronous and Asynchronous are covered in test_strategy.py, and LocalSteps in test_local_rounds.py.
"""

from collections.abc import Callable, Iterator, Sequence
from statistics import fmean
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from paceline_core.spec import ParameterServer
from paceline_core.updates.events import Apply, Reject, Reply
from tests.support.seeds import examples

from .test_strategy import LR, Worker, formed, gradient

WORKERS = 4
ORDERS = st.lists(st.integers(0, WORKERS - 1), max_size=80)  # who has a gradient next; one that waits has none
Trace = list[tuple[float, set[int]]]  # after each turn: the weight, and who waits


def served(order: Sequence[int], **server: Any) -> Trace:
    """Return the trace of a server that carries out the state machine's actions."""
    state = formed(ParameterServer.model_validate(server).knobs(WORKERS), WORKERS)
    workers, weights, sent, trace = [Worker(i) for i in range(WORKERS)], [1.0], {}, Trace()
    for number in order:
        actions = ()
        if not workers[number].waits:
            push, sent[number] = workers[number].push()
            actions = state.advance(push)
        for action in actions:
            match action:
                case Apply(_, pushes, factor):
                    weights.append(weights[-1] - LR * factor * fmean(sent[pushed.worker] for pushed in pushes))
                case Reply() | Reject():
                    worker = workers[action.worker]
                    worker.version, worker.parameter, worker.waits = action.version, weights[action.version], False
        trace.append((weights[-1], {each.number for each in workers if each.waits}))
    return trace


def on_arrival(order: Sequence[int], rate: Callable[[int], float | None]) -> Iterator[tuple[float, set[int]]]:
    """P(n + 1) = P(n) - rate(d) * g(P(n - d)); no update where the rate is None."""
    weights, began, steps = [1.0], [0] * WORKERS, [0] * WORKERS
    for worker in order:
        steps[worker] += 1
        if (chosen := rate(len(weights) - 1 - began[worker])) is not None:
            weights.append(weights[-1] - chosen * gradient(weights[began[worker]], worker, steps[worker]))
        began[worker] = len(weights) - 1
        yield weights[-1], set()


@settings(max_examples=examples(300), deadline=None)
@given(order=ORDERS, threshold=st.just("Auto") | st.integers(1, 6))
def test_ringmaster_drops_gradients_at_the_delay_threshold(order: list[int], threshold: Any) -> None:
    """arXiv 2501.16168, algorithm 4."""
    limit = 2 * WORKERS if threshold == "Auto" else threshold
    expected = on_arrival(order, lambda delay: LR if delay < limit else None)
    assert served(order, strategy="Ringmaster", ringmaster={"threshold": threshold}) == list(expected)


@settings(max_examples=examples(300), deadline=None)
@given(order=ORDERS)
def test_delay_adaptive_scales_down_stale_gradients(order: list[int]) -> None:
    """arXiv 2206.08307."""
    expected = on_arrival(order, lambda delay: LR * (WORKERS / max(delay, WORKERS)))
    assert served(order, strategy="DelayAdaptive") == list(expected)


@settings(max_examples=examples(300), deadline=None)
@given(order=ORDERS, backups=st.integers(1, WORKERS - 1))
def test_backup_workers_average_the_first_gradients(order: list[int], backups: int) -> None:
    """arXiv 1604.00981: a gradient from an earlier update is dropped, and its worker gets the new weights."""
    weight, updates, began, steps, came, expected = 1.0, 0, [0] * WORKERS, [0] * WORKERS, {}, Trace()
    for worker in order:
        if worker not in came:
            steps[worker] += 1
            if began[worker] == updates:
                came[worker] = gradient(weight, worker, steps[worker])
            began[worker] = updates
        if len(came) == WORKERS - backups:
            weight, updates = weight - LR * fmean(came.values()), updates + 1
            began, came = [updates if rank in came else began[rank] for rank in range(WORKERS)], {}
        expected.append((weight, set(came)))
    assert served(order, strategy="BackupWorkers", backupWorkers={"backups": backups}) == expected


@settings(max_examples=examples(300), deadline=None)
@given(order=ORDERS, bound=st.integers(0, 4))
def test_stale_synchronous_holds_only_workers_too_far_ahead(order: list[int], bound: int) -> None:
    """Ho et al., NIPS 2013: a released worker reads the newest weights."""
    weight, read, steps, waiting, expected = 1.0, [1.0] * WORKERS, [0] * WORKERS, set[int](), Trace()
    for worker in order:
        if worker not in waiting:
            steps[worker] += 1
            weight -= LR * gradient(read[worker], worker, steps[worker])
            ahead = {rank for rank in range(WORKERS) if steps[rank] > min(steps) + bound}
            read = [weight if rank in {worker, *waiting} - ahead else read[rank] for rank in range(WORKERS)]
            waiting = ahead
        expected.append((weight, waiting))
    assert served(order, strategy="StaleSynchronous", staleSynchronous={"bound": bound}) == expected
