"""Record the order of a run's updates, and replay it.

A fixed update order fixes the version of every reply, and therefore every gradient and the final weights.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby, zip_longest
from typing import NamedTuple

from paceline_core.errors import ReplayError
from paceline_core.events import (
    GONE,
    Action,
    Admit,
    Apply,
    Elapsed,
    Event,
    Gathered,
    Gathers,
    Joined,
    Left,
    Postpone,
    Pushed,
    Reject,
    RequestChanges,
    Wanted,
)
from paceline_core.knobs import Knobs
from paceline_core.state_machine import State, start


class Entry(NamedTuple):
    """One line of the arrival log. Each push of an update has its own line, with the same version."""

    kind: str  # join, apply, postpone, reject or leave
    version: int  # The version after this entry.
    worker: int
    incarnation: int
    step: int
    delay: int
    reason: str
    local: int = 0  # Local steps in the push.


def entries(actions: Sequence[Action], event: Event) -> tuple[Entry, ...]:
    """Return the log entries for one event. A repeated reply is not logged."""
    out: list[Entry] = []
    local, called = (event.local, _called(event)) if isinstance(event, Pushed) else (0, "")
    for action in actions:
        match action:
            case Admit(worker=worker, incarnation=incarnation, version=version):
                out.append(Entry("join", version, worker, incarnation, 0, 0, ""))
            case Apply(version=version, pushes=pushes):
                before = version - 1
                out += [
                    Entry("apply", version, p.worker, p.incarnation, p.step, before - p.version, _called(p), p.local)
                    for p in pushes
                ]
            case Postpone():
                push = action.worker, action.incarnation, action.step
                out.append(Entry("postpone", action.version, *push, action.delay, called, local))
            case Reject():
                reject = action
                out.append(
                    Entry(
                        "reject",
                        reject.version,
                        reject.worker,
                        reject.incarnation,
                        reject.step,
                        reject.delay,
                        reject.reason,
                        local,
                    )
                )
    left = [Entry("leave", 0, event.worker, event.incarnation, 0, 0, "")] if isinstance(event, Left) else []
    return (*left, *out)  # A departure precedes the decisions that it causes.


def _called(push: Pushed) -> str:
    return CALLED if push.partial else ""


CALLED = "called"  # The reason logged for a push with fewer local steps than configured.
Key = tuple[int, int, int]  # (worker, incarnation, step); the step is LEAVES for a departure.
LEAVES = -1
NOTHING = Entry("", 0, 0, 0, 0, 0, "")
UNDECIDED = (GONE, "duplicate")  # Rejections that do not decide a step.


@dataclass(frozen=True)
class ReplayState:
    """The state of a replay. Pushes and departures are held until their turn in the log."""

    live: State
    script: tuple[Entry, ...]  # Decisions and departures.
    decisions: tuple[Entry, ...]  # The script without departures.
    steps: Mapping[int, int]  # Each worker's last recorded step.
    recorded: Mapping[tuple[int, int], Entry]  # Decisions by (worker, step).
    fed: int = 0  # Script entries that have been fed to the live state.
    decided: int = 0  # Decisions reproduced so far. The pushes of one update are decided together.
    waiting: Mapping[Key, Pushed | Left] = field(default_factory=dict)

    def advance(self, event: Event) -> "tuple[ReplayState, tuple[Action, ...]]":
        """Return the state after `event` and the actions to carry out. Raises ReplayError if the log differs."""
        if isinstance(event, Wanted | Elapsed):  # The log determines when an update is made.
            return self, ()
        if isinstance(event, Pushed):
            event = replace(event, partial=self._recorded(event.worker, event.step).reason == CALLED)
        if isinstance(event, Gathers | Gathered) and self.live.knobs.clock_bound is None:
            return self, ()  # Only a clock bound makes replies wait for workers that are behind.
        if isinstance(event, Joined | Gathers | Gathered) or self._decided(event):
            live, actions = self.live.advance(event)
            state, more = _drain(replace(self, live=live))
            return state, _without_calls(actions) + more
        _check_recorded(self, event)
        return _drain(replace(self, waiting={**self.waiting, _key(event): event}))

    def _decided(self, event: Pushed | Left) -> bool:
        """Return True if the event was already handled: a resent push, or a worker that has left."""
        member = self.live.members.get(event.worker)
        return member is None or (isinstance(event, Pushed) and event.step <= member.step)

    def local_steps(self, worker: int, step: int) -> int:
        """Return the recorded number of local steps in this push; 0 means the configured number."""
        return self._recorded(worker, step).local

    def _recorded(self, worker: int, step: int) -> Entry:
        return self.recorded.get((worker, step), NOTHING)

    def last_step(self, worker: int) -> int:
        """Return a worker's last decided step."""
        return self.live.last_step(worker)

    def waiting_for(self) -> tuple[int, ...]:
        """Return the workers whose turn is next in the log."""
        if not self.live.formed:
            return self.live.waiting_for()
        return tuple(e.worker for e in self.script[self.fed : self.fed + 1])


