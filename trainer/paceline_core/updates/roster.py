"""The state machine's record of its members, with indexes so that no event has to visit all of them."""

from collections.abc import Iterable
from typing import NamedTuple

from paceline_core.updates.events import Pushed, Reply
from paceline_core.updates.ranking import Ranking


class RosterMember(NamedTuple):
    """A worker that takes part in updates."""

    incarnation: int
    clock: int = 0  # Number of decided pushes. A late joiner starts at the slowest member's clock.
    step: int = 0  # The last decided step.
    before: int = 0  # The last decided step of the process that this one replaces.

    @property
    def last_step(self) -> int:
        """Return the last decided step of this process, or else of the process that it replaces."""
        return self.step or self.before


class Roster:
    """The members, with their pending pushes, held replies and collective calls.

    The public mappings are for reading. Each method takes amortized O(log n) for every worker that it affects.

    If `prefers_furthest` is True, the member furthest ahead is the `lowest`: one that missed rounds is at an earlier
    point of the script.
    """

    def __init__(self, prefers_furthest: bool) -> None:
        self.members: dict[int, RosterMember] = {}
        self.pending: dict[int, Pushed] = {}  # Complete but not yet applied.
        self.calls: dict[int, int] = {}  # Call number of each member that waits in a collective.
        self.whole_pushes = 0  # Pending pushes that are not partial.
        self._prefers_furthest = prefers_furthest
        self._by_authority = Ranking()
        self._stepping = Ranking()  # The clocks of the members that are not in a collective.
        self._gathering = Ranking()  # The clocks of the others.
        self._by_call = Ranking()
        self._pending_in_call = set[int]()
        # Applied, but the worker is too far ahead to continue. Each reply has a sequence number.
        self._held: dict[int, list[tuple[int, Reply]]] = {}
        self._held_clocks = Ranking()
        self._sequence = 0

    @property
    def lowest(self) -> int:
        """Return the member whose buffers are authoritative."""
        return self._by_authority.first()[1]

    @property
    def slowest_clock(self) -> int:
        """Return the clock of the slowest member that is about to make a step."""
        return self._stepping.first()[0]

    @property
    def replacement_clock(self) -> int:
        """Return a joining worker's clock: the slowest member's, preferring members that are not in a collective."""
        return (self._stepping or self._gathering).first()[0]

    @property
    def present(self) -> int:
        """Return the number of members that have pushed or are about to make a step."""
        return len(self._stepping) + len(self._pending_in_call)

    @property
    def holds_replies(self) -> bool:
        """Return True if a member is waiting for slower ones."""
        return bool(self._held)

    def put(self, worker: int, member: RosterMember) -> None:
        """Add a member or change its record."""
        self.members[worker] = member
        self._by_authority.set(worker, -member.last_step if self._prefers_furthest else 0)
        (self._gathering if worker in self.calls else self._stepping).set(worker, member.clock)
        if worker in self._held:
            self._held_clocks.set(worker, member.clock)

    def remove(self, worker: int) -> list[Reply]:
        """Remove a worker and everything that is recorded about it. Returns its held replies."""
        self.members.pop(worker, None)
        self.calls.pop(worker, None)
        if (push := self.pending.pop(worker, None)) is not None:
            self.whole_pushes -= not push.partial
        self._pending_in_call.discard(worker)
        for index in (self._by_authority, self._stepping, self._gathering, self._by_call, self._held_clocks):
            index.discard(worker)
        return [reply for _, reply in self._held.pop(worker, ())]

    def count_decided(self, push: Pushed) -> None:
        """Advance a member's clock and step past its push."""
        member = self.members[push.worker]
        self.put(push.worker, RosterMember(member.incarnation, member.clock + 1, push.step))

    def add_pending(self, push: Pushed) -> None:
        """Keep the push of a member that has none pending."""
        self.pending[push.worker] = push
        self.whole_pushes += not push.partial
        if push.worker in self.calls:
            self._pending_in_call.add(push.worker)

    def take_pending(self) -> tuple[Pushed, ...]:
        """Remove and return all pending pushes, in worker order."""
        pushes = tuple(self.pending[worker] for worker in sorted(self.pending))
        self.pending.clear()
        self._pending_in_call.clear()
        self.whole_pushes = 0
        return pushes

    def enter_call(self, worker: int, call: int) -> None:
        """Record that a member waits in a collective."""
        self.calls[worker] = call
        self._by_call.set(worker, call)
        self._stepping.discard(worker)
        self._gathering.set(worker, self.members[worker].clock)
        if worker in self.pending:
            self._pending_in_call.add(worker)

    def leave_call(self, worker: int, clock: int) -> None:
        """Record that a member makes steps again, from `clock`."""
        del self.calls[worker]
        self._by_call.discard(worker)
        self._gathering.discard(worker)
        self._pending_in_call.discard(worker)
        self.put(worker, self.members[worker]._replace(clock=clock))

    def end_calls(self, call: int) -> None:
        """End the calls up to this one, and align their members' clocks, however many steps each has made."""
        met = self._by_call.pop_up_to(call)
        clock = max((self.members[worker].clock for worker in met), default=0)
        for worker in met:
            self.leave_call(worker, clock)

    def hold(self, replies: Iterable[Reply]) -> None:
        """Keep replies until `release` returns them."""
        for reply in replies:
            self._sequence += 1
            self._held.setdefault(reply.worker, []).append((self._sequence, reply))
            self._held_clocks.set(reply.worker, self.members[reply.worker].clock)

    def release(self, clock: int) -> list[Reply]:
        """Remove and return the replies of the members whose clock is at most `clock`, oldest first."""
        ready = [held for worker in self._held_clocks.pop_up_to(clock) for held in self._held.pop(worker)]
        return [reply for _, reply in sorted(ready)]
