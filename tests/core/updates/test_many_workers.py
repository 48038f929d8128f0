"""The indexed state machine decides as the plain one does, and its work per event does not grow with the workers."""

import random
import sys
from collections import deque
from dataclasses import replace
from typing import Any

import pytest

from paceline_core.knobs import Knobs
from paceline_core.spec import ParameterServer
from paceline_core.strategies import STRATEGIES
from paceline_core.updates.events import (
    Elapsed,
    Event,
    Gathered,
    Gathers,
    Joined,
    Left,
    Postpone,
    Pushed,
    Reject,
    Reply,
    Wanted,
)
from paceline_core.updates.ranking import Ranking
from paceline_core.updates.state_machine import StateMachine
from tests.support import reference_machine
from tests.support.seeds import chosen_seed, examples

WORKERS = 4
LOCAL = ParameterServer(strategy="LocalSteps").knobs(WORKERS)
KNOBS = {name: ParameterServer(strategy=name).knobs(WORKERS) for name in STRATEGIES} | {
    "without lost workers": Knobs(minimum=1, replaces_alone=True),
    "tight bound": Knobs(quorum=1, clock_bound=0, replaces_alone=True),
    "bound and quorum": Knobs(quorum=2, clock_bound=1, greatest_delay=2, minimum=1),
    "local quorum": replace(LOCAL, quorum=2),
    "learners": replace(LOCAL, quorum=1, learner=2),
}


def any_event(rng: random.Random, state: reference_machine.State) -> Event:
    """Return an event that is usually plausible, and sometimes repeated, outdated or out of turn."""
    worker = rng.randrange(WORKERS)
    member = state.members.get(worker) or state.gone.get(worker) or reference_machine.Member(0)
    incarnation = member.incarnation + rng.choice([0] * 12 + [-1, 1])
    step = member.step + rng.choice([1] * 8 + [-1, 0, 2])
    version = state.version - rng.choice([0] * 6 + [-1, 1, 2, 9])
    flags = [rng.random() < share for share in (0.2, 0.1, 0.05)]
    weights = {
        Pushed(worker, incarnation, step, version, 1, *flags): 24,
        Joined(worker, incarnation + rng.randrange(2), rng.choice([0, 0, member.step])): 3 if state.formed else 60,
        Left(worker, incarnation): 1,
        Gathers(worker, incarnation, rng.randrange(3)): 3,
        Gathered(rng.randrange(3)): 2,
        Wanted(): 1,
        Elapsed(version): 2,
    }
    return rng.choices(list(weights), list(weights.values()))[0]


@pytest.mark.scalable
@pytest.mark.parametrize("name", KNOBS)
def test_state_machine_matches_reference_on_random_events(name: str) -> None:
    rng = random.Random(chosen_seed())
    for _ in range(examples(40)):
        machine = StateMachine(KNOBS[name], WORKERS)
        reference = reference_machine.start(KNOBS[name], WORKERS)
        for _ in range(150):
            event = any_event(rng, reference)
            reference, expected = reference.advance(event)
            assert machine.advance(event) == expected
            assert machine.waiting_for() == reference.waiting_for()
            assert [machine.last_step(w) for w in range(WORKERS)] == [reference.last_step(w) for w in range(WORKERS)]


def lines_per_push(strategy: str, workers: int) -> float:
    """Count the lines of Python that a push executes, while worker 0 is so slow that the others wait if they must."""
    machine = StateMachine(ParameterServer(strategy=strategy).knobs(workers), workers)
    for worker in range(workers):
        machine.advance(Joined(worker, 0))
    free = deque(Pushed(worker, 0, 1, 0) for worker in range(1, workers))
    slow = deque([Pushed(0, 0, 1, 0)])
    lines = 0

    def count(*_: Any) -> Any:
        nonlocal lines
        lines += 1
        return count

    before = sys.gettrace()
    sys.settrace(count)
    try:
        for _ in range(8 * workers):
            for action in machine.advance((free or slow).popleft()):
                if isinstance(action, Reply | Reject | Postpone):
                    (free if action.worker else slow).append(Pushed(action.worker, 0, action.step + 1, action.version))
    finally:
        sys.settrace(before)
    return lines / (8 * workers)


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_push_cost_does_not_grow_with_the_workers(strategy: str) -> None:
    assert lines_per_push(strategy, 200) < 1.2 * lines_per_push(strategy, 20)


def test_ranking_drops_outdated_values() -> None:
    ranking = Ranking()
    ranking.set(0, 5)
    for value in range(6, 1000):
        ranking.set(1, value)
    assert len(ranking._heap) < 30
    assert ranking.pop_up_to(998) == [0]
    assert ranking.first() == (999, 1)
