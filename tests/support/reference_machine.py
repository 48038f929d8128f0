"""The decisions of `paceline_core.updates.state_machine` in their plainest form: immutable, and O(n) for each event."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from paceline_core.knobs import Knobs
from paceline_core.updates.events import (
    GONE,
    SILENT,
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
    Refresh,
    Reject,
    Repeat,
    Reply,
    RequestChanges,
    Wanted,
)


@dataclass(frozen=True)
class Member:
    """A worker that takes part in updates."""

    incarnation: int
    clock: int = 0  # Number of decided pushes. A late joiner starts at the slowest member's clock.
    step: int = 0  # The last decided step.
    before: int = 0  # The last decided step of the process that this one replaces.


@dataclass(frozen=True)
class State:
    """The server's whole state between two events."""

    knobs: Knobs
    expected: frozenset[int]  # No worker is admitted until all of these have joined.
    version: int = 0
    formed: bool = False
    members: Mapping[int, Member] = field(default_factory=dict)
    pending: tuple[Pushed, ...] = ()  # Complete but not yet applied.
    held: tuple[Reply, ...] = ()  # Applied, but the worker is too far ahead to continue.
    gone: Mapping[int, Member] = field(default_factory=dict)  # Members that left or were lost.
    gather: Mapping[int, int] = field(default_factory=dict)  # Call number of each member that waits in a collective.
    called: bool = False  # Changes have been requested from the members that have not pushed.

    def advance(self, event: Event) -> "tuple[State, tuple[Action, ...]]":
        """Return the state after `event` and the actions to carry out."""
        match event:
            case Joined():
                return _join(self, event)
            case Left():
                return _leave(self, event)
            case Gathers():
                return _gather(self, event)
            case Gathered():
                return _gathered(self, event)
            case Pushed():
                return _push(self, event)
            case Wanted():
                return _call(self, saves=True)
            case Elapsed():
                return _elapsed(self, event)

    def local_steps(self, worker: int, step: int) -> int:
        """Return the number of local steps that this push must carry; 0 means the configured number."""
        del worker, step
        return 0

    def last_step(self, worker: int) -> int:
        """Return a worker's last decided step, even if it has left, or 0 if it has none."""
        member = self.members.get(worker) or self.gone.get(worker)
        return (member.step or member.before) if member is not None else 0

    def waiting_for(self) -> tuple[int, ...]:
        """Return the workers whose push or join the others are waiting for."""
        if not self.formed:
            return tuple(sorted(self.expected - self.members.keys()))
        if self.held:
            slowest = _slowest(self)
            return tuple(sorted(w for w, m in self.members.items() if m.clock == slowest and w not in self.gather))
        pushed = {p.worker for p in self.pending}
        return tuple(sorted(self.members.keys() - pushed - self.gather.keys()))


def start(knobs: Knobs, world_size: int, version: int = 0) -> State:
    """Return the state before any worker has joined. `version` is the parameter version restored from a checkpoint."""
    return State(knobs, frozenset(knobs.members(world_size)), version)


def _join(state: State, event: Joined) -> tuple[State, tuple[Action, ...]]:
    state = _with_returned(state, event) if event.step else state
    before = state.members.get(event.worker)
    if before is None and event.step:  # The others have continued without this worker.
        return state, (Reject(event.worker, event.incarnation, event.step, GONE, state.version, 0, _lowest(state)),)
    if before is not None and before.incarnation >= event.incarnation:
        if event.step and before.incarnation == event.incarnation:
            return state, (Refresh(event.worker, event.incarnation, event.step, state.version, _lowest(state)),)
        return state, (Repeat(event.worker, event.incarnation, 0),) if state.formed else ()
    step = state.last_step(event.worker) if state.knobs.replaces_alone else 0
    members = {**state.members, event.worker: Member(event.incarnation, _replacement_clock(state), before=step)}
    state = replace(_without(state, event.worker), members=members)
    if not state.formed:
        if not state.expected <= members.keys():
            return state, ()
        state = replace(state, formed=True)
        lowest = _lowest(state)
        return state, tuple(Admit(w, members[w].incarnation, state.version, lowest) for w in sorted(members))
    return state, (Admit(event.worker, event.incarnation, state.version, _lowest(state), step),)


