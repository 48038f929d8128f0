"""The result of the diagnosis, as /status and result.json carry it."""

from __future__ import annotations

from collections.abc import Collection

from paceline_core import lazy_bounds as bounds
from paceline_core.backports import StrEnum, dataclass
from paceline_core.reporting.number_ranges import ranges

LISTED = 3  # Workers that a sentence names one by one.
RANGES_LENGTH = 60  # Characters.


class FindingCause(StrEnum):
    """A reason why steps take longer than they need to."""

    COMPUTE = "compute"
    DATA = "data"
    SEND = "send"
    UNEVEN_BATCHES = "uneven_batches"
    UNEVEN_STAGES = "uneven_stages"
    GARBAGE_COLLECTION = "garbage_collection"
    BETWEEN_STEPS = "between_steps"
    SCRIPT = "script"
    SETTINGS = "settings"
    COMMUNICATION = "communication"
    SERVER = "server"
    UNKNOWN = "unknown"


# The causes that another machine may not have. The others come from the script, and would follow a worker.
MACHINE_CAUSES = frozenset({FindingCause.COMPUTE, FindingCause.DATA, FindingCause.SEND, FindingCause.UNKNOWN})


@dataclass(frozen=True, slots=True)
class SourceLocation:
    """A line of code."""

    file: str
    line: bounds.Count
    function: str

    def __str__(self) -> str:
        return f"{self.file}:{self.line}, in {self.function}"


@dataclass(frozen=True)
class Finding:
    """One cause of lost time. No second is counted in two findings."""

    cause: str  # A FindingCause, unless a newer trainer reported it.
    workers: bounds.Ranks  # Empty if no particular worker is at fault.
    node: str | None  # The node that all of these workers run on.
    cost: bounds.Number  # This cause's part of the delay, as a share of the step time.
    evidence: str
    advice: str  # Empty if no change is known to help.
    stage: int | None = None  # The pipeline stage with the most work.
    since_step: int | None = None  # The step at which all workers became slower than they had been.
    location: SourceLocation | None = None  # The innermost line of the user's code, or else of a library.
    worst: int | None = None  # The slowest of the workers.
    gain: bounds.Number | None = None  # The share of the step time that the advice can save.


def names(workers: Collection[int]) -> str:
    """Name workers in a few words, such as `worker-1 and worker-3` or `workers 8-15`."""
    if len(workers) <= LISTED:
        *others, last = (f"worker-{worker}" for worker in sorted(workers))
        return f"{', '.join(others)} and {last}" if others else last
    listed = ranges(workers)
    return f"workers {listed}" if len(listed) <= RANGES_LENGTH else f"{len(workers):,} workers"
