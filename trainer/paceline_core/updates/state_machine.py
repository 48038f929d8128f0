"""The parameter server's state machine. It is deterministic and shared by all strategies, which differ in their knobs.

It takes events (a worker joined or left, a push is complete on every shard) and returns actions (admit, apply, reply,
reject). Tensors, sockets and clocks stay outside. After n updates, a gradient g computed from P(n - d) has *delay*
(staleness) d, and applying it gives P(n + 1) = P(n) - lr * g(P(n - d)). A push is *decided* once it has been applied,
postponed or rejected.

An event takes amortized O(log n) with n members, so the state changes in place.
"""

from dataclasses import replace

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
from paceline_core.updates.roster import Roster, RosterMember

Actions = tuple[Action, ...]


class StateMachine:
    """The decisions of one optimizer group. `version` is the parameter version, which a checkpoint may restore."""

    def __init__(self, knobs: Knobs, world_size: int, version: int = 0) -> None:
        self.knobs = knobs
        self.version = version
        self.formed = False  # No worker is admitted until all have joined.
        self.roster = Roster(prefers_furthest=knobs.minimum is not None)
        self._expected = knobs.members(world_size)
        self._missing = set(self._expected)  # Expected workers that are not members now.
        self._gone: dict[int, RosterMember] = {}  # Members that left or were lost.
        self._called = False  # Changes have been requested from the members that have not pushed.

    def advance(self, event: Event) -> Actions:
        """Handle an event and return the actions to carry out."""
        match event:
            case Pushed():
                return self._push(event)
            case Joined():
                return self._join(event)
            case Left():
                return self._leave(event)
            case Gathers():
                return self._gather(event)
            case Gathered():
                self.roster.end_calls(event.call)
                return self._release()
            case Wanted():
                return self._call(saves=True)
            case Elapsed():
                return self.end_round() if self._called and event.version == self.version else ()

    def end_round(self) -> Actions:
        """Apply the pending pushes without waiting for more."""
        self._called = False
        return self._apply(at_once=True) + self._release()

    def local_steps(self, worker: int, step: int) -> int:
        """Return the number of local steps that this push must carry; 0 means the configured number."""
        del worker, step
        return 0

    def last_step(self, worker: int) -> int:
        """Return a worker's last decided step, even if it has left, or 0 if it has none."""
        member = self.roster.members.get(worker) or self._gone.get(worker)
        return member.last_step if member is not None else 0

    def waiting_for(self) -> tuple[int, ...]:
        """Return the workers whose push or join the others are waiting for. This visits all members."""
        if not self.formed:
            return tuple(sorted(self._missing))
        roster = self.roster
        stepping = roster.members.keys() - roster.calls.keys()
        if roster.holds_replies:
            slowest = roster.slowest_clock
            return tuple(sorted(worker for worker in stepping if roster.members[worker].clock == slowest))
        return tuple(sorted(stepping - roster.pending.keys()))

    def _join(self, event: Joined) -> Actions:
        roster = self.roster
        if event.step:
            self._readmit(event)
        before = roster.members.get(event.worker)
        if before is None and event.step:  # The others have continued without this worker.
            return (self._reject(event, GONE, 0),)
        if before is not None and before.incarnation >= event.incarnation:
            if event.step and before.incarnation == event.incarnation:
                return (Refresh(event.worker, event.incarnation, event.step, self.version, roster.lowest),)
            return (Repeat(event.worker, event.incarnation, 0),) if self.formed else ()
        step = self.last_step(event.worker) if self.knobs.replaces_alone else 0
        member = RosterMember(event.incarnation, roster.replacement_clock, before=step)
        roster.remove(event.worker)
        self._add(event.worker, member)
        lowest = roster.lowest
        if self.formed:
            return (Admit(event.worker, event.incarnation, self.version, lowest, step),)
        if self._missing:
            return ()
        self.formed = True
        members = sorted(roster.members.items())
        return tuple(Admit(worker, joined.incarnation, self.version, lowest) for worker, joined in members)

    def _add(self, worker: int, member: RosterMember) -> None:
        self.roster.put(worker, member)
        self._missing.discard(worker)

    def _current(self, event: Left | Gathers | Pushed) -> RosterMember | None:
        """Return the member that an event comes from, or None if that process is not a member."""
        member = self.roster.members.get(event.worker)
        return member if member is not None and member.incarnation == event.incarnation else None

    def _leave(self, event: Left) -> Actions:
        member = self._current(event)
        if member is None:
            return ()
        push = self.roster.pending.get(event.worker)
        refused = () if push is None else (self._reject(push, GONE, self.version - push.version),)
        owed = self.roster.remove(event.worker)
        self._gone[event.worker] = member
        if event.worker in self._expected:
            self._missing.add(event.worker)
        actions = self._apply() + self._release()
        if self.knobs.waits_for_all:
            return actions
        # The worker may still be alive and waiting, so it gets its answers.
        return refused + actions + tuple(replace(reply, version=self.version) for reply in owed)

    def _gather(self, event: Gathers) -> Actions:
        """Stop waiting for a member that entered a collective, so that a worker that is behind can catch up alone."""
        if not self.knobs.waits_for_steps or self._current(event) is None:
            return ()
        self.roster.enter_call(event.worker, event.call)
        return self._apply() + self._release()

    def _push(self, event: Pushed) -> Actions:
        roster = self.roster
        self._readmit(event)
        member = self._current(event)
        delay = self.version - event.version
        if not self.formed or member is None:
            return (self._reject(event, GONE, delay),)
        pending = roster.pending.get(event.worker)
        if pending is not None and pending == event:
            return ()
        if event.step == member.step:
            return (Repeat(event.worker, event.incarnation, event.step),)
        if event.step < member.step or pending is not None:
            return (self._reject(event, "duplicate", delay),)
        if roster.calls.get(event.worker) == SILENT:  # The others continued and must not wait for it to catch up.
            roster.leave_call(event.worker, max(member.clock, roster.slowest_clock))
        limit = self.knobs.greatest_delay
        if delay < 0 or event.late or self._is_over() or (limit is not None and delay > limit):
            roster.count_decided(event)
            return (self._reject(event, "version" if delay < 0 else "stale", delay), *self._release())
        # A last push is never postponed, because there may be no next update.
        if self.knobs.local is not None and delay > 0 and len(roster.pending) + 1 < roster.present and not event.last:
            roster.count_decided(event)
            return (Postpone(event.worker, event.incarnation, event.step, self.version, delay),)
        roster.add_pending(event)
        return self._apply() + self._release()

    def _readmit(self, event: Joined | Pushed) -> None:
        """Readmit a worker that was declared lost during a network outage, unless updates wait for all members."""
        if event.worker in self.roster.members or self.knobs.waits_for_all:
            return
        gone = self._gone.get(event.worker)
        if gone is not None and gone.incarnation == event.incarnation:
            self._add(event.worker, gone._replace(clock=max(gone.clock, self.roster.replacement_clock)))

    def _call(self, saves: bool = False) -> Actions:
        """Request the workers' local-step changes, at most once per round."""
        if self.knobs.local is None or self._called or not self.formed or not self.roster.members:
            return ()
        self._called = True
        return (RequestChanges(self.version, saves),)

    def _is_over(self) -> bool:
        """Return True if all configured updates are done. A later push would change weights that others evaluated."""
        local = self.knobs.local
        return local is not None and local.updates is not None and self.version >= local.updates

    def _apply(self, at_once: bool = False) -> Actions:
        """Make an update if there is a quorum or `at_once` is set. With a clock bound, its replies are held.

        With local steps, a quorum first requests the missing members' changes and waits for a grace period.
        """
        roster = self.roster
        if not self.formed or not roster.pending:
            return ()
        present = roster.present
        if len(roster.pending) < present and not at_once:
            wanted = present if self.knobs.quorum is None else min(self.knobs.quorum, present)
            if roster.whole_pushes < wanted:
                return ()
            if self.knobs.local is not None:
                return self._call()
        pushes = roster.take_pending()
        for push in pushes:
            roster.count_decided(push)
        before = self.version
        self.version += 1
        self._called = False
        replies = [Reply(p.worker, p.incarnation, p.step, self.version, before - p.version) for p in pushes]
        factor = self.knobs.learning_rate(max(reply.delay for reply in replies))
        update = Apply(self.version, pushes, factor, roster.lowest)
        if self.knobs.clock_bound is None:
            return (update, *replies)
        roster.hold(replies)
        return (update,)

    def _release(self) -> Actions:
        """Release the held replies of workers that are not too far ahead of the slowest member."""
        if self.knobs.clock_bound is None or not self.roster.holds_replies:
            return ()
        ready = self.roster.release(self.roster.slowest_clock + self.knobs.clock_bound)
        # A worker that waited gets the newest parameters, not those of the update that holds its gradient.
        newest = self.version
        return tuple(reply if reply.version == newest else replace(reply, version=newest) for reply in ready)

    def _reject(self, event: Joined | Pushed, reason: str, delay: int) -> Reject:
        return Reject(event.worker, event.incarnation, event.step, reason, self.version, delay, self.roster.lowest)
