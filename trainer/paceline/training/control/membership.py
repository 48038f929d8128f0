"""Keep the record of each worker: whether it is connected, how far its script is, and whether it is lost.

A worker's status starts as AWAITED, and becomes CONNECTED with its first connection. When its last connection or its
report connection closes, it is DISCONNECTED, and a grace period starts. It is not lost yet, because a network fault
looks the same as a crash. If it does not reconnect in time, `overdue` declares it LOST. To shorten that wait, each
process holds a port open until it exits, which this module probes. A worker whose script ends normally says so, and has
then LEFT.

Each process that serves a rank has an incarnation, and a replacement has a higher one. A process with an outdated
incarnation is refused, so a worker that was only frozen cannot come back beside its replacement. A lost worker is
*dropped* if the others continue without it.

The threads of the connections record events, and wait on the condition `changed`, for example for worker 0's model.
Only the server's main thread declares workers lost and drops them. This module keeps the facts; `worker_loss.py`
decides what follows from them.
"""

import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Container, Iterable
from dataclasses import dataclass

from paceline.base.transport import process_port
from paceline.base.transport.channel import Channel
from paceline.training.control.member import LinkState, Member, ScriptActivity, SnapshotAge
from paceline.training.control.shares import Share
from paceline.training.model.signature import Signature
from paceline_core.errors import ModelMismatch, PacelineError, PeerLost, PlaceTaken
from paceline_core.lifecycle import limits
from paceline_core.lifecycle.timeouts import Timeouts

PRESENCE_SECONDS = 1.0  # The interval between checks that a waiting peer is still connected.
SHORT_GRACE_SECONDS = 0.3  # The grace period for a disconnected worker once the rest of its broken ring has regrouped.
PROBE_SECONDS = 0.5  # The interval between liveness probes. Each takes a slot in the backlog of the process's port.
SILENT_END = "if it was not killed or disconnected, its script called os._exit() or os.exec*(): return normally instead"
log = logging.getLogger("paceline")


