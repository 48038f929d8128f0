"""Warn if all workers give their models the same inputs step after step."""

from paceline.base.terminal import script_warnings

STEPS = 20  # Steps with identical inputs. Each process samples this many.
MIN_BATCHES = 5  # Distinct inputs among them. With a constant input, such as a whole graph, the targets may differ.
MAX_OPEN = 1000  # Steps that not all workers have reported yet.
SAME_BATCHES = (
    f"all workers have trained on the same batches for {STEPS} steps, so more workers add nothing; read the data "
    "through paceline.shard() or a DistributedSampler, or seed the sampling with the worker's rank"
)


class SameBatches:
    """A detector that compares the workers' input checksums by step number. It ends at the first difference."""

    def __init__(self, world_size: int) -> None:
        self._world_size = world_size
        self._open: dict[int, tuple[int, set[int]]] = {}  # Step -> its checksum, and the workers that reported it.
        self._common: list[int] = []
        self._is_over = world_size < 2

    def add(self, worker: int, step: int, checksum: int | None) -> bool:
        """Record a step's checksum, or None if it was not sampled. If batches are equal, warn once and return True."""
        if self._is_over or checksum is None:
            return False
        first, workers = self._open.setdefault(step, (checksum, set()))
        workers.add(worker)
        self._is_over = checksum != first or len(self._open) > MAX_OPEN
        if self._is_over or len(workers) < self._world_size:
            return False
        del self._open[step]
        self._common.append(checksum)
        self._is_over = len(self._common) == STEPS
        are_same = self._is_over and len(set(self._common)) >= MIN_BATCHES
        if are_same:
            script_warnings.warn("%s", SAME_BATCHES)
        return are_same