def _leave(state: State, event: Left) -> tuple[State, tuple[Action, ...]]:
    member = state.members.get(event.worker)
    if member is None or member.incarnation != event.incarnation:
        return state, ()
    members = {w: m for w, m in state.members.items() if w != event.worker}
    gone = {**state.gone, event.worker: member}
    late = () if state.knobs.waits_for_all else tuple(p for p in state.pending if p.worker == event.worker)
    # The worker may still be alive, so it gets an answer.
    refused = tuple(_reject(state, push, GONE, state.version - push.version) for push in late)
    owed = () if state.knobs.waits_for_all else tuple(r for r in state.held if r.worker == event.worker)
    state, applied = _apply(replace(_without(state, event.worker), members=members, gone=gone))
    state, released = _release(state)
    answered = tuple(replace(reply, version=state.version) for reply in owed)  # It may be alive and waiting for these.
    return state, refused + applied + released + answered


def _gather(state: State, event: Gathers) -> tuple[State, tuple[Action, ...]]:
    """Stop waiting for a member that entered a collective, so that a worker that is behind can catch up alone."""
    member = state.members.get(event.worker)
    if not state.knobs.waits_for_steps or member is None or member.incarnation != event.incarnation:
        return state, ()
    state, applied = _apply(replace(state, gather={**state.gather, event.worker: event.call}))
    state, released = _release(state)
    return state, applied + released


def _gathered(state: State, event: Gathered) -> tuple[State, tuple[Action, ...]]:
    """Align the clocks of the members in a completed collective, however many steps each has made since joining."""
    met = {w for w, call in state.gather.items() if call <= event.call}
    clock = max((state.members[w].clock for w in met), default=0)
    members = {w: replace(m, clock=clock) if w in met else m for w, m in state.members.items()}
    return _release(replace(state, members=members, gather={w: c for w, c in state.gather.items() if w not in met}))


def _push(state: State, event: Pushed) -> tuple[State, tuple[Action, ...]]:
    state = _with_returned(state, event)
    member = state.members.get(event.worker)
    delay = state.version - event.version
    if not state.formed or member is None or member.incarnation != event.incarnation:
        return state, (_reject(state, event, GONE, delay),)
    if event in state.pending:
        return state, ()
    if event.step == member.step:
        return state, (Repeat(event.worker, event.incarnation, event.step),)
    if event.step < member.step or any(p.worker == event.worker for p in state.pending):
        return state, (_reject(state, event, "duplicate", delay),)
    if state.gather.get(event.worker) == SILENT:  # The others continued and must not wait for it to catch up.
        members = {**state.members, event.worker: replace(member, clock=max(member.clock, _slowest(state)))}
        gather = {w: call for w, call in state.gather.items() if w != event.worker}
        state = replace(state, members=members, gather=gather)
    limit = state.knobs.greatest_delay
    if delay < 0 or event.late or _is_over(state) or (limit is not None and delay > limit):
        state, released = _release(replace(state, members=_decided(state.members, (event,))))
        return state, (_reject(state, event, "version" if delay < 0 else "stale", delay), *released)
    is_whole = len(state.pending) + 1 >= _present(state)
    # A last push is never postponed, because there may be no next update.
    if state.knobs.local is not None and delay > 0 and not is_whole and not event.last:
        state = replace(state, members=_decided(state.members, (event,)))
        return state, (Postpone(event.worker, event.incarnation, event.step, state.version, delay),)
    state, applied = _apply(replace(state, pending=(*state.pending, event)))
    state, released = _release(state)
    return state, applied + released


def _with_returned(state: State, event: Joined | Pushed) -> State:
    """Readmit a worker that was declared lost during a network outage, unless updates wait for all members."""
    gone = state.gone.get(event.worker)
    if state.knobs.waits_for_all or event.worker in state.members or gone is None:
        return state
    if gone.incarnation != event.incarnation:
        return state
    clock = max(gone.clock, _replacement_clock(state))
    return replace(state, members={**state.members, event.worker: replace(gone, clock=clock)})


