"""Hand the outcomes of pushes and joins from a shard's executor to the connections that wait for them."""

import threading
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from paceline.training.model.tensor_bytes import Data
from paceline_core.errors import PeerLost
from paceline_core.lifecycle import limits
from paceline_core.updates.events import Save


@dataclass
class ReplyProgress:
    """The number of buckets that are ready to send, shared by the workers of one round."""

    ready: int = 0


@dataclass
class LaneOutcome:
    """The result of a worker's push or join. The first `progress.ready` parameter buckets can already be sent."""

    incarnation: int
    step: int
    accepted: bool
    version: int
    delay: int = 0
    reason: str = ""
    untrained: dict[int, Data] = field(default_factory=dict)  # Changed since the worker's last reply.
    lowest: int = 0  # The lowest participating rank.
    reached: int = 0  # On a replacement's join: the last decided step of the lost worker.
    save: int = 0  # The step of the checkpoint for which the worker must send its state.
    last: bool = False  # The worker must make no further step after that checkpoint.
    ignored: bool = False  # The script's changes were not applied, because this is not the lowest worker.
    watched: frozenset[int] = frozenset()  # On a join: the parameters that scripts have changed between steps.
    progress: ReplyProgress = field(default_factory=ReplyProgress)


class Outcomes:
    """Each worker's latest outcome. The executor thread publishes, connections wait, and any thread may call `fail`."""

    def __init__(self) -> None:
        self.latest: dict[int, LaneOutcome] = {}
        self.failure: Exception | None = None
        self._save: Save | None = None  # The checkpoint that needs the workers' states.
        self._asked = set[int]()  # Workers that were already asked for theirs.
        lock = threading.RLock()
        self._news = threading.Condition(lock)  # Notified when a bucket of a reply is ready.
        # One for each worker, so that an outcome does not wake the connections of all the others.
        self._news_for = defaultdict[int, threading.Condition](lambda: threading.Condition(lock))

    def request_states(self, save: Save) -> None:
        """Have each worker's next outcome request its state for this checkpoint."""
        self._save = save
        self._asked = set()

    def request_again(self, worker: int) -> None:
        """Repeat the request for a worker's state, which may have been lost with its previous incarnation."""
        self._asked.discard(worker)

    def publish(self, worker: int, outcome: LaneOutcome) -> None:
        """Wake the connections that wait for a worker's outcome."""
        if self._save is not None and worker not in self._asked:
            self._asked.add(worker)
            outcome.save = self._save.step
            outcome.last = self._save.last
        with self._news:
            self.latest[worker] = outcome
            self._news_for[worker].notify_all()

    def advance(self, progress: ReplyProgress) -> None:
        """Announce that one more bucket of a reply is ready."""
        with self._news:
            progress.ready += 1
            self._news.notify_all()

    def fail(self, error: Exception) -> None:
        """Raise `error` in every waiting thread."""
        with self._news:
            self.failure = self.failure or error
            for news in (self._news, *self._news_for.values()):
                news.notify_all()

    def is_decided(self, worker: int, incarnation: int, step: int) -> bool:
        """Return True if this push has the worker's latest outcome."""
        last = self.latest.get(worker)
        return last is not None and (last.incarnation, last.step) == (incarnation, step)

    def wait(self, worker: int, incarnation: int, step: int, timeout: float) -> LaneOutcome | None:
        """Wait for the outcome of a push. Returns None after `timeout` seconds."""
        with self._news:
            decided = self._news_for[worker].wait_for(
                lambda: self.failure is not None or self.is_decided(worker, incarnation, step), timeout
            )
            if self.failure is not None:
                raise self.failure
            return self.latest[worker] if decided else None

    def wait_for_bucket(self, outcome: LaneOutcome, bucket: int) -> None:
        """Wait until a bucket of the reply can be sent."""
        if outcome.progress.ready > bucket:
            return
        with self._news:
            self._news.wait_for(lambda: outcome.progress.ready > bucket or self.failure is not None)
            if self.failure is not None:
                raise self.failure


def waited_for(names: Sequence[int], seconds: float) -> PeerLost:
    """Return the error for a wait that timed out."""
    peers = ", ".join(f"worker-{n}" for n in names) or "another shard"
    return PeerLost(f"waited {limits.words(seconds)} for {peers}, which sent nothing")
