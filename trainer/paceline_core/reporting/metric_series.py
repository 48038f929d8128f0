"""Metric declarations, and the levels that limit how many series a training exports. This module is pure.

The levels keep the series within a budget: with 10,000 workers, one histogram per worker would be 180,000 series.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum

from paceline_core.spec import Level, TrainingSpec

# The largest world sizes for which Auto chooses these levels.
DETAILED_WORKERS = 256
STANDARD_WORKERS = 2048
ORDER = (Level.AGGREGATED, Level.STANDARD, Level.DETAILED)  # Each level exports a superset of the previous one.


class MetricKind(StrEnum):
    """A metric type of the Prometheus text format."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


@dataclass(frozen=True, eq=False)  # Hashed by identity, because metrics are looked up many times a second.
class Metric:
    """One metric. A counter's name ends with `_total`; `labels` excludes the constant labels of its owner."""

    name: str
    kind: MetricKind
    help: str
    labels: tuple[str, ...] = ()
    buckets: tuple[float, ...] = ()
    level: Level = Level.AGGREGATED  # The lowest level that exports it.
    only: str = ""  # Describes the trainings or machines that have it; empty means all.

    def __post_init__(self) -> None:
        assert self.name.endswith("_total") is (self.kind is MetricKind.COUNTER), f"{self.name} is misnamed"
        assert bool(self.buckets) is (self.kind is MetricKind.HISTOGRAM), f"{self.name}: buckets and kind do not agree"


def level(spec: TrainingSpec) -> Level:
    """Return the effective level: the configured one or, for Auto, the most detailed one that fits the world size."""
    configured = spec.observability.level
    return fitting_level(spec.expected_ranks) if configured is Level.AUTO else configured


def fitting_level(world_size: int) -> Level:
    """Return the most detailed level that fits this many workers."""
    if world_size <= DETAILED_WORKERS:
        return Level.DETAILED
    return Level.STANDARD if world_size <= STANDARD_WORKERS else Level.AGGREGATED


def why(spec: TrainingSpec) -> str:
    """Return an explanation of why the effective level was chosen."""
    if spec.observability.level is not Level.AUTO:
        return "set by observability.level"
    workers = f"{spec.expected_ranks} worker{'s' if spec.expected_ranks > 1 else ''}"
    return f"chosen for {workers}: up to {DETAILED_WORKERS} Detailed, up to {STANDARD_WORKERS:,} Standard"


def declared_in(variables: Mapping[str, object]) -> tuple[Metric, ...]:
    """Return the metrics among a module's variables, in the order of their declarations."""
    return tuple(value for value in variables.values() if isinstance(value, Metric))


def exported(metrics: Iterable[Metric], at: Level) -> list[Metric]:
    """Return the metrics that are exported at level `at`."""
    return [m for m in metrics if ORDER.index(m.level) <= ORDER.index(at)]
