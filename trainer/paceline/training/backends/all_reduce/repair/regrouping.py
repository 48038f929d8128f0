"""The ring's rendezvous: once before the training starts, and again when a lost worker is replaced.

Each worker reports its progress, and gets everyone's once all have arrived, except for lost workers that the others
continue without. A worker that finds the resulting group broken requests the next one. No process group is kept here.

Each group has a generation number. When a group breaks, its keys in the coordinator's store are retired, so that a
worker that is still connecting to it fails at once and arrives for the next generation.

This code runs in the coordinator. The thread of each worker's store connection blocks in `Regrouping.regroup` until the
rendezvous is complete. The main thread calls `poll`, because dropping a lost worker can complete it too. Both use the
membership's lock, so that a worker cannot be dropped and admitted at the same time.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from paceline.base.transport.messages import Message, parse
from paceline.training.control import divergence
from paceline.training.control.key_value_store import Requester
from paceline.training.control.membership import Membership, superseded, worker_names
from paceline.training.control.store_requests import NewRing, Regroup
from paceline_core.errors import PeerLost
from paceline_core.lifecycle import limits

Joined = Callable[[int], None]


class DataProgress(Message, frozen=True):
    """The fields of a worker's `Shares`, its progress in the data, that the coordinator reads."""

    divides: bool = False  # Its data can be redistributed.


class ArrivalProgress(Message, frozen=True):
    """The fields of a worker's `Position`, its progress in the training, that the coordinator reads."""

    updates: list[int]
    shares: DataProgress | None = None
    between_steps: bool = False


class Arrival(NamedTuple):
    """A worker that has arrived to form the next group."""

    incarnation: int
    before: int  # The generation of its previous group, or -1.
    position: dict[str, Any] | None = None  # As it was sent, for the other workers.
    progress: ArrivalProgress | None = None
    requester: Requester | None = None  # Its newest request and connection.

    @property
    def is_new(self) -> bool:
        """Return True if the worker has no training state yet.

        Either it was never in a group, or its group broke before it received the state.
        """
        return self.progress is None

    @property
    def divides(self) -> bool:
        """Return True if the worker's data can be resharded."""
        return bool(self.progress and self.progress.shares and self.progress.shares.divides)


@dataclass
class Rendezvous:
    """The rendezvous of the workers that form one group."""

    generation: int
    arrivals: dict[int, Arrival] = field(default_factory=dict)
    is_complete: bool = False
    without: dict[int, int] = field(default_factory=dict)  # Lost workers, each with the first incarnation to admit.


class StartBarrier:
    """The barrier at which all workers wait before any of them starts.

    A worker that exits while waiting is treated as if it had never arrived, and is replaced.
    """

    def __init__(self, membership: Membership, timeout: float) -> None:
        self._membership = membership
        self._timeout = timeout
        self._arrived: dict[int, Requester] = {}
        self._is_over = False

    def meet(self, requester: Requester) -> None:
        """Wait until every worker has arrived. Raises PeerLost, naming those that did not."""
        membership = self._membership
        with membership.changed:
            self._arrived[requester.worker] = requester
            if len(self._arrived) == membership.world_size:
                self._arrived = {
                    worker: waiter for worker, waiter in self._arrived.items() if not waiter.channel.is_broken()
                }
            if len(self._arrived) == membership.world_size:
                self.end()
            try:
                over = membership.wait_or_fail(lambda: self._is_over, self._timeout, requester.channel)
            except PeerLost:
                if self._arrived.get(requester.worker) is requester:  # Unless it has retried over another connection.
                    del self._arrived[requester.worker]
                raise
            if not over:
                missing = worker_names(membership.members.keys() - self._arrived.keys())
                waited = f"waited {limits.words(self._timeout)} for {missing or 'another worker'}"
                raise PeerLost(f"{waited} to join")

    def end(self) -> None:
        """Open the barrier, because all workers have arrived, here or at a previous coordinator."""
        with self._membership.changed:
            self._is_over = True
            self._membership.start_all()