def _call(state: State, saves: bool = False) -> tuple[State, tuple[Action, ...]]:
    """Request the workers' local-step changes, at most once per round."""
    if state.knobs.local is None or state.called or not state.formed or not state.members:
        return state, ()
    return replace(state, called=True), (RequestChanges(state.version, saves),)


def _elapsed(state: State, event: Elapsed) -> tuple[State, tuple[Action, ...]]:
    if not state.called or event.version != state.version:
        return state, ()
    state, applied = _apply(replace(state, called=False), at_once=True)
    state, released = _release(state)
    return state, applied + released


def _is_over(state: State) -> bool:
    """Return True if all configured updates are done. A later push would change weights that others have evaluated."""
    local = state.knobs.local
    return local is not None and local.updates is not None and state.version >= local.updates


def _present(state: State) -> int:
    """Return the number of members that have pushed or are about to make a step."""
    return len((state.members.keys() - state.gather.keys()) | {push.worker for push in state.pending})


def _apply(state: State, at_once: bool = False) -> tuple[State, tuple[Action, ...]]:
    """Make an update if there is a quorum or `at_once` is set. Its replies are held until `_release`.

    With local steps, a quorum first requests the missing members' changes and waits for a grace period.
    """
    if not state.formed or not state.pending:
        return state, ()
    present = _present(state)
    if len(state.pending) < present and not at_once:
        wanted = present if state.knobs.quorum is None else min(state.knobs.quorum, present)
        if sum(not push.partial for push in state.pending) < wanted:
            return state, ()
        if state.knobs.local is not None:
            return _call(state)
    pushes = tuple(sorted(state.pending, key=lambda p: p.worker))
    delays = {p.worker: state.version - p.version for p in pushes}
    version = state.version + 1
    replies = tuple(Reply(p.worker, p.incarnation, p.step, version, delays[p.worker]) for p in pushes)
    members = _decided(state.members, pushes)
    state = replace(state, members=members, version=version, pending=(), held=state.held + replies, called=False)
    return state, (Apply(version, pushes, state.knobs.learning_rate(max(delays.values())), _lowest(state)),)


def _release(state: State) -> tuple[State, tuple[Action, ...]]:
    """Release the held replies of workers that are not too far ahead of the slowest member."""
    if not state.held:
        return state, ()
    bound = state.knobs.clock_bound
    slowest = _slowest(state)
    ahead = {r.worker for r in state.held if bound is not None and state.members[r.worker].clock > slowest + bound}
    # A worker that waited gets the newest parameters, not those of the update that holds its gradient.
    ready = [r for r in state.held if r.worker not in ahead]
    newest = state.version
    released = tuple(r if r.version == newest else replace(r, version=newest) for r in ready)
    return replace(state, held=tuple(r for r in state.held if r.worker in ahead)), released


def _slowest(state: State) -> int:
    """Return the clock of the slowest member that is about to make a step."""
    return min((m.clock for w, m in state.members.items() if w not in state.gather), default=0)


def _replacement_clock(state: State) -> int:
    """Return a joining worker's clock: the slowest member's, preferring members that are not in a collective."""
    return _slowest(state) or min((m.clock for m in state.members.values()), default=0)


def _decided(members: Mapping[int, Member], pushes: Sequence[Pushed]) -> Mapping[int, Member]:
    """Return the members with clocks and steps advanced past these pushes."""
    decided = dict(members)
    for push in pushes:
        before = members[push.worker]
        decided[push.worker] = Member(before.incarnation, before.clock + 1, push.step)
    return decided


def _without(state: State, worker: int) -> State:
    return replace(
        state,
        gather={w: call for w, call in state.gather.items() if w != worker},
        pending=tuple(p for p in state.pending if p.worker != worker),
        held=tuple(r for r in state.held if r.worker != worker),
    )


def _reject(state: State, push: Pushed, reason: str, delay: int) -> Reject:
    return Reject(push.worker, push.incarnation, push.step, reason, state.version, delay, _lowest(state))


def _lowest(state: State) -> int:
    """Return the member whose buffers are authoritative.

    If rounds can continue without a worker, the member furthest ahead is chosen: one that missed rounds is at an
    earlier point of the script.
    """
    if state.knobs.minimum is None:
        return min(state.members, default=0)
    return min(state.members, key=lambda w: (-state.last_step(w), w), default=0)
