"""Record the order of a run's updates, and replay it.

A fixed update order fixes the version of every reply, and therefore every gradient and the final weights.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby, zip_longest
from typing import NamedTuple

from paceline_core.errors import ReplayError
from paceline_core.knobs import Knobs
from paceline_core.updates.events import (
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
from paceline_core.updates.state_machine import Actions, StateMachine


class ArrivalEntry(NamedTuple):
    """One line of the arrival log. Each push of an update has its own line, with the same version."""

    kind: str  # join, apply, postpone, reject or leave
    version: int  # The version after this entry.
    worker: int
    incarnation: int
    step: int
    delay: int
    reason: str
    local: int = 0  # Local steps in the push.


def entries(actions: Sequence[Action], event: Event) -> tuple[ArrivalEntry, ...]:
    """Return the log entries for one event. A repeated reply is not logged."""
    out: list[ArrivalEntry] = []
    local, called = (event.local, _called(event)) if isinstance(event, Pushed) else (0, "")
    for action in actions:
        match action:
            case Admit(worker=worker, incarnation=incarnation, version=version):
                out.append(ArrivalEntry("join", version, worker, incarnation, 0, 0, ""))
            case Apply(version=version, pushes=pushes):
                before = version - 1
                out += [
                    ArrivalEntry(
                        "apply", version, p.worker, p.incarnation, p.step, before - p.version, _called(p), p.local
                    )
                    for p in pushes
                ]
            case Postpone() | Reject():
                kind, reason = ("reject", action.reason) if isinstance(action, Reject) else ("postpone", called)
                push = action.worker, action.incarnation, action.step
                out.append(ArrivalEntry(kind, action.version, *push, action.delay, reason, local))
    left = [ArrivalEntry("leave", 0, event.worker, event.incarnation, 0, 0, "")] if isinstance(event, Left) else []
    return (*left, *out)  # A departure precedes the decisions that it causes.


def _called(push: Pushed) -> str:
    return CALLED if push.partial else ""


CALLED = "called"  # The reason logged for a push with fewer local steps than configured.
Key = tuple[int, int, int]  # (worker, incarnation, step); the step is LEAVES for a departure.
LEAVES = -1
NOTHING = ArrivalEntry("", 0, 0, 0, 0, 0, "")
UNDECIDED = (GONE, "duplicate")  # Rejections that do not decide a step.


class Replay:
    """A state machine that follows a log. Pushes and departures are held until their turn.

    The constructor raises ReplayError if the world size differs, or if a worker was replaced or cut off in the
    recorded run.
    """

    def __init__(self, log: Sequence[ArrivalEntry], knobs: Knobs, world_size: int) -> None:
        log = _replayable(log, knobs, world_size)
        self._live = StateMachine(knobs, world_size)
        updates = groupby(log, lambda e: e[:2] if e.kind == "apply" else e)
        # Decisions and departures. Within an update, the stalest push is fed last.
        self._script = [entry for _, group in updates for entry in sorted(group, key=lambda e: e.delay)]
        self._decisions = [entry for entry in log if entry.kind != "leave"]
        self._by_step = {(entry.worker, entry.step): entry for entry in self._decisions}
        self._last_steps = dict(sorted(self._by_step.keys()))  # Each worker's last recorded step.
        self._fed = 0  # Script entries that have been fed to the live machine.
        self._decided = 0  # Decisions reproduced so far. The pushes of one update are decided together.
        self._waiting: dict[Key, Pushed | Left] = {}
        self._sent: dict[int, int] = {}  # Each worker's latest step that has arrived.

    def advance(self, event: Event) -> Actions:
        """Handle an event and return the actions to carry out. Raises ReplayError if the log differs."""
        if isinstance(event, Wanted | Elapsed):  # The log determines when an update is made.
            return ()
        if isinstance(event, Pushed):
            event = replace(event, partial=self._recorded(event.worker, event.step).reason == CALLED)
        if isinstance(event, Gathers | Gathered) and self._live.knobs.clock_bound is None:
            return ()  # Only a clock bound makes replies wait for workers that are behind.
        if isinstance(event, Joined | Gathers | Gathered) or self._was_handled(event):
            return _without_calls(self._live.advance(event)) + self._drain()
        self._check_recorded(event)
        self._waiting[_key(event)] = event
        if isinstance(event, Pushed):
            self._sent[event.worker] = max(event.step, self._sent.get(event.worker, 0))
        return self._drain()

    def local_steps(self, worker: int, step: int) -> int:
        """Return the recorded number of local steps in this push; 0 means the configured number."""
        return self._recorded(worker, step).local

    def last_step(self, worker: int) -> int:
        """Return a worker's last decided step."""
        return self._live.last_step(worker)

    def waiting_for(self) -> tuple[int, ...]:
        """Return the workers whose turn is next in the log."""
        if not self._live.formed:
            return self._live.waiting_for()
        return tuple(entry.worker for entry in self._script[self._fed : self._fed + 1])

    def _was_handled(self, event: Pushed | Left) -> bool:
        """Return True for a resent push, or for a worker that has left."""
        member = self._live.roster.members.get(event.worker)
        return member is None or (isinstance(event, Pushed) and event.step <= member.step)

    def _recorded(self, worker: int, step: int) -> ArrivalEntry:
        return self._by_step.get((worker, step), NOTHING)

    def _drain(self) -> Actions:
        """Feed the events that are due to the state machine, and check that it repeats the recorded decisions."""
        live = self._live
        done: list[Action] = []
        while self._fed < len(self._script) and live.formed:
            entry = self._script[self._fed]
            event = self._waiting.pop(_key_of(entry), None)
            if event is None and not (entry.kind == "leave" and entry.worker not in live.roster.members):
                break
            self._fed += 1
            if isinstance(event, Pushed) and entry.kind == "apply":
                # A late push was applied instead of postponed if the others were in a collective.
                event = replace(event, last=True)
            if event is not None:
                done += self._checked(live.advance(event), event)
            if self._ends_update(entry):
                elapsed = Elapsed(live.version)
                done += self._checked(live.end_round(), elapsed)
        return tuple(done)

    def _ends_update(self, entry: ArrivalEntry) -> bool:
        """Return True if the update must be made now, because the recorded run stopped waiting for the others."""
        following = self._script[self._fed : self._fed + 1]
        is_last = not following or following[0][:2] != entry[:2]
        return entry.kind == "apply" and is_last and self._live.version < entry.version

    def _checked(self, actions: Actions, event: Event) -> Actions:
        """Return the actions to carry out. Raises ReplayError unless they are the next recorded decisions."""
        decisions = [e for e in entries(actions, event) if e.kind != "leave" and e.reason not in UNDECIDED]
        recorded = self._decisions[self._decided : self._decided + len(decisions)]
        for actual, expected in zip_longest(decisions, recorded):
            if actual != expected:
                recorded_text = f"{expected.kind} at {expected.version}" if expected else "nothing"
                raise ReplayError(
                    f"step {actual.step} of worker-{actual.worker}: {actual.kind} at version {actual.version}, "
                    f"but {recorded_text} in the recorded run"
                )
        self._decided += len(decisions)
        return _without_calls(actions)

    def _check_recorded(self, event: Pushed | Left) -> None:
        """Check that a push is in the log, and that a departing worker has made all its recorded steps."""
        last = self._last_steps.get(event.worker, 0)
        if isinstance(event, Pushed) and event.step > last:
            raise ReplayError(f"step {event.step} of worker-{event.worker} is not in the recorded run")
        sent = self._sent.get(event.worker, 0)
        if isinstance(event, Left) and sent < last:
            raise ReplayError(f"worker-{event.worker} left, but ran step {sent + 1} in the recorded run")