@dataclass(eq=False, repr=False)
class Membership:
    """The records of all workers of one training.

    Connection threads record what their workers do, and the server's main thread declares workers lost and drops them.
    `changed` is the lock for both, and is notified of each change that a connection thread may be waiting for.
    """

    world_size: int
    timeout: float
    replaced: bool = False
    grace: float = Timeouts.worker_grace
    in_ring: bool = False  # In a ring, a replacement counts as present only once the ring is rebuilt with it.

    def __post_init__(self) -> None:
        self.members = {worker: Member() for worker in range(self.world_size)}
        # An index of `members`. Every waiting worker reads it on every change, so that must not scan all records.
        self._by_status = {status: set[int]() for status in LinkState} | {LinkState.AWAITED: set(self.members)}
        self.left_out = set[int]()  # An index of `Member.is_left_out`.
        self._training = 0  # The number of workers whose activity is TRAINING.
        self.dropped = set[int]()  # Workers that the others continue without, until a replacement joins them.
        self.signatures: dict[int, Signature] = {}  # Worker 0's, by optimizer group.
        self.failure: Exception | None = None
        self.changed = threading.Condition()
        self._news = threading.Event()

    @property
    def left(self) -> set[int]:
        """Return the workers that have finished."""
        return self._with_status(LinkState.LEFT)

    @property
    def lost(self) -> set[int]:
        """Return the workers that are declared lost and have not been replaced."""
        return self._with_status(LinkState.LOST)

    @property
    def started(self) -> set[int]:
        """Return the workers that may have done some work."""
        return {worker for worker, member in self.members.items() if member.has_started}

    @property
    def replacements(self) -> set[int]:
        """Return the workers whose process has replaced one that had started."""
        return {worker for worker, member in self.members.items() if member.is_replacement}

    def is_training(self, worker: int) -> bool:
        """Return True if the worker has joined, and has neither finished nor been lost."""
        return self.members[worker].activity is ScriptActivity.TRAINING

    def all_train(self) -> bool:
        """Return True if every worker is training."""
        return self._training == self.world_size

    def total_steps(self) -> int | None:
        """Return the sum of the step counts that the workers have declared, or None if any has not declared one."""
        totals = [member.total_steps or 0 for member in self.members.values()]
        return sum(totals) if all(totals) else None

    def _set_activity(self, member: Member, activity: ScriptActivity) -> None:
        self._training += (activity is ScriptActivity.TRAINING) - (member.activity is ScriptActivity.TRAINING)
        member.activity = activity

    def _with_status(self, *statuses: LinkState) -> set[int]:
        with self.changed:
            return set[int]().union(*(self._by_status[status] for status in statuses))

    def _longer_than(self, status: LinkState, seconds: float) -> list[int]:
        """Return the workers that have been disconnected or lost for at least `seconds`, the earliest first."""
        limit = time.monotonic() - seconds
        timeline = sorted((self.members[worker].since, worker) for worker in self._by_status[status])
        return [worker for since, worker in timeline if since <= limit]

    def _set_status(self, worker: int, status: LinkState, since: float = 0.0) -> None:
        member = self.members[worker]
        self._by_status[member.status].remove(worker)
        self._by_status[status].add(worker)
        member.status = status
        member.since = since

    def wait_for(self, condition: Callable[[], bool], seconds: float, peer: Channel) -> bool:
        """Wait for a condition; return False after `seconds`. Raises PeerLost if the waiting `peer` disconnects."""
        limit = time.monotonic() + seconds
        with self.changed:
            while not self.changed.wait_for(condition, min(PRESENCE_SECONDS, limit - time.monotonic())):
                if time.monotonic() >= limit:
                    return False
                if peer.is_broken():
                    raise PeerLost(f"{peer.peer} is gone")
            return True

    def wait_or_fail(self, condition: Callable[[], bool], seconds: float, peer: Channel) -> bool:
        """Wait as `wait_for` does, but raise the training's failure as soon as there is one."""
        with self.changed:
            is_met = self.wait_for(lambda: self.failure is not None or condition(), seconds, peer)
            if self.failure is not None:
                raise self.failure
            return is_met

    def agree(self, worker: int, signature: Signature, peer: Channel, group: int = 0) -> Signature:
        """Wait for worker 0's model signature and check this worker's against it. Raises ModelMismatch, PeerLost."""
        if self.in_ring and not signature.parameters:  # The script divides its model between the workers itself.
            return signature
        with self.changed:
            if worker == 0:
                self.signatures.setdefault(group, signature)
                self.changed.notify_all()
            if not self.wait_or_fail(lambda: group in self.signatures, self.timeout, peer):
                which = f" a {_ordinal(group + 1)} time" if group else ""
                never = "set up its model" if self.in_ring else "called paceline.distribute()"
                waited = f"waited {limits.words(self.timeout)} for worker-0"
                raise PeerLost(f"{waited}, which never {never}{which}")
            agreed = self.signatures[group]
            difference = agreed.difference(signature)
        if difference:
            raise ModelMismatch(f"worker-{worker} trains a different model from worker-0: {difference}")
        return agreed

    def connected(self, worker: int, incarnation: int) -> None:
        """Record a new connection. A new incarnation counts as present even if the previous one had left."""
        with self.changed:
            member = self.members[worker]
            is_replacement = incarnation > member.incarnation
            if is_replacement:
                member.incarnation = incarnation
                member.port = None
                member.has_exited = False
            if is_replacement and member.has_connected and member.has_started:
                member.is_replacement = True
            member.connections += 1
            member.has_connected = True
            member.has_vanished = False
            if not self.in_ring:
                self.dropped.discard(worker)
                member.has_started = True
            has_left = member.status is LinkState.LEFT and not is_replacement
            lacks_reports = member.status is LinkState.DISCONNECTED and member.reports == (incarnation, 0)
            if not has_left and not lacks_reports:
                self._set_status(worker, LinkState.CONNECTED)
            self.changed.notify_all()

    def disconnected(self, worker: int, has_vanished: bool = False) -> None:
        """Record a closed connection. The worker's last one starts its grace period."""
        with self.changed:
            member = self.members[worker]
            member.connections -= 1
            member.has_vanished |= has_vanished
            if member.connections == 0:
                self._start_grace(worker, time.monotonic())

    def reports_opened(self, worker: int, incarnation: int) -> None:
        """Record a new report connection of a connected worker."""
        with self.changed:
            member = self.members[worker]
            known, count = member.reports
            member.reports = incarnation, (count if known == incarnation else 0) + 1
            if member.status is LinkState.DISCONNECTED:
                self._set_status(worker, LinkState.CONNECTED)

    def reports_closed(self, worker: int, incarnation: int, has_vanished: bool) -> None:
        """Record a closed report connection. The last one starts the grace period, or skips it if the machine vanished.

        The worker's other connections may appear open for many minutes if they had data in flight.
        """
        with self.changed:
            member = self.members[worker]
            known, count = member.reports
            if known == incarnation:
                member.reports = known, count - 1
                if count == 1:
                    self._start_grace(worker, -math.inf if has_vanished else time.monotonic())

    def adopt_model(self, signature: Signature) -> None:
        """Record a signature as worker 0's model, unless one is already recorded."""
        with self.changed:
            self.signatures.setdefault(0, signature)
            self.changed.notify_all()

    def start_all(self) -> None:
        """Mark all workers as started, which means that they may have done work.

        Called when a ring's workers have met.
        """
        with self.changed:
            for member in self.members.values():
                member.has_started = True
            self.changed.notify_all()

    def joined(self, worker: int, total_steps: int | None) -> None:
        """Record that a worker trains the agreed model."""
        with self.changed:
            member = self.members[worker]
            member.total_steps = total_steps or member.total_steps
            self._set_activity(member, ScriptActivity.TRAINING)

    def correct_total(self, worker: int, total_steps: int) -> None:
        """Replace the number of steps that a worker declared when it joined."""
        with self.changed:
            self.members[worker].total_steps = total_steps

    def pushed(self, worker: int) -> None:
        """Record that a worker has sent gradients. This is on every update's path, and needs no lock."""
        self.members[worker].has_pushed = True

    def snapshot_stored(self, worker: int, step: int | None) -> None:
        """Record that a worker's snapshot after `step` updates is stored. None means that it was discarded."""
        with self.changed:
            self.members[worker].snapshot = None if step is None else SnapshotAge(step, time.monotonic())
            self.members[worker].is_left_out = False
            self.left_out.discard(worker)

    def declare_irreplaceable(self, worker: int, reason: str) -> None:
        """Record that the loss of this worker must restart the whole training, and log the first worker's reason."""
        with self.changed:
            is_first = not any(member.is_irreplaceable for member in self.members.values())
            self.members[worker].is_irreplaceable = True
        if is_first and reason:
            log.warning("losing worker-%d would restart all workers, because %.300s", worker, reason)

    def refuse(self, worker: int, incarnation: int, error: PacelineError) -> None:
        """Have `check_not_refused` raise `error` for this process. It is called within updates, and needs no lock."""
        self.members[worker].refusal = incarnation, error

    def check_not_refused(self, worker: int, incarnation: int) -> None:
        """Raise the stored error if this process has been refused."""
        refusal = self.members[worker].refusal
        if refusal is not None and refusal[0] == incarnation:
            raise refusal[1]

    def record_share(self, worker: int, steps: int, was_replaced: bool) -> dict[int, Share] | None:
        """Record the step count of a worker whose script has ended.

        Return all workers' counts once every worker has ended or is lost, and None until then.
        """
        with self.changed:
            self.members[worker].share = Share(steps, self.members[worker].total_steps, was_replaced)
            if not all(member.share or member.activity is ScriptActivity.LOST for member in self.members.values()):
                return None
            return {rank: member.share for rank, member in self.members.items() if member.share}

    def script_ended(self, worker: int, is_done: bool) -> None:
        """Record that a worker's script has ended, so that its exit is expected."""
        with self.changed:
            member = self.members[worker]
            member.port = None
            member.is_done = is_done
            self._set_activity(member, ScriptActivity.FINISHED)

    def announce_lost(self, worker: int, incarnation: int) -> None:
        """Show a worker as lost in /status, which is how its supervisor learns that it needs a replacement."""
        with self.changed:
            member = self.members[worker]
            member.lost = incarnation, time.monotonic()
            self._set_activity(member, ScriptActivity.LOST)

    def leave_out(self, worker: int) -> None:
        """Record that the others now train without a dropped worker, whose replacement need not replay later steps."""
        with self.changed:
            self.members[worker].is_left_out = True
            self.left_out.add(worker)

    def readmit(self, workers: Iterable[int]) -> None:
        """Record that these workers are in the ring again, so that none of them counts as dropped."""
        with self.changed:
            self.dropped.difference_update(workers)

    def finished_without(self, worker: int) -> None:
        """Record that the others finished the training without a lost worker, so it needs no replacement."""
        with self.changed:
            self.members[worker].is_dispensable = True

    def mark_overdue(self, worker: int) -> None:
        """Mark as overdue a worker that trained before this process started and has not reconnected in time."""
        with self.changed:
            if self.members[worker].status in (LinkState.AWAITED, LinkState.CONNECTED):
                self._set_status(worker, LinkState.DISCONNECTED, -math.inf)

    def _start_grace(self, worker: int, since: float) -> None:
        member = self.members[worker]
        if member.status in (LinkState.LEFT, LinkState.LOST):
            return
        if member.status is LinkState.DISCONNECTED:
            since = min(since, member.since)
        self._set_status(worker, LinkState.DISCONNECTED, since)
        if member.port:  # Without a port to probe, only the grace period can show that it is lost.
            self._news.set()

    def watch_process(self, worker: int, incarnation: int, host: str, port: int) -> None:
        """Record the port that a worker's process holds until it exits, if it is reachable from here."""
        if not process_port.is_open(host, port):
            return
        with self.changed:
            if self.members[worker].port == (host, port) or not self.is_newest(worker, incarnation):
                return
            self.members[worker].port = host, port
        if self.in_ring:
            arguments = worker, incarnation, host, port
            threading.Thread(target=self._await_end, args=arguments, name="process-end", daemon=True).start()

    def _await_end(self, worker: int, incarnation: int, host: str, port: int) -> None:
        """Wait for a ring worker's process to exit, and record that, so that the other workers can be told at once."""
        member = self.members[worker]
        while not process_port.has_ended(host, port):  # Only the connection ended, not the process.
            time.sleep(PRESENCE_SECONDS)
            if member.port != (host, port):
                return
        with self.changed:
            if member.port == (host, port) and self.is_newest(worker, incarnation):
                member.has_exited = True
                self._start_grace(worker, time.monotonic())
                self._news.set()

    def exited(self) -> set[int]:
        """Return the workers whose process exited without leaving, and that are not declared lost yet."""
        with self.changed:
            return {worker for worker, member in self.members.items() if member.has_exited} - self.absent()

    def rest(self, seconds: float) -> None:
        """Sleep until the next membership check: for `seconds`, or until a worker may have exited."""
        self._news.wait(seconds)
        self._news.clear()

    def poll_soon(self) -> None:
        """Trigger the next membership check now, because a worker is waiting for its result."""
        self._news.set()

    def incarnation(self, worker: int) -> int:
        """Return a worker's newest incarnation, or 0 if it has never connected."""
        return self.members[worker].incarnation

    def is_newest(self, worker: int, incarnation: int) -> bool:
        """Return True unless this process has been replaced."""
        with self.changed:
            return incarnation >= self.incarnation(worker)

    def check_newest(self, worker: int, incarnation: int) -> None:
        """Raise PlaceTaken if this process has been replaced."""
        if not self.is_newest(worker, incarnation):
            raise superseded(worker)

    def retire(self, worker: int, incarnation: int) -> bool:
        """Retire an incarnation, so that it is refused if it is still alive. Returns False if already replaced."""
        with self.changed:
            newest = self.is_newest(worker, incarnation)
            if newest:
                self.members[worker].incarnation = incarnation + 1
            return newest

    def leave(self, worker: int, incarnation: int) -> None:
        """Mark a worker as finished, unless this process has been replaced."""
        with self.changed:
            if self.is_newest(worker, incarnation):
                self._set_status(worker, LinkState.LEFT)
                self.changed.notify_all()

    def away(self) -> dict[int, str]:
        """Return the workers that will not come back, each with the reason."""
        with self.changed:
            lost = self.dropped_from_ring() if self.replaced else self.lost
            return dict.fromkeys(lost, "was lost") | dict.fromkeys(self.left, "has left")

    def absent(self) -> set[int]:
        """Return the workers that have left or are currently lost, which nobody needs to wait for now."""
        return self._with_status(LinkState.LEFT, LinkState.LOST)

    def dispensable(self) -> set[int]:
        """Return the absent workers without which a checkpoint may be completed."""
        return self.left | {worker for worker in self.lost if not self.members[worker].is_irreplaceable}

    def drop_lost(self, minimum: int, seconds: float, ready: Collection[int] = ()) -> list[tuple[int, int]]:
        """Drop workers that have been lost for `seconds`, while `minimum` remain. Returns (worker, incarnation) tuples.

        `ready` holds the workers that are ready to continue, including replacements for workers dropped earlier.
        """
        with self.changed:
            dropped = list[tuple[int, int]]()
            for worker in self._longer_than(LinkState.LOST, seconds):
                if worker not in self.dropped and self.world_size - len(self.dropped.difference(ready)) > minimum:
                    self.dropped.add(worker)
                    dropped.append((worker, self.incarnation(worker)))
            return dropped

    def dropped_from_ring(self) -> set[int]:
        """Return the workers that a ring continues without. Empty with parameter servers."""
        return self.dropped if self.in_ring else set()

    def restore_dropped(self, worker: int, incarnation: int, version: int) -> None:
        """Record a worker that was dropped before this process started. Admit only `incarnation` or later."""
        with self.changed:
            member = self.members[worker]
            self.dropped.add(worker)
            member.incarnation = max(incarnation, member.incarnation)
            if not member.connections and member.status in (LinkState.AWAITED, LinkState.DISCONNECTED):
                self._set_status(worker, LinkState.LOST, time.monotonic())
            if member.activity is ScriptActivity.WAITING:
                self.announce_lost(worker, incarnation - 1)
            self.snapshot_stored(worker, version)  # Its replacement resumes from another worker's snapshot.
            self.leave_out(worker)

    def not_waited_for(self) -> set[int]:
        """Return the workers that have left or are dropped. Any other lost worker is replaced or ends the training."""
        with self.changed:
            return self.left | self.dropped

    def awaits_replacement(self) -> bool:
        """Return True if a worker is disconnected and may still reconnect or be replaced."""
        with self.changed:
            return bool(self._with_status(LinkState.DISCONNECTED, LinkState.LOST) - self.dropped)

    def presence(self, seconds: float) -> tuple[set[int], set[int]]:
        """Return the workers that may make further steps, and those that are lost or disconnected for `seconds`."""
        with self.changed:
            limit = time.monotonic() - seconds
            absent = self.lost | {w for w in self._by_status[LinkState.DISCONNECTED] if self.members[w].since < limit}
            return self.members.keys() - self.left - absent, absent

    def is_cut_off(self) -> bool:
        """Return True if all workers are gone without closing their connections, so this process lost its network."""
        with self.changed:
            present, absent = self.presence(0.0)
            return not present and all(self.members[w].connections or self.members[w].has_vanished for w in absent)

    def overdue(
        self,
        soon: Collection[int] = (),
        at_once: Container[int] = (),
        is_training: Callable[[int, float], bool] = lambda *_: False,
    ) -> list[int]:
        """Declare the workers whose grace period has expired lost, and return them. Each is returned once.

        `soon` holds workers with a short grace period: they would have regrouped with the others if they were only cut
        off. `at_once` holds workers that are lost as soon as their process is seen to have exited.
        `is_training(worker, since)` returns True if the others' progress shows that a worker is still training.
        """
        alive = self._probe_processes()
        expired = []
        with self.changed:
            for worker in self._longer_than(LinkState.DISCONNECTED, 0.0):
                member = self.members[worker]
                grace = self.grace
                if worker in at_once and (member.has_exited or (alive.get(worker) is False and not member.connections)):
                    grace = 0.0
                elif worker in soon and not alive.get(worker):  # A live process may just be slow to reconnect.
                    grace = SHORT_GRACE_SECONDS
                if member.since <= time.monotonic() - grace and not is_training(worker, member.since):
                    member.port = None
                    member.has_exited = False
                    self._set_status(worker, LinkState.LOST, time.monotonic())
                    expired.append(worker)
            self.changed.notify_all()
        return expired

    def _probe_processes(self) -> dict[int, bool]:
        """Probe the ports of disconnected workers, and return whether each process is alive, where that is known."""
        now = time.monotonic()
        alive = dict[int, bool]()
        for worker in self._with_status(LinkState.DISCONNECTED):
            member = self.members[worker]
            if (port := member.port) is None:
                continue
            if now < member.seen_alive + PROBE_SECONDS:
                alive[worker] = True
            elif (is_open := process_port.is_open(*port)) is not None:
                alive[worker] = is_open
                member.seen_alive = now if is_open else -math.inf
        return alive

    def not_replaced(self) -> list[int]:
        """Return the lost workers whose replacement has not arrived within the startup timeout."""
        with self.changed:
            limit = time.monotonic() - self.timeout
            return sorted(worker for worker in self.lost - self.dropped if self.members[worker].since < limit)

    def fail(self, error: Exception) -> None:
        """Mark the training as failed and wake every waiter."""
        with self.changed:
            self.failure = self.failure or error
            self.changed.notify_all()

    def connected_workers(self) -> int:
        """Return the number of workers with an open connection."""
        with self.changed:
            return sum(member.connections > 0 for member in self.members.values())

    def finished(self) -> bool:
        """Return True if no worker is left to serve or to wait for. Raises PeerLost if all were lost."""
        with self.changed:
            lost = set(self._longer_than(LinkState.LOST, self.timeout if self.replaced else 0)) - self.dropped
            if len(lost) == self.world_size:
                raise PeerLost(f"every worker was lost; {SILENT_END}")
            return len(lost | self.left) == self.world_size

    def never_connected(self) -> set[int]:
        """Return the workers that have never connected."""
        with self.changed:
            return {worker for worker, member in self.members.items() if not member.has_connected}


def _ordinal(number: int) -> str:
    return {2: "second", 3: "third"}.get(number, f"{number}th")


def worker_names(workers: Iterable[int]) -> str:
    """Return the workers' names in rank order, for a message."""
    return ", ".join(f"worker-{worker}" for worker in sorted(workers))


def superseded(worker: int) -> PlaceTaken:
    """Return the error for a process that has been replaced."""
    return PlaceTaken(f"this process of worker-{worker} has been replaced by a newer one")