class Regrouping:
    """The newest group's generation and the workers that have arrived for it. A training starts with generation 0.

    `retire` is called with the old generation when a new one is needed. Each store connection's thread waits in
    `regroup`, and the main thread calls `poll`. Whichever completes the rendezvous calls its `joined` with each
    replacement worker. All state is under the membership's lock.
    """

    def __init__(self, membership: Membership, timeout: float, retire: Callable[[int], None] = lambda _: None) -> None:
        self._membership = membership
        self._timeout = timeout
        self._retire = retire
        self._meeting = Rendezvous(0, is_complete=True)
        self._ring = set(range(membership.world_size))  # The members of the newest complete group.
        self._first: dict[int, int] = {}  # The first incarnation of each worker that arrived.
        # The update count when the newest group formed, which selects a joining worker's snapshot. If all
        # workers were between two steps, it includes the next step, because the joining worker then needs no replay.
        self.updates = 0

    def restore(self, generation: int) -> None:
        """Restore a generation that a worker reports to a replacement coordinator. All workers had already met."""
        self._meeting = Rendezvous(max(generation, self._meeting.generation), is_complete=True)
        self._ring = set(range(self._membership.world_size)) - self._membership.dropped
        self._first = dict.fromkeys(range(self._membership.world_size), 0)

    def is_replacement(self, requester: Requester) -> bool:
        """Return True if this process is a replacement. Each worker asks this after the first rendezvous."""
        with self._membership.changed:
            return requester.incarnation > self._first.setdefault(requester.worker, requester.incarnation)

    def broken_by(self, replacement: Requester) -> int | None:
        """Return the generation of the newest group if an earlier process of this worker is in it, or else None."""
        with self._membership.changed:
            known = self._meeting.arrivals.get(replacement.worker) if self._meeting.is_complete else None
            is_member = known is not None and known.incarnation >= replacement.incarnation
            return self.generation if self.is_in_ring(replacement.worker) and not is_member else None

    def regroup(self, requester: Requester, request: Regroup, joined: Joined = lambda _: None) -> NewRing | None:
        """Wait for the others to form a group, for a worker whose group is broken or that has none. Raises PeerLost."""
        before = request.before
        progress = None if request.position is None else parse(request.position, ArrivalProgress)
        with self._membership.changed:
            meeting = self._meeting
            self._check_newest(requester, is_new=progress is None)
            known = meeting.arrivals.get(requester.worker, Arrival(-1, 0))
            if known[:2] == (requester.incarnation, before):
                meeting.arrivals[requester.worker] = known._replace(requester=requester)
            else:
                if meeting.is_complete:
                    self._retire(meeting.generation)
                    meeting = Rendezvous(meeting.generation + 1)
                    self._meeting = meeting
                meeting.arrivals[requester.worker] = Arrival(
                    requester.incarnation, before, request.position, progress, requester
                )
            self.poll(joined)
            self._membership.poll_soon()
            try:
                self._wait_until_complete(meeting, requester)
            except PeerLost:
                if (
                    not meeting.is_complete
                    and meeting.arrivals.get(requester.worker, Arrival(-1, 0)).requester is requester
                ):
                    del meeting.arrivals[requester.worker]  # It is gone and has not retried over another connection.
                raise
            if not meeting.is_complete:
                return None  # The others are training or evaluating, and will admit it later. It asks again.
            self._check_newest(requester, is_new=progress is None)
            positions = {worker: member.position for worker, member in meeting.arrivals.items()}
            source = self.snapshot_source(requester.worker)
            other = None if source == requester.worker else source
            return NewRing(meeting.generation, positions, meeting.without, other)

    def waits_for(self) -> set[int]:
        """Return the workers missing from the rendezvous. The set is empty if the others' data cannot be resharded."""
        with self._membership.changed:
            arrived = self._meeting.arrivals
            if self._meeting.is_complete or not all(member.divides for member in arrived.values() if not member.is_new):
                return set()
            return set(range(self._membership.world_size)) - arrived.keys() - self._membership.dropped

    def is_dispensable(self, worker: int) -> bool:
        """Return True if the others can finish without this lost worker.

        They need the lowest rank, which writes the weights.
        """
        with self._membership.changed:
            return worker in self._membership.dropped and worker != min(self._ring)

    @property
    def generation(self) -> int:
        """Return the generation of the newest complete group."""
        with self._membership.changed:
            return self._meeting.generation - (not self._meeting.is_complete)

    def is_in_ring(self, worker: int) -> bool:
        """Return True if the worker is in the newest complete group and has not been dropped."""
        with self._membership.changed:
            return worker in self._ring and worker not in self._membership.dropped

    def members(self) -> set[int]:
        """Return the workers of the newest rendezvous, or an empty set while it is incomplete."""
        with self._membership.changed:
            return {*self._meeting.arrivals} if self._meeting.is_complete else set()

    def lose(self, worker: int) -> None:
        """Remove the newest group's keys if it includes this lost worker, so workers still forming it start over."""
        with self._membership.changed:
            if worker in self.members():
                self._retire(self._meeting.generation)

    def lacks_only_lost(self) -> bool:
        """Return True if all workers that the rendezvous waits for have left or are lost.

        Only then is it known whether the data can be resharded.
        """
        with self._membership.changed:
            return self.waits_for() <= self._membership.absent()

    def waiting(self) -> set[int]:
        """Return the workers that are waiting in an incomplete rendezvous."""
        with self._membership.changed:
            arrived = {} if self._meeting.is_complete else self._meeting.arrivals
            return {
                w
                for w, member in arrived.items()
                if member.requester is None or not member.requester.channel.is_broken()
            }

    def poll(self, joined: Joined = lambda _: None) -> None:
        """Complete the rendezvous if possible, for example because a lost worker has been dropped."""
        with self._membership.changed:
            if not self._meeting.is_complete:
                self._complete_if_ready(self._meeting, joined)
                self._membership.changed.notify_all()

    def has_replacement(self) -> bool:
        """Return True if a replacement is waiting to join, so that the other workers should rebuild the ring."""
        with self._membership.changed:
            # If one has left, the others are about to finish too.
            if self._meeting.is_complete or self._membership.left:
                return False
            arrived = self._meeting.arrivals.values()
            return bool(arrived) and all(member.is_new for member in arrived)

    def snapshot_source(self, worker: int) -> int:
        """Return the rank whose snapshot a worker resumes from: its own, or that of a member that is up to date.

        Worker 0 is chosen only if there is no other, because its script may do extra work, such as inspecting a batch.
        """
        with self._membership.changed:
            arrived = self._meeting.arrivals
            others = [other for other, member in sorted(arrived.items()) if not member.is_new and member.divides]
            return others[-1] if others and worker in arrived and arrived[worker].is_new else worker

    def _check_newest(self, requester: Requester, is_new: bool) -> None:
        """Raise PlaceTaken if the requester has been replaced, or was dropped and therefore has outdated state."""
        was_dropped = requester.worker in self._membership.dropped and not is_new
        if was_dropped or not self._membership.is_newest(requester.worker, requester.incarnation):
            raise superseded(requester.worker)

    def _complete_if_ready(self, meeting: Rendezvous, joined: Joined) -> None:
        arrived = meeting.arrivals
        everyone = set(range(self._membership.world_size))
        if everyone <= arrived.keys() | self._membership.dropped:
            for worker in arrived.keys() - self.waiting():
                del arrived[worker]  # It disconnected while waiting, and must arrive again.
        here = [w for w, member in arrived.items() if self._membership.is_newest(w, member.incarnation)]
        if here and everyone <= {*here, *self._membership.dropped}:
            meeting.is_complete = True
            self._ring = {*arrived}
            self._membership.readmit(arrived)
            meeting.without = {w: self._membership.incarnation(w) for w in self._membership.dropped}
            self.updates = max((_updates(member.progress) for member in arrived.values() if member.progress), default=0)
            for worker, member in arrived.items():
                if member.is_new:
                    joined(worker)

    def _wait_until_complete(self, meeting: Rendezvous, requester: Requester) -> None:
        membership = self._membership

        def over() -> bool:
            left = bool(membership.left - meeting.arrivals.keys()) and not self.is_dispensable(requester.worker)
            return meeting.is_complete or left

        membership.wait_or_fail(over, self._timeout, requester.channel)
        if meeting.is_complete or self.has_replacement():
            return
        missing = set(range(membership.world_size)) - meeting.arrivals.keys()
        if left := missing & membership.left:
            text = f"{worker_names(left)} left before the others: in a ring every worker must make the same steps"
            is_late = all(arrival.is_new for arrival in meeting.arrivals.values())
            raise PeerLost(text if is_late else divergence.explain(text, membership))
        raise PeerLost(
            f"cannot rebuild the ring: neither {worker_names(missing)} nor a replacement arrived within "
            f"{limits.words(self._timeout)}"
        )


def _updates(progress: ArrivalProgress) -> int:
    return sum(progress.updates) + (len(progress.updates) if progress.between_steps else 0)
