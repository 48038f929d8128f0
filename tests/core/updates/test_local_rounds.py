"""LocalSteps rounds against a model: which workers are asked to push, what is merged, and replay."""

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from paceline_core.spec import ParameterServer
from paceline_core.strategies.local_steps import LocalSteps
from paceline_core.updates.events import (
    Action,
    Apply,
    Elapsed,
    Event,
    Gathers,
    Joined,
    Left,
    Postpone,
    Pushed,
    Reject,
    Reply,
    RequestChanges,
)
from paceline_core.updates.replay import ArrivalEntry, Replay, entries
from paceline_core.updates.state_machine import StateMachine
from tests.support.seeds import examples

STEPS = 3


class Learner:
    """A model of a worker that takes local steps, with `left` steps until its script ends."""

    def __init__(self, number: int, left: int) -> None:
        self.number, self.left = number, left
        self.made = self.pushes = self.version = 0
        self.waits = self.gone = False
        self.called = -1  # the newest version for which it was

    def moves(self, wanted: int) -> Event | None:
        """Take a step or finish, and return the event for the servers. `wanted` is the steps to take, or 0."""
        if self.left:
            self.left, self.made = self.left - 1, self.made + 1
        is_called = not wanted and self.called >= self.version
        if self.made and (self.made == (wanted or STEPS) or is_called or not self.left):
            self.waits, self.pushes, taken, self.made = True, self.pushes + 1, self.made, 0
            return Pushed(
                self.number, 0, self.pushes, self.version, taken, taken < STEPS and self.left > 0, not self.left
            )
        if not self.left and not self.made:
            self.gone = True
            return Left(self.number, 0)
        return None


class Run:
    """Learners and the servers' state machine."""

    def __init__(self, state: Any, steps: list[int]) -> None:
        self.state, self.learners = state, [Learner(*each) for each in enumerate(steps)]
        self.log: list[ArrivalEntry] = []
        self.done: list[Action] = []
        self.elapses: int | None = None  # the version after which workers were called
        for worker in range(len(steps)):
            self.tell(Joined(worker, 0))

    def tell(self, event: Event) -> None:
        actions = self.state.advance(event)
        self.log += entries(actions, event)
        for action in actions:
            match action:
                case RequestChanges(version):
                    self.elapses = version
                    for learner in self.learners:
                        learner.called = version
                    continue
                case Reply() | Postpone():
                    self.learners[action.worker].waits = False
                    self.learners[action.worker].version = action.version
                case Apply():
                    self.elapses = None
            self.done.append(action)

    def follows(self, data: st.DataObject) -> None:
        """Run the learners in random order until every script has finished."""
        while free := [learner for learner in self.learners if not (learner.waits or learner.gone)]:
            chosen = data.draw(st.sampled_from([*free, None] if self.elapses is not None else free))
            if chosen is None:
                version, self.elapses = self.elapses, None
                self.tell(Elapsed(version))  # type: ignore[arg-type]
            elif event := chosen.moves(self.state.local_steps(chosen.number, chosen.pushes + 1)):
                self.tell(event)
            if self.elapses is not None and all(learner.waits or learner.gone for learner in self.learners):
                version, self.elapses = self.elapses, None
                self.tell(Elapsed(version))


@settings(max_examples=examples(300), deadline=None)
@given(steps=st.lists(st.integers(0, 12), min_size=2, max_size=4), quorum=st.integers(1, 4), data=st.data())
def test_each_local_step_is_merged_once_without_deadlock(steps: list[int], quorum: int, data: st.DataObject) -> None:
    server = ParameterServer(strategy="LocalSteps", local_steps=LocalSteps(steps=STEPS, quorum=quorum))
    knobs = server.knobs(len(steps))
    run = Run(StateMachine(knobs, len(steps)), steps)
    run.follows(data)
    assert all(learner.gone for learner in run.learners), run.state
    merged = [0] * len(steps)
    for entry in run.log:
        merged[entry.worker] += entry.local
    assert merged == steps
    versions = [action.version for action in run.done if isinstance(action, Apply)]
    assert all(entry.version < versions[-1] for entry in run.log if entry.kind == "postpone"), "it is in no update"
    assert versions == list(range(1, len(versions) + 1))

    again = Run(Replay(run.log, knobs, len(steps)), steps)
    again.follows(data)
    assert again.done == run.done


def test_late_push_counts_in_the_next_update() -> None:
    server = ParameterServer(strategy="LocalSteps", local_steps=LocalSteps(steps=STEPS, quorum=2))
    run = Run(StateMachine(server.knobs(3), 3), [9, 9, 9])
    run.tell(Pushed(0, 0, 1, 0, 3))
    assert run.elapses is None
    run.tell(Pushed(1, 0, 1, 0, 3))
    assert run.elapses == 0
    assert run.state.waiting_for() == (2,)
    run.tell(Elapsed(0))
    assert [(a.version, len(a.pushes)) for a in run.done if isinstance(a, Apply)] == [(1, 2)]
    run.tell(Pushed(2, 0, 1, 0, 1, partial=True))
    assert run.done[-1] == Postpone(2, 0, 1, 1, 1), "it is answered at once"
    for worker in (0, 1):
        run.tell(Pushed(worker, 0, 2, 1, 3))
    run.tell(Pushed(2, 0, 2, 1, 1, partial=True))
    assert [(a.version, len(a.pushes)) for a in run.done if isinstance(a, Apply)] == [(1, 2), (2, 3)]


def test_push_after_the_last_update_is_rejected() -> None:
    """The other workers have already evaluated the final weights and exited."""
    server = ParameterServer(strategy="LocalSteps", local_steps=LocalSteps(steps=STEPS, quorum=1, updates=1))
    run = Run(StateMachine(server.knobs(2), 2), [9, 9])
    run.tell(Pushed(0, 0, 1, 0, 3))
    run.tell(Elapsed(0))
    run.tell(Left(0, 0))
    run.tell(Pushed(1, 0, 1, 0, 2, partial=True))
    assert run.state.version == 1
    assert run.done[-1] == Reject(1, 0, 1, "stale", 1, 1, 1)


def test_replay_keeps_updates_when_gather_timing_differs() -> None:
    """The log does not record when a worker waits in a gather, so a replay may see it at another time."""
    knobs = ParameterServer(strategy="LocalSteps", local_steps=LocalSteps(steps=STEPS, quorum=1)).knobs(2)
    run = Run(StateMachine(knobs, 2), [9, 9])
    first, late = Pushed(0, 0, 1, 0, 3), Pushed(1, 0, 1, 0, 2, partial=True)
    for event in (first, Elapsed(0), Gathers(0, 0, 1), late):
        run.tell(event)
    assert [(a.version, len(a.pushes)) for a in run.done if isinstance(a, Apply)] == [(1, 1), (2, 1)]
    again = Run(Replay(run.log, knobs, 2), [9, 9])
    for event in (first, late, Gathers(0, 0, 1)):
        again.tell(event)
    assert again.done == run.done
