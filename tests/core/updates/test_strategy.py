"""The state machine against executable models, for every strategy."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paceline_core.knobs import Knobs
from paceline_core.spec import ParameterServer
from paceline_core.strategies import STRATEGIES
from paceline_core.updates.events import (
    SILENT,
    Admit,
    Apply,
    Gathered,
    Gathers,
    Joined,
    Left,
    Postpone,
    Pushed,
    Refresh,
    Reject,
    Repeat,
    Reply,
)
from paceline_core.updates.state_machine import StateMachine
from tests.support.seeds import examples

LR = 0.25


def formed(chosen: Knobs, workers: int):
    state = StateMachine(chosen, workers)
    for worker in range(workers):
        actions = state.advance(Joined(worker, 0))
    assert [type(a) for a in actions] == [Admit] * workers
    return state


def gradient(parameter: float, worker: int, step: int) -> float:
    return parameter * 0.5 + worker - 0.125 * step


class Worker:
    """A worker that computes gradients from the parameters it last received."""

    def __init__(self, number: int) -> None:
        self.number, self.step, self.version, self.parameter, self.waits = number, 0, 0, 1.0, False

    def push(self) -> tuple[Pushed, float]:
        self.step, self.waits = self.step + 1, True
        value = gradient(self.parameter, self.number, self.step)
        return Pushed(self.number, 0, self.step, self.version), value


@settings(max_examples=examples(2000), deadline=None)
@given(order=st.lists(st.integers(0, 3), max_size=40), bound=st.integers(0, 5))
def test_asynchronous_follows_the_delayed_gradient_rule(order: list[int], bound: int) -> None:
    """P(n + 1) = P(n) - lr * g(P(n - d)), and never d > maxStaleness."""
    state = formed(Knobs(quorum=1, greatest_delay=bound), 4)
    workers, history = [Worker(i) for i in range(4)], [1.0]
    for number in order:
        push, value = workers[number].push()
        delay = len(history) - 1 - push.version
        actions = state.advance(push)
        if delay > bound:
            assert actions == (Reject(number, 0, push.step, "stale", len(history) - 1, delay),)
        else:
            assert value == gradient(history[len(history) - 1 - delay], number, push.step)
            history.append(history[-1] - LR * value)
            new = len(history) - 1
            assert actions == (Apply(new, (push,), 1.0), Reply(number, 0, push.step, new, delay))
        workers[number].version, workers[number].parameter = state.version, history[-1]
    assert state.version == len(history) - 1


@settings(max_examples=examples(500), deadline=None)
@given(orders=st.lists(st.permutations(range(4)), max_size=8))
def test_synchronous_applies_all_pushes_in_worker_order(orders: list[list[int]]) -> None:
    state = formed(Knobs(), 4)
    for step, order in enumerate(orders, start=1):
        for position, worker in enumerate(order):
            assert state.waiting_for() == tuple(sorted(order[position:]))
            actions = state.advance(Pushed(worker, 0, step, step - 1))
            assert bool(actions) == (position == 3)
        assert isinstance(actions[0], Apply)
        assert [p.worker for p in actions[0].pushes] == [0, 1, 2, 3]
        assert [a.worker for a in actions[1:]] == [0, 1, 2, 3]


@settings(max_examples=examples(500), deadline=None)
@given(order=st.lists(st.integers(0, 3), max_size=60), bound=st.integers(0, 3))
def test_clock_bound_limits_how_far_workers_run_ahead(order: list[int], bound: int) -> None:
    state = formed(Knobs(quorum=1, clock_bound=bound), 4)
    steps, waiting = [0] * 4, [False] * 4
    for worker in order:
        if waiting[worker]:
            continue
        steps[worker], waiting[worker] = steps[worker] + 1, True
        actions = state.advance(Pushed(worker, 0, steps[worker], state.version))
        for action in actions:
            if isinstance(action, Reply):
                waiting[action.worker] = False
                assert action.version == state.version
        free = [s for s, w in zip(steps, waiting, strict=True) if not w]
        assert max(free, default=0) <= min(steps) + bound
    assert not all(waiting)


def test_clock_bound_ignores_a_worker_waiting_in_a_gather() -> None:
    """With uneven shards, a worker may finish its steps and wait in a gather that the others reach later."""
    state = formed(Knobs(quorum=1, clock_bound=1), 2)
    for step in (1, 2):
        actions = state.advance(Pushed(1, 0, step, state.version))
    assert not any(isinstance(action, Reply) for action in actions)
    assert state.waiting_for() == (0,)
    actions = state.advance(Gathers(0, 0, 1))
    assert [action.worker for action in actions if isinstance(action, Reply)] == [1]
    actions = state.advance(Pushed(1, 0, 3, state.version))
    assert [action.worker for action in actions if isinstance(action, Reply)] == [1]
    state.advance(Gathered(1))
    actions = state.advance(Pushed(1, 0, 4, state.version))
    assert not any(isinstance(action, Reply) for action in actions), "from now on it is waited for again"


def test_completed_gather_realigns_worker_clocks() -> None:
    """A replacement, or a worker with fewer batches, has taken fewer steps before the gather."""
    state = formed(Knobs(quorum=1, clock_bound=1), 2)
    state.advance(Gathers(0, 0, 1))
    for step in range(1, 6):
        state.advance(Pushed(1, 0, step, state.version))
    state.advance(Gathers(1, 0, 1))
    state.advance(Gathered(1))
    actions = state.advance(Pushed(1, 0, 6, state.version))
    assert [action.worker for action in actions if isinstance(action, Reply)] == [1]
    actions = state.advance(Pushed(1, 0, 7, state.version))
    assert not any(isinstance(action, Reply) for action in actions)


KNOBS = {name: ParameterServer(strategy=name).knobs(3) for name in STRATEGIES} | {
    f"{name}, without who is lost": replace(ParameterServer(strategy=name).knobs(3), minimum=1)
    for name in STRATEGIES
    if ParameterServer(strategy=name).knobs(3).replacement_resumes_step
}


@pytest.mark.parametrize("strategy", KNOBS)
@settings(max_examples=examples(200), deadline=None)
@given(data=st.data())
def test_every_strategy_decides_and_answers_each_push_once(strategy: str, data: st.DataObject) -> None:
    """Under random pushes, retries, departures and replacements, no step is applied or answered twice."""
    knobs = KNOBS[strategy]
    state = formed(knobs, 3)
    step, incarnation, applied, answered = [0] * 3, [0] * 3, [], []
    waits, gone, version, pushed = [False] * 3, [False] * 3, [0] * 3, [False] * 3
    for _ in range(data.draw(st.integers(0, 30))):
        worker = data.draw(st.integers(0, 2))
        kind = data.draw(st.sampled_from(["push"] * 6 + ["retry", "leave", "join"]))
        if kind == "leave" and not gone[worker]:
            event, gone[worker] = Left(worker, incarnation[worker]), True
        elif kind == "join":
            incarnation[worker] += 1
            step[worker], waits[worker], gone[worker], pushed[worker] = 0, False, False, False
            event = Joined(worker, incarnation[worker])
        elif kind == "retry" and pushed[worker] and not gone[worker]:
            event = Pushed(worker, incarnation[worker], step[worker], version[worker])
        elif kind == "push" and not waits[worker] and not gone[worker]:
            step[worker], waits[worker], pushed[worker] = step[worker] + 1, True, True
            event = Pushed(worker, incarnation[worker], step[worker], version[worker])
        else:
            continue
        before = state.version
        actions = state.advance(event)
        for action in actions:
            match action:
                case Apply(new, pushes, _):
                    before += 1
                    assert new == before
                    applied += [(p.worker, p.incarnation, p.step) for p in pushes]
                case Reject(who, _, _, "incarnation"):
                    assert isinstance(event, Left)
                    waits[who] = False
                case (
                    Reply(who, inc, number, new, _)
                    | Reject(who, inc, number, _, new, _)
                    | Postpone(who, inc, number, new, _)
                ):
                    if isinstance(action, Postpone):
                        applied.append((who, inc, number))  # with the next update
                    answered.append((who, inc, number))
                    if inc == incarnation[who]:
                        waits[who], version[who] = False, new
                case Admit(who, _, new, lowest, reached):
                    version[who], step[who] = new, reached
                    assert reached == last_decided(answered, applied, who)
                    assert lowest in state.roster.members
                case Repeat():
                    assert kind == "retry"
        assert before == state.version
    assert len(set(applied)) == len(applied)
    assert len(set(answered)) == len(answered)
    assert len({(worker, number) for worker, _, number in applied}) == len(applied)
    for worker in range(3):
        if waits[worker] and not gone[worker]:
            assert worker not in state.waiting_for()


def last_decided(answered: list[tuple[int, int, int]], applied: list[tuple[int, int, int]], worker: int) -> int:
    return max((number for who, _, number in (*answered, *applied) if who == worker), default=0)


def test_rejoined_worker_is_not_the_lowest_member() -> None:
    """The rejoined worker's learning rate and buffers are older than the others'."""
    state = formed(Knobs(minimum=1, replaces_alone=True), 3)
    for step in (1, 2, 3):
        for worker in (0, 1, 2):
            actions = state.advance(Pushed(worker, 0, step, step - 1))
        assert isinstance(actions[0], Apply)
        assert actions[0].lowest == 0
    state.advance(Left(0, 0))
    for worker in (1, 2):
        actions = state.advance(Pushed(worker, 0, 4, 3))
    assert [a.lowest for a in actions if isinstance(a, Apply)] == [1]
    actions = state.advance(Joined(0, 1))
    assert actions == (Admit(0, 1, 4, 1, 3),)
    for worker, step in ((0, 4), (1, 5), (2, 5)):
        actions = state.advance(Pushed(worker, int(worker == 0), step, 4))
    assert [(a.lowest, len(a.pushes)) for a in actions if isinstance(a, Apply)] == [(1, 3)]


def test_lagging_worker_steps_alone_while_others_gather() -> None:
    state = formed(Knobs(minimum=1, replaces_alone=True), 3)
    state.advance(Left(1, 0))
    for worker in (0, 2):
        state.advance(Pushed(worker, 0, 1, 0))
    state.advance(Joined(1, 1))
    for worker in (0, 2):
        actions = state.advance(Gathers(worker, 0, 1))
        assert actions == ()
    assert state.waiting_for() == (1,)
    actions = state.advance(Pushed(1, 1, 1, 1))
    assert [len(a.pushes) for a in actions if isinstance(a, Apply)] == [1]
    actions = state.advance(Gathers(1, 1, 1))
    actions = state.advance(Gathered(1))
    assert actions == ()
    assert state.waiting_for() == (0, 1, 2), "all are together again"
    for worker, incarnation in ((0, 0), (1, 1)):
        actions = state.advance(Pushed(worker, incarnation, 2, 2))
        assert actions == ()
    state.advance(Gathers(0, 0, 2))
    state.advance(Gathered(1))
    assert state.roster.calls == {0: 2}, "the end of an earlier call, reported late, ends no later one"


def test_departure_completes_the_round() -> None:
    state = formed(Knobs(), 3)
    for worker in (0, 2):
        state.advance(Pushed(worker, 0, 1, 0))
    actions = state.advance(Left(1, 0))
    assert isinstance(actions[0], Apply)
    assert [p.worker for p in actions[0].pushes] == [0, 2]


def test_worker_presumed_lost_rejoins_only_if_asynchronous() -> None:
    """In a synchronous training, a replacement has taken over its rank by then."""
    for knobs, counts in ((Knobs(quorum=1), True), (Knobs(), False)):
        state = formed(knobs, 2)
        state.advance(Left(1, 0))
        actions = state.advance(Pushed(1, 0, 1, 0))
        assert any(isinstance(a, Apply) for a in actions) == (1 in state.roster.members) == counts
    state = formed(Knobs(quorum=1), 2)
    state.advance(Left(1, 0))
    state.advance(Joined(1, 3))
    actions = state.advance(Pushed(1, 0, 1, 0))
    assert [a.reason for a in actions if isinstance(a, Reject)] == ["incarnation"], "another is in its place"
    state.advance(Left(1, 3))
    assert state.advance(Joined(1, 3, 7)) == (Refresh(1, 3, 7, 0),)


def test_push_from_an_old_incarnation_is_rejected() -> None:
    state = formed(Knobs(quorum=1), 2)
    actions = state.advance(Joined(1, 1))
    assert actions == (Admit(1, 1, 0),)
    actions = state.advance(Pushed(1, 0, 1, 0))
    assert [a.reason for a in actions if isinstance(a, Reject)] == ["incarnation"]


def test_held_worker_gets_its_reply_when_marked_lost() -> None:
    """After a brief network outage, the worker still waits for the reply to its push."""
    state = formed(Knobs(quorum=1, clock_bound=1), 2)
    for step in (1, 2):
        actions = state.advance(Pushed(0, 0, step, state.version))
    assert actions == (Apply(2, (Pushed(0, 0, 2, 1),), 1.0),), "it is too far ahead"
    actions = state.advance(Left(0, 0))
    assert actions == (Reply(0, 0, 2, 2, 0),)
    actions = state.advance(Pushed(0, 0, 3, 2))
    assert isinstance(actions[0], Apply)


def test_push_without_its_gradient_is_never_applied() -> None:
    """A worker omits the gradient only after the server has reported that the push is too late."""
    state = formed(Knobs(quorum=1, greatest_delay=1), 2)
    actions = state.advance(Pushed(1, 0, 1, 0, late=True))
    assert [type(action) for action in actions] == [Reject]
    assert state.version == 0
    actions = state.advance(Pushed(1, 0, 2, 0))
    assert isinstance(actions[0], Apply)


def test_replacement_does_not_start_at_an_evaluators_clock() -> None:
    """Otherwise the others would wait until the replacement had caught up."""
    state = formed(Knobs(quorum=1, clock_bound=1), 3)
    state.advance(Gathers(0, 0, SILENT))
    for step in range(1, 10):
        for worker in (1, 2):
            state.advance(Pushed(worker, 0, step, state.version))
    state.advance(Joined(2, 1))
    actions = state.advance(Pushed(1, 0, 10, state.version))
    assert any(isinstance(action, Reply) for action in actions)


def backup_workers() -> StateMachine:
    """Return a state machine for four workers, any three of which make an update."""
    return formed(ParameterServer(strategy="BackupWorkers").knobs(4), 4)


def test_lagging_backup_worker_steps_while_others_gather() -> None:
    state = backup_workers()
    for worker in range(3):
        state.advance(Gathers(worker, 0, 1))
    actions = state.advance(Pushed(3, 0, 1, 0))
    assert isinstance(actions[0], Apply)
    assert state.version == 1


def test_silent_worker_is_skipped_until_it_pushes() -> None:
    """For example, the only other worker evaluates for an hour."""
    state = backup_workers()
    for worker in (1, 2):
        state.advance(Left(worker, 0))
    actions = state.advance(Pushed(3, 0, 1, 0))
    assert (actions, state.waiting_for()) == ((), (0,))
    actions = state.advance(Gathers(0, 0, SILENT))
    assert isinstance(actions[0], Apply)
    actions = state.advance(Pushed(3, 0, 2, 1))
    assert isinstance(actions[0], Apply)
    actions = state.advance(Pushed(0, 0, 1, 2))
    assert (actions, state.waiting_for()) == ((), (3,)), "it takes part again"
