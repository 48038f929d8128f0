"""StaleSynchronous workers that return from a long evaluation do not block the others."""

from paceline_core.spec import ParameterServer
from paceline_core.updates.events import SILENT, Gathers, Joined, Pushed, Reply
from paceline_core.updates.simulation import StepTimes, throughput
from paceline_core.updates.state_machine import StateMachine


def stale_synchronous(workers: int) -> StateMachine:
    """Return a formed state machine with the default bound of 4."""
    state = StateMachine(ParameterServer(strategy="StaleSynchronous").knobs(workers), workers)
    for worker in range(workers):
        state.advance(Joined(worker, 0))
    return state


def test_worker_back_from_evaluation_does_not_block_others() -> None:
    """Worker 0 evaluates for longer than timeoutSeconds while worker 1 takes 1,000 steps."""
    state = stale_synchronous(2)
    state.advance(Gathers(0, 0, SILENT))
    for step in range(1, 1001):
        actions = state.advance(Pushed(1, 0, step, state.version))
        assert any(isinstance(a, Reply) and a.worker == 1 for a in actions)
    state.advance(Pushed(0, 0, 1, 0))
    actions = state.advance(Pushed(1, 0, 1001, state.version))
    alone = 0  # steps that worker 0 makes while worker 1 waits for its answer
    while not any(isinstance(a, Reply) and a.worker == 1 for a in actions):
        alone += 1
        actions = state.advance(Pushed(0, 0, 1 + alone, state.version))
    assert alone <= 4, f"worker 1 stood still for {alone} steps of worker 0"


def test_two_long_evaluations_do_not_time_out_a_third_worker() -> None:
    """A waiting worker skips the slowest after timeoutSeconds, and fails after a second timeout."""
    state = stale_synchronous(3)
    state.advance(Pushed(1, 0, 1, 0))  # it began its evaluation a step later
    for worker in (0, 1):
        state.advance(Gathers(worker, 0, SILENT))
    for step in range(1, 101):
        state.advance(Pushed(2, 0, step, state.version))
    state.advance(Pushed(0, 0, 1, 0))
    state.advance(Pushed(1, 0, 2, 1))
    actions = state.advance(Pushed(2, 0, 101, state.version))
    for worker in () if any(isinstance(a, Reply) and a.worker == 2 for a in actions) else state.waiting_for():
        actions = state.advance(Gathers(worker, 0, SILENT))
    assert any(isinstance(a, Reply) and a.worker == 2 for a in actions), f"still held for {state.waiting_for()}"


def test_default_asynchronous_uses_most_gradients_of_32_workers() -> None:
    """The workers' speeds are within 10% of each other."""
    own = {w: [0.1 + 0.0005 * ((7 * w + 11 * n) % 20) for n in range(20)] for w in range(32)}
    times = StepTimes(own, 0.005)
    asynchronous, all_of_them = (
        throughput(ParameterServer(strategy=strategy).knobs(32), times).batches
        for strategy in ("Asynchronous", "DelayAdaptive")
    )
    assert asynchronous > 0.9 * all_of_them, f"{asynchronous / all_of_them:.0%} of the gradients count"
