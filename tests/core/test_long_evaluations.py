"""StaleSynchronous: workers that were silent for long, as while they evaluate, hold up nobody when they are back."""

from paceline_core.events import SILENT, Gathers, Joined, Pushed, Reply
from paceline_core.simulation import StepTimes, throughput
from paceline_core.spec import ParameterServer
from paceline_core.state_machine import StateMachine


def stale_synchronous(workers: int) -> StateMachine:
    """The default bound of 4."""
    state = StateMachine(ParameterServer(strategy="StaleSynchronous").knobs(workers), workers)
    for worker in range(workers):
        state.advance(Joined(worker, 0))
    return state


def test_who_has_evaluated_for_long_does_not_hold_up_the_others_for_as_long() -> None:
    """Worker 0 evaluates for longer than timeoutSeconds; the others make 1000 steps; then it trains on."""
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


def test_two_that_have_evaluated_for_long_do_not_end_the_training_of_a_third() -> None:
    """Who waits does without the slowest once, after timeoutSeconds, and gives up after as long again."""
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


def test_with_its_defaults_asynchronous_uses_more_than_nine_workers() -> None:
    """32 workers that are equally fast, within a tenth."""
    own = {w: [0.1 + 0.0005 * ((7 * w + 11 * n) % 20) for n in range(20)] for w in range(32)}
    times = StepTimes(own, 0.005)
    found, all_of_them = (
        throughput(ParameterServer(strategy=it).knobs(32), times).batches for it in ("Asynchronous", "DelayAdaptive")
    )
    assert found > 0.9 * all_of_them, f"{found / all_of_them:.0%} of the gradients count"