def _replayable(log: Sequence[ArrivalEntry], knobs: Knobs, world_size: int) -> list[ArrivalEntry]:
    """Return a log's decisions and departures. Raises ReplayError if they cannot be replayed."""
    if any(e.incarnation > 0 for e in log):
        raise ReplayError("cannot replay the recorded run: workers were replaced in it")
    if {e.worker for e in log if e.kind == "join"} != set(knobs.members(world_size)):
        raise ReplayError(f"the recorded run does not have {world_size} workers")
    kept = [e for e in log if e.kind != "join" and e.reason not in UNDECIDED]
    last_decision = {entry.worker: number for number, entry in enumerate(kept) if entry.kind != "leave"}
    for number, entry in enumerate(kept):
        if entry.kind == "leave" and number < last_decision.get(entry.worker, 0):
            raise ReplayError(f"cannot replay the recorded run: worker-{entry.worker} was disconnected in it")
    return kept


def _without_calls(actions: Sequence[Action]) -> Actions:
    """Drop RequestChanges actions. In a replay, the previous reply tells each worker how many steps to make."""
    return tuple(action for action in actions if not isinstance(action, RequestChanges))


def _key(event: Pushed | Left) -> Key:
    return event.worker, event.incarnation, event.step if isinstance(event, Pushed) else LEAVES


def _key_of(entry: ArrivalEntry) -> Key:
    return entry.worker, entry.incarnation, LEAVES if entry.kind == "leave" else entry.step
