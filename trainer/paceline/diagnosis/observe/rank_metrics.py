"""Export the metrics of ranks from their logs, on the machine that runs them."""

from paceline.base.terminal.text import printable
from paceline.diagnosis.observe.rank_logs import LogEntry
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.metrics import Instruments
from paceline.version import __version__
from paceline_core.spec import Level


class RankMetrics:
    """The metrics of one machine's ranks. `instruments` holds those of all of them."""

    def __init__(self, training: str, level: Level) -> None:
        self.instruments = metrics.of_worker(training, 0, level)
        self.first_step: int | None = None  # The step from which the script has continued, if that is known here.
        self._training = training
        self._of_rank: dict[int, Instruments] = {}

    def add(self, rank: int, record: LogEntry) -> None:
        """Count one record of a rank."""
        if rank not in self._of_rank:
            self._of_rank[rank] = self.instruments.labeled(self._training, str(rank))
        instruments = self._of_rank[rank]
        count_record(instruments, record, self.first_step or 0)
        instruments.add(metrics.SAMPLES, sum(step.samples for step in record.steps))
        if record.facts is not None and record.software is not None:
            labels = *record.software, __version__, record.facts.node or "", record.gpu or ""
            instruments.set(metrics.INFO, 1, *map(printable, labels))


def count_record(instruments: Instruments, record: LogEntry, first_step: int = 0) -> None:
    """Add a record to the metrics that a rank has under every launcher. Its steps count from `first_step`."""
    metrics.count_steps(instruments, record.steps, first_step)
    if record.facts is not None and record.facts.throttled is not None:
        instruments.set(metrics.THROTTLED, record.facts.throttled)
