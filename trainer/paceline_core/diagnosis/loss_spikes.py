"""Find a spike of the loss, and the worker in which it began. This module is pure.

The step after a bad batch has a high loss on all workers, because they share its update. So the origin is the worker
whose own loss left its usual range one update before the others' did. Workers report at different times, and a jump is
judged only once all of them have reported the steps after it.
"""

import math
from dataclasses import dataclass

from paceline_core.reporting.number_ranges import worker_names

BLOCK_STEPS = 25  # The usual range is that of the latest one or two blocks.
AFTERMATH_STEPS = 20  # These belong to the same spike.
SPREAD_UPDATES = 5  # The others follow within this many updates, if at all.
LARGE = 10.0
MAX_JUMPS = 10_000


@dataclass
class Jump:
    """A step in which one worker's loss was far above its usual range."""

    worker: int
    version: int  # The number of updates, by which the workers' steps are compared.
    step: int
    loss: float
    usual: float  # The highest of the recent losses.
    is_large: bool  # It is out of the ordinary even if no other worker follows.
    is_record: bool  # It is far above all earlier losses, which a new phase or a new model is not.
    has_fallen: bool = False


class _Range:
    """A detector of jumps in one worker's loss, which tracks the range of its recent losses."""

    def __init__(self) -> None:
        self.count = 0
        self.record = 0.0
        self.jump: Jump | None = None
        self._earlier = (math.inf, 0.0)
        self._current = (math.inf, 0.0)

    def add(self, worker: int, version: int, step: int, loss: float) -> Jump | None:
        """Record a loss, and return the jump that begins with it, if any."""
        low = min(self._earlier[0], self._current[0])
        high = max(self._earlier[1], self._current[1])
        found = None
        if self.jump is not None and step <= self.jump.step + AFTERMATH_STEPS:
            self.jump.has_fallen |= loss < self.jump.loss / LARGE
        elif self.count >= BLOCK_STEPS and low > 0 and loss > max(1.5 * high, high + 5 * (high - low)):
            is_large = loss > high * max(LARGE, high / low)  # A noisy loss must jump further.
            found = self.jump = Jump(worker, version, step, loss, high, is_large, loss > LARGE * self.record)
        self.count += 1
        self.record = max(self.record, loss)
        self._current = min(self._current[0], loss), max(self._current[1], loss)
        if self.count % BLOCK_STEPS == 0:
            self._earlier, self._current = self._current, (math.inf, 0.0)
        return found


class LossSpikes:
    """The spikes of one training. `first` describes the first of them, and `count` counts them."""

    def __init__(self) -> None:
        self.first: str | None = None
        self.count = 0
        self._ranges: dict[int, _Range] = {}
        self._jumps: list[Jump] = []

    def add(self, worker: int, version: int, step: int, loss: float) -> None:
        """Record a worker's finite loss."""
        if worker not in self._ranges:
            self._ranges[worker] = _Range()
        if (jump := self._ranges[worker].add(worker, version, step, loss)) and len(self._jumps) < MAX_JUMPS:
            self._jumps.append(jump)

    @property
    def is_waiting(self) -> bool:
        """Return True if some jump has not been classified by `judge` yet."""
        return bool(self._jumps)

    def judge(self, version: int, has_ended: bool) -> None:
        """Decide which pending jumps are spikes, once all workers have reported enough steps after them.

        `version` is the number of updates up to which all workers have reported.
        """
        while self._jumps:
            began = min(jump.version for jump in self._jumps)
            if began + (0 if has_ended else AFTERMATH_STEPS) > version:
                return
            origins = [jump for jump in self._jumps if jump.version == began]
            followers = [jump for jump in self._jumps if began < jump.version <= began + SPREAD_UPDATES]
            message = self._describe(origins, followers)
            is_general = message is not None or len(origins) * 2 > len(self._ranges)
            last = began + AFTERMATH_STEPS if is_general else began  # A worker that follows late is no origin.
            self._jumps = [jump for jump in self._jumps if jump.version > last]
            self.count += message is not None
            self.first = self.first or message

    def _describe(self, origins: list[Jump], followers: list[Jump]) -> str | None:
        highest = max(origins, key=lambda jump: jump.loss)
        rise = f"from at most {highest.usual:.3g} to {highest.loss:.3g} in step {highest.step:,}"
        others = len(self._ranges) - len(origins)
        if others >= len(origins):
            has_spread = len(followers) * 2 >= others
            if not (highest.is_large or has_spread):
                return None
            names = worker_names(sorted(jump.worker for jump in origins))
            then = "the other workers' losses followed" if has_spread else "the other workers' losses did not"
            return f"the loss of {names} jumped {rise}, and {then}; look at that step's batch there"
        if not (highest.is_large and highest.is_record and highest.has_fallen):
            return None  # It may be a new phase.
        where = ", on several workers at once, so it is not known where that began" if len(self._ranges) > 1 else ""
        return f"the loss jumped {rise}{where}"
