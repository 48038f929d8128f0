"""Track the model that the workers agree on, and which workers are connected, have left or are lost."""

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Container

from paceline.model.signature import Signature
from paceline.transport import process_port
from paceline.transport.channel import Channel
from paceline_core import limits
from paceline_core.errors import ModelMismatch, PacelineError, PeerLost, PlaceTaken
from paceline_core.timeouts import Timeouts

PRESENCE_SECONDS = 1.0  # The interval between checks that a waiting peer is still connected.
NOT_COME_SECONDS = 0.3  # The grace period for a disconnected worker once the rest of its broken ring has regrouped.
LIVES_SECONDS = 0.5  # The interval between liveness probes. Each takes a slot in the backlog of the process's port.
SILENT_END = "if it was neither killed nor cut off, its script ended by os._exit() or os.exec*(): let it return"


class Membership:
    """The membership state of one training. Thread-safe; `changed` is notified of each change."""

    def __init__(
        self,
        world_size: int,
        patience: float,
        replaced: bool = False,
        grace: float = Timeouts.worker_grace,
        in_ring: bool = False,
    ) -> None:
        self._in_ring = in_ring  # In a ring, a replacement counts as present only once the ring is rebuilt with it.
        self.world_size = world_size
        self.patience = patience
        self.replaced = replaced
        self.grace = grace
        self.signatures: dict[int, Signature] = {}  # Worker 0's, by optimizer group.
        self.failure: Exception | None = None
        self.here: set[int] = set()  # Workers that have ever connected.
        self.begun = set[int]()  # Those that may have done some work. In a ring, that starts once all have met.
        self.left: set[int] = set()
        self.lost: dict[int, float] = {}  # Lost workers, and when each was declared lost.
        self.without: set[int] = set()  # Lost workers that the others continue without.
        self.incarnations: dict[int, int] = {}  # The newest for each worker.
        self.changed = threading.Condition()
        self._open: Counter[int] = Counter()  # Open connections by worker.
        # By worker: its incarnation and its number of report connections.
        self._reports: dict[int, tuple[int, int]] = {}
        self._gone: dict[int, float] = {}  # When a worker's last connection, or last report connection, broke.
        self._ports: dict[int, tuple[str, int]] = {}  # Where each worker's process listens for as long as it is alive.
        self._lived = dict[int, float]()  # When each worker's process was last seen alive.
        self._ended = set[int]()  # Workers whose process has exited, although connections may still be open.
        self._vanished = set[int]()  # Workers whose machine stopped responding without closing a connection.
        self._news = threading.Event()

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

    def agree(self, worker: int, signature: Signature, peer: Channel, pair: int = 0) -> Signature:
        """Wait for worker 0's model signature and check this worker's against it. Raises ModelMismatch, PeerLost."""
        with self.changed:
            if worker == 0:
                self.signatures.setdefault(pair, signature)
                self.changed.notify_all()
            known = self.wait_for(lambda: pair in self.signatures or self.failure is not None, self.patience, peer)
            if self.failure is not None:
                raise self.failure
            if not known:
                which = f" a {_ordinal(pair + 1)} time" if pair else ""
                waited = f"waited {limits.words(self.patience)} for worker-0"
                raise PeerLost(f"{waited}, which never called paceline.distribute(){which}")
            agreed = self.signatures[pair]
            difference = agreed.difference(signature)
        if difference:
            raise ModelMismatch(f"worker-{worker} trains another model than worker-0: {difference}")
        return agreed

    def connected(self, worker: int, incarnation: int) -> None:
        """Record a new connection. A new incarnation counts as present even if the previous one had left."""
        with self.changed:
            if incarnation > self.incarnations.get(worker, 0):
                self.left.discard(worker)
                self._ports.pop(worker, None)
                self._ended.discard(worker)
            self.incarnations[worker] = max(incarnation, self.incarnations.get(worker, 0))
            self.lost.pop(worker, None)
            if not self._in_ring:
                self.without.discard(worker)
                self.begun.add(worker)
            self._open[worker] += 1
            self._vanished.discard(worker)
            self.here.add(worker)
            if self._reports.get(worker) != (incarnation, 0):
                self._gone.pop(worker, None)
            self.changed.notify_all()

    def disconnected(self, worker: int, has_vanished: bool = False) -> None:
        """Record a closed connection. The worker's last one starts its grace period."""
        with self.changed:
            self._open[worker] -= 1
            if has_vanished:
                self._vanished.add(worker)
            if self._open[worker] == 0:
                self._has_gone(worker, time.monotonic())

    def reports(self, worker: int, incarnation: int) -> None:
        """Record a new report connection of a connected worker."""
        with self.changed:
            known, count = self._reports.get(worker, (incarnation, 0))
            self._reports[worker] = incarnation, (count if known == incarnation else 0) + 1
            self._gone.pop(worker, None)

    def reports_no_more(self, worker: int, incarnation: int, has_vanished: bool) -> None:
        """Record a closed report connection. The last one starts the grace period, or skips it if the machine vanished.

        The worker's other connections may appear open for many minutes if they had data in flight.
        """
        with self.changed:
            known, count = self._reports[worker]
            if known == incarnation:
                self._reports[worker] = known, count - 1
                if count == 1:
                    self._has_gone(worker, -math.inf if has_vanished else time.monotonic())

    def listens(self, worker: int, incarnation: int, host: str, port: int) -> None:
        """Record the port that a worker's process holds until it exits, if it is reachable from here."""
        if process_port.is_open(host, port):
            with self.changed:
                known = self._ports.get(worker) == (host, port)
                newest = self.is_newest(worker, incarnation)
                if newest:
                    self._ports[worker] = host, port
            if self._in_ring and newest and not known:
                arguments = worker, incarnation, host, port
                threading.Thread(target=self._await_end, args=arguments, name="process-end", daemon=True).start()

    def ends(self, worker: int) -> None:
        """Stop watching a worker's process, because its script has finished and its exit is expected."""
        with self.changed:
            self._ports.pop(worker, None)

    def _await_end(self, worker: int, incarnation: int, host: str, port: int) -> None:
        """Wait for a ring worker's process to exit, so that the others hear at once. They may notice it 0.1 s later."""
        while not process_port.has_ended(host, port):  # Only the connection ended, not the process.
            time.sleep(PRESENCE_SECONDS)
            if self._ports.get(worker) != (host, port):
                return
        with self.changed:
            if self._ports.get(worker) == (host, port) and self.is_newest(worker, incarnation):
                self._ended.add(worker)
                self._has_gone(worker, time.monotonic())
                self._news.set()

    def ended(self) -> set[int]:
        """Return the workers whose process exited without leaving, and that are not declared lost yet."""
        with self.changed:
            return self._ended - self.left - self.lost.keys()

    def rest(self, seconds: float) -> None:
        """Sleep until the next membership check: for `seconds`, or until a worker may have exited."""
        self._news.wait(seconds)
        self._news.clear()

    def look_soon(self) -> None:
        """Trigger the next membership check now, because a worker is waiting for its result."""
        self._news.set()

    def expected(self, worker: int) -> None:
        """Mark as overdue a worker that trained before this process started and has not reconnected in time."""
        with self.changed:
            if worker not in self.lost:
                self._gone.setdefault(worker, -math.inf)

    def _has_gone(self, worker: int, since: float) -> None:
        if worker not in self.left and worker not in self.lost:
            self._gone[worker] = min(since, self._gone.get(worker, since))
            if worker in self._ports:  # Without a port to probe, only the grace period can show that it is lost.
                self._news.set()

    def is_newest(self, worker: int, incarnation: int) -> bool:
        """Return True unless this process has been replaced."""
        with self.changed:
            return incarnation >= self.incarnations.get(worker, 0)

    def demand_newest(self, worker: int, incarnation: int) -> None:
        """Raise PlaceTaken if this process has been replaced."""
        if not self.is_newest(worker, incarnation):
            raise PlaceTaken(f"another process has taken the place of worker-{worker}")

    def retire(self, worker: int, incarnation: int) -> bool:
        """Retire an incarnation, so that it is refused if it is still alive. Returns False if already replaced."""
        with self.changed:
            newest = self.is_newest(worker, incarnation)
            self.incarnations[worker] = max(self.incarnations.get(worker, 0), incarnation + 1)
            return newest

    def leave(self, worker: int, incarnation: int) -> None:
        """Mark a worker as finished, unless this process has been replaced."""
        with self.changed:
            if self.is_newest(worker, incarnation):
                self.left.add(worker)
                self.changed.notify_all()

    def away(self) -> dict[int, str]:
        """Return the workers that will not come back, each with the reason."""
        with self.changed:
            lost = dict.fromkeys(self.without if self.replaced and self._in_ring else (), "was lost")
            lost |= {} if self.replaced else dict.fromkeys(self.lost, "was lost")
            return lost | dict.fromkeys(self.left, "has left")

    def absent(self) -> set[int]:
        """Return the workers that have left or are currently lost, which nobody needs to wait for now."""
        with self.changed:
            return self.left | self.lost.keys()

    def go_on_without(self, minimum: int, seconds: float, here: Collection[int] = ()) -> list[tuple[int, int]]:
        """Drop workers that have been lost for `seconds`, while `minimum` remain. Returns (worker, incarnation) pairs.

        `here` holds the workers that are ready to continue, including replacements for workers dropped earlier.
        """
        with self.changed:
            limit = time.monotonic() - seconds
            dropped = list[tuple[int, int]]()
            for worker, since in self.lost.items():
                enough = self.world_size - len(self.without.difference(here)) > minimum
                if since <= limit and worker not in self.without and worker not in self.left and enough:
                    self.without.add(worker)
                    # The default of 0 is for a worker that was lost with the previous coordinator.
                    dropped.append((worker, self.incarnations.get(worker, 0)))
            return dropped

    def gone_without(self) -> set[int]:
        """Return the workers that a ring continues without. Empty with parameter servers."""
        return self.without if self._in_ring else set()

    def went_without(self, worker: int, incarnation: int) -> None:
        """Record a worker that was dropped before this process started. Admit only `incarnation` or later."""
        with self.changed:
            self.without.add(worker)
            self.incarnations[worker] = max(incarnation, self.incarnations.get(worker, 0))
            if not self._open[worker]:
                self.lost.setdefault(worker, time.monotonic())

    def not_waited_for(self) -> set[int]:
        """Return the workers that have left, and those that the others continue without.

        Any other lost worker is either replaced or ends the training.
        """
        with self.changed:
            return self.left | self.without

    def awaits_another(self) -> bool:
        """Return True if a worker is disconnected and may still reconnect or be replaced."""
        with self.changed:
            return bool((self._gone.keys() | self.lost.keys()) - self.left - self.without)

    def presence(self, seconds: float) -> tuple[set[int], set[int]]:
        """Return the workers that may make further steps, and those that are lost or disconnected for `seconds`."""
        with self.changed:
            limit = time.monotonic() - seconds
            absent = {w for w, since in self._gone.items() if since < limit} | self.lost.keys()
            return set(range(self.world_size)) - self.left - absent, absent - self.left

    def is_cut_off(self) -> bool:
        """Return True if all workers are gone without closing their connections, so this process lost its network."""
        with self.changed:
            here, away = self.presence(0.0)
            return not here and all(self._open[worker] or worker in self._vanished for worker in away)

    def overdue(
        self,
        soon: Collection[int] = (),
        at_once: Container[int] = (),
        trains: Callable[[int, float], bool] = lambda *_: False,
    ) -> list[int]:
        """Declare the workers whose grace period has expired lost, and return them. Each is returned once.

        `soon` holds workers with a short grace period: they would have regrouped with the others if they were only cut
        off. `at_once` holds workers that are lost as soon as their process is seen to have exited. `trains(worker,
        since)` returns True if the others' progress shows that a disconnected worker is still training.
        """
        lives = self._lives()
        with self.changed:
            ended = {w for w, alive in lives.items() if alive is False and not self._open[w]} | self._ended
            ended = {worker for worker in ended if worker in at_once}
            now = time.monotonic()
            soon = {worker for worker in soon if not lives.get(worker)}  # A live process may just be slow to reconnect.
            waits = {w: 0.0 if w in ended else NOT_COME_SECONDS if w in soon else self.grace for w in self._gone}
            late = [(w, since) for w, since in self._gone.items() if since <= now - waits[w] and w not in self.left]
            expired = [w for w, since in late if not trains(w, since)]
            for worker in expired:
                del self._gone[worker]
                self._ports.pop(worker, None)
                self._ended.discard(worker)
                self.lost[worker] = time.monotonic()
            self.changed.notify_all()
            return expired

    def _lives(self) -> dict[int, bool | None]:
        """Probe the ports of disconnected workers, and return whether each process is alive, where that is known."""
        with self.changed:
            ports = {w: self._ports[w] for w in self._gone if w in self._ports}
        now = time.monotonic()
        alive = dict[int, bool | None]()
        for worker, (host, port) in ports.items():
            if now < self._lived.get(worker, -math.inf) + LIVES_SECONDS:
                alive[worker] = True
            elif (is_open := process_port.is_open(host, port)) is not None:
                alive[worker] = is_open
                self._lived[worker] = now if is_open else -math.inf
        return alive

    def not_replaced(self) -> list[int]:
        """Return the lost workers whose replacement has not arrived within the startup timeout."""
        with self.changed:
            limit = time.monotonic() - self.patience
            return [w for w, since in self.lost.items() if since < limit and w not in self.without]

    def fail(self, error: Exception) -> None:
        """Mark the training as failed and wake every waiter."""
        with self.changed:
            self.failure = self.failure or error
            self.changed.notify_all()

    def connected_workers(self) -> int:
        """Return the number of workers with an open connection."""
        with self.changed:
            return sum(count > 0 for count in self._open.values())

    def finished(self) -> bool:
        """Return True if no worker is left to serve or to wait for. Raises PeerLost if all were lost."""
        with self.changed:
            limit = time.monotonic() - (self.patience if self.replaced else 0)
            gone = self.left | {w for w, since in self.lost.items() if since <= limit and w not in self.without}
            if len(gone) == self.world_size and not self.left:
                raise PeerLost(f"every worker was lost; {SILENT_END}")
            return len(gone) == self.world_size

    def missing(self) -> list[str]:
        """Return the names of the workers that never connected."""
        with self.changed:
            return [f"worker-{w}" for w in range(self.world_size) if w not in self.here]


def _ordinal(number: int) -> str:
    return {2: "second", 3: "third"}.get(number, f"{number}th")


def lost(worker: int) -> PacelineError:
    """Return the error for a lost worker that the others cannot continue without."""
    return PeerLost(f"worker-{worker} was lost: its connections broke and it did not come back; {SILENT_END}")
