"""The model that the workers agree on, and which of them are here, have left or were lost."""

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Container

from paceline.model_signature import Signature
from paceline.wire import process_port
from paceline.wire.channel import Channel
from paceline_core import limits
from paceline_core.errors import ModelMismatch, PacelineError, PeerLost, PlaceTaken
from paceline_core.timeouts import Timeouts

PRESENCE_SECONDS = 1.0  # between two looks whether who waits is still there
NOT_COME_SECONDS = 0.3  # without a connection, for a worker of a broken ring to which all others have come
LIVES_SECONDS = 0.5  # between two looks whether a process does: each takes one of its port's places
SILENT_END = "if it was neither killed nor cut off, its script ended by os._exit() or os.exec*(): let it return"


class Membership:
    """For every thread; `changed` is notified of each change."""

    def __init__(
        self,
        world_size: int,
        patience: float,
        replaced: bool = False,
        grace: float = Timeouts.worker_grace,
        in_ring: bool = False,
    ) -> None:
        self._in_ring = in_ring  # where who comes is not there before the others have made another ring with it
        self.world_size, self.patience, self.replaced, self.grace = world_size, patience, replaced, grace
        self.signatures: dict[int, Signature] = {}  # worker 0's, of each pair of a model and an optimizer
        self.failure: Exception | None = None
        self.here: set[int] = set()  # workers that ever connected
        self.begun = set[int]()  # of them those that may have done something, for which one in a ring waits for all
        self.left: set[int] = set()
        self.lost: dict[int, float] = {}  # and since when
        self.without: set[int] = set()  # lost ones without which the others go on
        self.incarnations: dict[int, int] = {}  # the newest of each worker
        self.changed = threading.Condition()
        self._open: Counter[int] = Counter()  # connections of each worker
        self._reports: dict[int, tuple[int, int]] = {}  # of each worker: its incarnation, connections for reports
        self._gone: dict[int, float] = {}  # when a worker's last connection broke, or the last for reports
        self._ports: dict[int, tuple[str, int]] = {}  # where workers' processes listen as long as they live
        self._lived = dict[int, float]()  # when a worker's process was seen to live last
        self._ended = set[int]()  # workers whose processes have, though not all their connections yet
        self._vanished = set[int]()  # workers that did not end a connection: their machines answered no more
        self._news = threading.Event()

    def wait_for(self, condition: Callable[[], bool], seconds: float, peer: Channel) -> bool:
        """Wait until something holds; False after so many seconds. Raises PeerLost when `peer`, who waits, is gone."""
        limit = time.monotonic() + seconds
        with self.changed:
            while not self.changed.wait_for(condition, min(PRESENCE_SECONDS, limit - time.monotonic())):
                if time.monotonic() >= limit:
                    return False
                if peer.is_broken():
                    raise PeerLost(f"{peer.peer} is gone")
            return True

    def agree(self, worker: int, signature: Signature, peer: Channel, pair: int = 0) -> Signature:
        """Compare a worker's model with worker 0's, waiting for it. Raises ModelMismatch, PeerLost."""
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
        """A connection of this worker was opened. A new incarnation has not left, whatever became of the one before."""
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
        """A connection of this worker ended; the last one starts the time of grace."""
        with self.changed:
            self._open[worker] -= 1
            if has_vanished:
                self._vanished.add(worker)
            if self._open[worker] == 0:
                self._has_gone(worker, time.monotonic())

    def reports(self, worker: int, incarnation: int) -> None:
        """A connection for reports was opened by a worker that is connected."""
        with self.changed:
            known, count = self._reports.get(worker, (incarnation, 0))
            self._reports[worker] = incarnation, (count if known == incarnation else 0) + 1
            self._gone.pop(worker, None)

    def reports_no_more(self, worker: int, incarnation: int, has_vanished: bool) -> None:
        """It ended, which starts the time of grace if it was the last; that of a machine that has vanished is over.

        Its other connections may seem open for many minutes, where something was under way.
        """
        with self.changed:
            known, count = self._reports[worker]
            if known == incarnation:
                self._reports[worker] = known, count - 1
                if count == 1:
                    self._has_gone(worker, -math.inf if has_vanished else time.monotonic())

    def listens(self, worker: int, incarnation: int, host: str, port: int) -> None:
        """This worker's process listens there until it ends, if that can be seen from here."""
        if process_port.is_open(host, port):
            with self.changed:
                known, newest = self._ports.get(worker) == (host, port), self.is_newest(worker, incarnation)
                if newest:
                    self._ports[worker] = host, port
            if self._in_ring and newest and not known:
                arguments = worker, incarnation, host, port
                threading.Thread(target=self._await_end, args=arguments, name="process-end", daemon=True).start()

    def ends(self, worker: int) -> None:
        """Its script has ended, and so will its process now: nothing follows from that."""
        with self.changed:
            self._ports.pop(worker, None)

    def _await_end(self, worker: int, incarnation: int, host: str, port: int) -> None:
        """In a ring the others are told at once: their own connections to it may end 0.1 s later."""
        while not process_port.has_ended(host, port):  # only the connection has
            time.sleep(PRESENCE_SECONDS)
            if self._ports.get(worker) != (host, port):
                return
        with self.changed:
            if self._ports.get(worker) == (host, port) and self.is_newest(worker, incarnation):
                self._ended.add(worker)
                self._has_gone(worker, time.monotonic())
                self._news.set()

    def ended(self) -> set[int]:
        """Workers whose processes have ended before they had left, and that do not count as lost yet."""
        with self.changed:
            return self._ended - self.left - self.lost.keys()

    def rest(self, seconds: float) -> None:
        """Wait until it is time to look after the workers: for so long, or until one may have ended."""
        self._news.wait(seconds)
        self._news.clear()

    def look_soon(self) -> None:
        """Somebody waits for what the next look may find."""
        self._news.set()

    def expected(self, worker: int) -> None:
        """This worker trained before this process began, and has not come for so long that it counts as lost."""
        with self.changed:
            if worker not in self.lost:
                self._gone.setdefault(worker, -math.inf)

    def _has_gone(self, worker: int, since: float) -> None:
        if worker not in self.left and worker not in self.lost:
            self._gone[worker] = min(since, self._gone.get(worker, since))
            if worker in self._ports:  # else only time can tell whether it is lost
                self._news.set()

    def is_newest(self, worker: int, incarnation: int) -> bool:
        """Whether no other process has taken the place of this one."""
        with self.changed:
            return incarnation >= self.incarnations.get(worker, 0)

    def demand_newest(self, worker: int, incarnation: int) -> None:
        """Raise PlaceTaken when another process has taken the place of this one."""
        if not self.is_newest(worker, incarnation):
            raise PlaceTaken(f"another process has taken the place of worker-{worker}")

    def retire(self, worker: int, incarnation: int) -> bool:
        """The others go on without this process: should it live, it is refused now. False if another has come."""
        with self.changed:
            newest = self.is_newest(worker, incarnation)
            self.incarnations[worker] = max(self.incarnations.get(worker, 0), incarnation + 1)
            return newest

    def leave(self, worker: int, incarnation: int) -> None:
        """This worker is done, unless another process has taken its place meanwhile."""
        with self.changed:
            if self.is_newest(worker, incarnation):
                self.left.add(worker)
                self.changed.notify_all()

    def away(self) -> dict[int, str]:
        """The workers that will not come again, and why."""
        with self.changed:
            lost = dict.fromkeys(self.without if self.replaced and self._in_ring else (), "was lost")
            lost |= {} if self.replaced else dict.fromkeys(self.lost, "was lost")
            return lost | dict.fromkeys(self.left, "has left")

    def absent(self) -> set[int]:
        """The workers that have left, or were lost and have not come back: now nobody need wait for them."""
        with self.changed:
            return self.left | self.lost.keys()

    def go_on_without(self, minimum: int, seconds: float, here: Collection[int] = ()) -> list[tuple[int, int]]:
        """Lost workers, and their incarnations, without which the others go on: after so long, if so many are left.

        `here`: those that have come to go on, also in the place of one without which the others did until now.
        """
        with self.changed:
            limit, out = time.monotonic() - seconds, list[tuple[int, int]]()
            for worker, since in self.lost.items():
                enough = self.world_size - len(self.without.difference(here)) > minimum
                if since <= limit and worker not in self.without and worker not in self.left and enough:
                    self.without.add(worker)
                    out.append((worker, self.incarnations.get(worker, 0)))  # 0: lost with another coordinator
            return out

    def gone_without(self) -> set[int]:
        """The workers that are missing in a ring."""
        return self.without if self._in_ring else set()

    def went_without(self, worker: int, incarnation: int) -> None:
        """The others went on without this worker before this process began; let in one of this incarnation or later."""
        with self.changed:
            self.without.add(worker)
            self.incarnations[worker] = max(incarnation, self.incarnations.get(worker, 0))
            if not self._open[worker]:
                self.lost.setdefault(worker, time.monotonic())

    def not_waited_for(self) -> set[int]:
        """The workers that have left, and those without which the others go on.

        For others that were lost another comes, or the training ends.
        """
        with self.changed:
            return self.left | self.without

    def awaits_another(self) -> bool:
        """Whether a worker is away that may come back, or another in its place."""
        with self.changed:
            return bool((self._gone.keys() | self.lost.keys()) - self.left - self.without)

    def presence(self, seconds: float) -> tuple[set[int], set[int]]:
        """The workers that may make further steps, and those that have had no connection for so long."""
        with self.changed:
            limit = time.monotonic() - seconds
            absent = {w for w, since in self._gone.items() if since < limit} | self.lost.keys()
            return set(range(self.world_size)) - self.left - absent, absent - self.left

    def is_cut_off(self) -> bool:
        """Whether all workers are away, and none has ended its connections: it is this process that has no network."""
        with self.changed:
            here, away = self.presence(0.0)
            return not here and all(self._open[worker] or worker in self._vanished for worker in away)

    def overdue(
        self,
        soon: Collection[int] = (),
        at_once: Container[int] = (),
        trains: Callable[[int, float], bool] = lambda *_: False,
    ) -> list[int]:
        """Workers whose time of grace is over; each is named once.

        `soon`: those without which others go on, and that would have come to them if they were only cut off.
        `at_once`: those that are lost as soon as their processes are seen to have ended.
        `trains`: whether a worker does that has been away since then, as others show.
        """
        lives = self._lives()
        with self.changed:
            ended = {w for w, it in lives.items() if it is False and not self._open[w]} | self._ended
            ended = {worker for worker in ended if worker in at_once}
            now = time.monotonic()
            soon = {worker for worker in soon if not lives.get(worker)}  # who lives may be slow to come back
            waits = {w: 0.0 if w in ended else NOT_COME_SECONDS if w in soon else self.grace for w in self._gone}
            late = [(w, since) for w, since in self._gone.items() if since <= now - waits[w] and w not in self.left]
            out = [w for w, since in late if not trains(w, since)]
            for worker in out:
                del self._gone[worker]
                self._ports.pop(worker, None)
                self._ended.discard(worker)
                self.lost[worker] = time.monotonic()
            self.changed.notify_all()
            return out

    def _lives(self) -> dict[int, bool | None]:
        """Of the workers whose connections have ended: whether the process still lives, as its machine tells."""
        with self.changed:
            asked = {w: self._ports[w] for w in self._gone if w in self._ports}
        now, found = time.monotonic(), dict[int, bool | None]()
        for worker, (host, port) in asked.items():
            if now < self._lived.get(worker, -math.inf) + LIVES_SECONDS:
                found[worker] = True
            elif (is_open := process_port.is_open(host, port)) is not None:
                found[worker] = is_open
                self._lived[worker] = now if is_open else -math.inf
        return found

    def not_replaced(self) -> list[int]:
        """Lost workers in whose place nobody has come for as long as one waits for others to join."""
        with self.changed:
            limit = time.monotonic() - self.patience
            return [w for w, since in self.lost.items() if since < limit and w not in self.without]

    def fail(self, error: Exception) -> None:
        """The training has failed: end every wait."""
        with self.changed:
            self.failure = self.failure or error
            self.changed.notify_all()

    def connected_workers(self) -> int:
        """How many workers have an open connection."""
        with self.changed:
            return sum(count > 0 for count in self._open.values())

    def finished(self) -> bool:
        """Whether nobody is left to serve, or to come back. Raises PeerLost when all were lost."""
        with self.changed:
            limit = time.monotonic() - (self.patience if self.replaced else 0)
            gone = self.left | {w for w, since in self.lost.items() if since <= limit and w not in self.without}
            if len(gone) == self.world_size and not self.left:
                raise PeerLost(f"every worker was lost; {SILENT_END}")
            return len(gone) == self.world_size

    def missing(self) -> list[str]:
        """Names of the workers that never came."""
        with self.changed:
            return [f"worker-{w}" for w in range(self.world_size) if w not in self.here]


def _ordinal(number: int) -> str:
    return {2: "second", 3: "third"}.get(number, f"{number}th")


def lost(worker: int) -> PacelineError:
    """The error of a worker that does not come back, where the others cannot go on without it."""
    return PeerLost(f"worker-{worker} was lost: its connections broke and it did not come back; {SILENT_END}")
