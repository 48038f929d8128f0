"""Cache the results of completed all_gather and mean calls, so that a replacement worker can replay them.

A replacement runs its script from the top while the others are further ahead. It repeats the lost worker's calls
between epochs, and then the calls in the steps that it replays. Each call therefore carries its position in the script,
and gets the same answer as the first time.
"""

import time
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

HELD_BYTES = 32 << 20  # The limit for calls within steps, and separately for all other calls.
EACH_BYTES = 60  # The overhead per string.
MAX_REPLAY_SECONDS = 120.0  # A call within a step may be replayed for at most this long.


class CachedCall(NamedTuple):
    """One collective call that all workers have completed."""

    values: Sequence[str]  # In rank order.
    incarnations: Mapping[int, int]  # The processes that made the call.
    time: float


class CallCache:
    """The cache of completed calls. Not thread-safe. `is_complete` means that it has all a replacement needs."""

    def __init__(self) -> None:
        self._held = {in_steps: OrderedDict[str, CachedCall]() for in_steps in (False, True)}
        self._nbytes = {False: 0, True: 0}
        self._incarnations: Mapping[int, int] = {}  # Those of the newest call. Most calls share this mapping.
        self.is_complete = True

    def keep(
        self, values: Sequence[str], incarnations: Mapping[int, int], positions: Mapping[int, str], in_steps: bool
    ) -> None:
        """Cache a completed call under each worker's position in the script, as made within steps or between epochs."""
        if incarnations != self._incarnations:
            self._incarnations = incarnations
        call = CachedCall(values, self._incarnations, time.monotonic())
        calls = self._held[in_steps]
        common = {*positions.values()}
        for name in common if len(common) == 1 else {_of(worker, position) for worker, position in positions.items()}:
            if (before := calls.pop(name, None)) is not None:
                self._nbytes[in_steps] -= _nbytes(name, before)
                # If the same processes call twice at one position, the position is ambiguous.
                self.is_complete = self.is_complete and before.incarnations != incarnations
            calls[name] = call
            self._nbytes[in_steps] += _nbytes(name, call)
        while self._nbytes[in_steps] > HELD_BYTES:
            name, evicted = calls.popitem(last=False)
            self._nbytes[in_steps] -= _nbytes(name, evicted)
            self.is_complete = self.is_complete and in_steps and evicted.time < call.time - MAX_REPLAY_SECONDS

    def mark_incomplete(self) -> None:
        """Record that a replacement would miss, or could not identify, the result of some call."""
        self.is_complete = False

    def find(self, worker: int, incarnation: int, position: str) -> Sequence[str] | None:
        """Return the result of the call at `position` from before this incarnation joined, or None."""
        for calls in self._held.values():
            for name in (_of(worker, position), position):
                if name in calls and calls[name].incarnations.get(worker, -1) < incarnation:
                    return calls[name].values
        return None


def _of(worker: int, position: str) -> str:
    return f"worker-{worker}/{position}"


def _nbytes(name: str, call: CachedCall) -> int:
    return EACH_BYTES + len(name) + sum(EACH_BYTES + len(value) for value in call.values)