def follow(log: Sequence[Entry], knobs: Knobs, world_size: int) -> ReplayState:
    """Return the initial state for replaying a log.

    Raises ReplayError if the world size differs, or if a worker was replaced or cut off in the recorded run.
    """
    if any(e.incarnation > 0 for e in log):
        raise ReplayError("cannot replay the recorded run: workers were replaced in it")
    members = knobs.members(world_size)
    if {e.worker for e in log if e.kind == "join"} != set(members):
        raise ReplayError(f"the recorded run does not have {world_size} workers")
    log = [e for e in log if e.kind != "join" and e.reason not in UNDECIDED]
    for number, entry in enumerate(log):
        if entry.kind == "leave" and any(
            later.worker == entry.worker and later.kind != "leave" for later in log[number + 1 :]
        ):
            raise ReplayError(f"cannot replay the recorded run: worker-{entry.worker} was disconnected in it")
    decisions = tuple(e for e in log if e.kind != "leave")
    steps = {w: max((e.step for e in decisions if e.worker == w), default=0) for w in members}
    recorded = {(e.worker, e.step): e for e in decisions}
    updates = groupby(log, lambda e: e[:2] if e.kind == "apply" else e)
    # Within an update, the stalest push is fed last.
    script = [entry for _, group in updates for entry in sorted(group, key=lambda e: e.delay)]
    return ReplayState(start(knobs, world_size), tuple(script), decisions, steps, recorded)


def _drain(state: ReplayState) -> tuple[ReplayState, tuple[Action, ...]]:
    """Feed the events that are due to the state machine, and check that it repeats the recorded decisions."""
    done: tuple[Action, ...] = ()
    while state.fed < len(state.script) and state.live.formed:
        entry = state.script[state.fed]
        event = state.waiting.get(_key_of(entry))
        if event is None and not (entry.kind == "leave" and entry.worker not in state.live.members):
            break
        state = replace(state, fed=state.fed + 1)
        if event is not None:
            state, actions = _feed(state, event)
            done += actions
        if _ends_update(state, entry):
            # Set `called` even if no changes were requested, so that Elapsed takes effect.
            state = replace(state, live=replace(state.live, called=True))
            state, actions = _feed(state, Elapsed(state.live.version))
            done += actions
    return state, done


def _ends_update(state: ReplayState, entry: Entry) -> bool:
    """Return True if the update must be made now, because the recorded run stopped waiting for the other workers."""
    following = state.script[state.fed : state.fed + 1]
    is_last = not following or following[0][:2] != entry[:2]
    return entry.kind == "apply" and is_last and state.live.version < entry.version


def _without_calls(actions: Sequence[Action]) -> tuple[Action, ...]:
    """Drop RequestChanges actions. In a replay, the previous reply tells each worker how many steps to make."""
    return tuple(action for action in actions if not isinstance(action, RequestChanges))


def _feed(state: ReplayState, event: Pushed | Left | Elapsed) -> tuple[ReplayState, tuple[Action, ...]]:
    live, actions = state.live.advance(event)
    next_recorded = state.decisions[state.decided : state.decided + 1]
    if any(isinstance(action, Postpone) for action in actions) and next_recorded and next_recorded[0].kind == "apply":
        assert isinstance(event, Pushed), "else nothing is postponed"
        # In the recorded run the others were in a collective, so this push was applied instead of postponed.
        live, actions = state.live.advance(replace(event, last=True))
    actions = _without_calls(actions)
    decisions = [e for e in entries(actions, event) if e.kind != "leave" and e.reason not in UNDECIDED]
    recorded = state.decisions[state.decided : state.decided + len(decisions)]
    for actual, expected in zip_longest(decisions, recorded):
        if actual != expected:
            recorded_text = f"{expected.kind} at {expected.version}" if expected else "nothing"
            raise ReplayError(
                f"step {actual.step} of worker-{actual.worker}: {actual.kind} at version {actual.version}, "
                f"but {recorded_text} in the recorded run"
            )
    waiting = {k: v for k, v in state.waiting.items() if v != event}
    return replace(state, live=live, decided=state.decided + len(decisions), waiting=waiting), actions


def _check_recorded(state: ReplayState, event: Pushed | Left) -> None:
    """Check that a push is in the log, and that a departing worker has made all its recorded steps."""
    last = state.steps[event.worker]
    if isinstance(event, Pushed) and event.step > last:
        raise ReplayError(f"step {event.step} of worker-{event.worker} is not in the recorded run")
    if isinstance(event, Left):
        steps = [step for worker, _, step in state.waiting if worker == event.worker]
        steps.append(state.live.members[event.worker].step)
        if max(steps) < last:
            raise ReplayError(f"worker-{event.worker} left, but ran step {max(steps) + 1} in the recorded run")


def _key(event: Pushed | Left) -> Key:
    return event.worker, event.incarnation, event.step if isinstance(event, Pushed) else LEAVES


def _key_of(entry: Entry) -> Key:
    return entry.worker, entry.incarnation, LEAVES if entry.kind == "leave" else entry.step
