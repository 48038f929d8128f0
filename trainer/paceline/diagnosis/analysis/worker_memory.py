"""Keep the workers' latest memory use, for /status, the warnings and the metrics."""

from collections.abc import Callable

from paceline.base.terminal import script_warnings
from paceline.diagnosis.telemetry import metrics
from paceline_core.diagnosis import memory
from paceline_core.diagnosis.measurements import WorkerFacts


class WorkerMemory:
    """The latest memory use of one training's workers. The caller must hold its own lock."""

    def __init__(self, instruments: metrics.Instruments) -> None:
        self.latest: dict[int, memory.MemoryStatus] = {}
        self.warnings: list[str] = []
        self._metrics = instruments
        self._urgent = {part: set[int]() for part in memory.PARTS}

    def add(self, worker: int, facts: WorkerFacts) -> None:
        """Record a worker's memory use. Workers usually leak together, so only the first to leak gets a warning."""
        if facts.memory is None:
            return
        self.latest[worker] = facts.memory
        urgent = {growth.part: growth for growth in facts.memory.urgent()}
        for part, workers in self._urgent.items():
            if part not in urgent:
                workers.discard(worker)
                continue
            if not workers and len(self.warnings) < script_warnings.KEPT:
                self.warnings.append(memory.warning(worker, urgent[part]))
                if not facts.is_observed:  # An observer prints its own notices.
                    script_warnings.warn("%s", self.warnings[-1])
            workers.add(worker)

    def export(self, is_training: Callable[[int], bool]) -> None:
        """Update the memory metrics. The number of series does not grow with the number of workers."""
        for part in memory.PARTS if self.latest else ():
            self._metrics.set(metrics.LARGEST_MEMORY, max(getattr(each, part) for each in self.latest.values()), part)
        ranks = filter(is_training, set[int]().union(*self._urgent.values()))
        first = memory.most_urgent((rank, self.latest[rank]) for rank in ranks)
        self._metrics.clear(metrics.MEMORY_LEFT)
        if first is not None:
            rank, growth = first
            self._metrics.set(metrics.MEMORY_LEFT, growth.seconds_left, str(rank), growth.part)
