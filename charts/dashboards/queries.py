"""Shared PromQL helpers, and the conditions under which a query returns data."""

from dataclasses import dataclass
from enum import Enum
from string import Template

from paceline_core import modes

ALL = frozenset(modes.MODES)
WAITING = frozenset(modes.names(lambda mode: mode.knobs.measures_lag))
LATE = frozenset(modes.names(lambda mode: mode.knobs.rejects_late))
MERGING = frozenset(modes.names(lambda mode: mode.knobs.local is not None))
WITH_SERVERS = frozenset(modes.names(lambda mode: not mode.ring))
NO_MODE = frozenset[str]()
NAMESPACES = 'namespace=~"$namespace"'  # All is `.*`, which a series without a namespace matches too
TRAINING = 'training="$training"'
CHOSEN = 'worker="$worker"'
LAGGING, EACH, SLOWEST, TYPICAL = (f'worker=~"${name}"' for name in ("lagging", "each", "slowest", "typical"))
STEP, WHOLE = "[$__rate_interval]", "[$__range]"  # Windows: per graph point, and the whole time range.
FIXED = f"{WHOLE} @ end()"  # The whole time range, identical at every graph point.
TWO_SCRAPES = "[2m]"  # A change shows only between two samples, and Prometheus scrapes once a minute by default.
# Grafana's window for a rate is at least four times a query's minimum step. That must hold two scrapes a minute apart,
# also if one is late. Without a minimum step, Grafana assumes a scrape every 15 s, and the window is one minute.
RESOLUTION = "40s"
MANY = 16  # With more workers, a graph of all of them shows only the extremes and the median.
EXAMPLE = {  # Variable values for running a query outside Grafana.
    "namespace": ".*",
    "training": "digits",
    "worker": "0",
    "typical": "1",
    "lagging": "0|1|2|3",
    "slowest": "0|1|2|3",
    "each": "0|1|2|3",
    "__interval": "15s",
    "__range": "1h",
    "__rate_interval": "1m",
}


class Presence(Enum):
    """The modes in which a query has data for every healthy training, and the text that an empty panel shows."""

    ALWAYS = (ALL, "No data")
    OPERATOR = (ALL, "Only with the operator")
    COUNTED = (ALL, "The script reports no total step count")
    WORKERS = (ALL, "Workers are not scraped")  # Empty at level Aggregated.
    DETAILED = (ALL, "Only at level Detailed")
    LOSS = (ALL, "No loss was measured or reported")
    LEARNING_RATE = (ALL, "No learning rate was measured")
    REPORTED = (NO_MODE, "The script has logged or reported no values")
    ROUNDS = (WAITING, f"Nobody waits in {modes.NOT_WAITING}")
    STALENESS = (LATE, f"Only in {modes.either(lambda mode: mode.knobs.rejects_late)}")
    MERGES = (MERGING, f"Only in {modes.either(lambda mode: mode.knobs.local is not None)}")
    SERVERS = (WITH_SERVERS, "Only with parameter servers")
    STRAGGLER = (NO_MODE, "No straggler")
    SLOW = (NO_MODE, "None found")
    WARNED = (NO_MODE, "None reported")
    CROWD = (NO_MODE, f"Only with more than {MANY} workers")
    OPTIMIZERS = (NO_MODE, "Only with several optimizers")
    SAVES = (NO_MODE, "Only with spec.checkpoint")
    OWN_SAVES = (NO_MODE, "Only once a measured script has saved twice")
    TABLES = (NO_MODE, "Only with embedding tables on servers")
    PULLS = (NO_MODE, "Only with embedding tables on servers, at level Detailed")
    MOMENTUM = (NO_MODE, "Only with localSteps.outer.momentum")
    FINISHED = (NO_MODE, "None has finished")
    TROUBLE = (NO_MODE, "None")
    GPU = (NO_MODE, "Only on GPUs")
    DCGM = (NO_MODE, "Only with NVIDIA's DCGM exporter")

    def __init__(self, modes: frozenset[str], otherwise: str) -> None:
        self.modes, self.otherwise = modes, otherwise


@dataclass(frozen=True)
class Target:
    """One query. `legend` names its lines, or its column in a table; unset fields default to the panel's."""

    expr: str
    legend: str = ""
    presence: Presence | None = None
    unit: str = ""


def filled(expr: str, **values: str) -> str:
    """Substitute the query's Grafana variables from `values`, falling back to EXAMPLE."""
    return Template(expr).substitute(EXAMPLE | values)


def of(metric: str, *matchers: str) -> str:
    """Return a selector for the selected training's series."""
    return f"{metric}{{{','.join([NAMESPACES, TRAINING, *matchers])}}}"


def within(metric: str, *matchers: str) -> str:
    """Return a selector for all trainings, or operators, in the selected namespaces."""
    return f"{metric}{{{','.join([NAMESPACES, *matchers])}}}"


def total(vector: str, *labels: str) -> str:
    """Sum the vector, by `labels` if given."""
    return f"sum by ({', '.join(labels)}) ({vector})" if labels else f"sum({vector})"


def rate(series: str, *labels: str, window: str = STEP) -> str:
    """Return the per-second rate, summed by `labels`."""
    return total(f"rate({series}{window})", *labels)


def increase(series: str, *labels: str, window: str = STEP) -> str:
    """Return the counter's increase, summed by `labels`."""
    return total(f"increase({series}{window})", *labels)


def mean(histogram: str, *labels: str, matcher: str = "", window: str = STEP) -> str:
    """Return the mean observation of the selected training's histogram."""
    matchers = [matcher] if matcher else []
    observed, count = (rate(of(f"{histogram}_{part}", *matchers), *labels, window=window) for part in ("sum", "count"))
    return f"{observed} / ({count} > 0)"


def latency(workers: str = "", window: str = STEP) -> str:
    """Return each worker's mean gradient latency. At level Aggregated, server 0 reports for the workers."""
    scraped = mean("paceline_worker_gradient_latency_seconds", "worker", matcher=workers, window=window)
    reported = of("paceline_server_worker_gradient_latency_seconds", 'stat="mean"', *filter(None, [workers]))
    return f"({scraped} or {averaged(reported, window)})"


def averaged(series: str, window: str = WHOLE) -> str:
    """Return the mean of each worker's series in the window."""
    return f"max by (worker) (avg_over_time({series}{window}))"


def per_step(phases: str = "", workers: str = "", by: str = "worker", window: str = STEP) -> str:
    """Return seconds per step, by `worker` or by `worker, phase`; `phases` and `workers` are matchers."""
    matchers = [matcher for matcher in (workers, phases) if matcher]
    seconds = rate(of("paceline_worker_phase_seconds_total", *matchers), by, window=window)
    step_rate = rate(of("paceline_worker_steps_total", *matchers[: bool(workers)]), "worker", window=window)
    return f"{seconds} / on (worker) group_left () ({step_rate} > 0)"


def own(workers: str = "", window: str = STEP) -> str:
    """Return seconds per step, excluding the phases that wait for other processes."""
    return per_step('phase!~"wait|receive"', workers, window=window)


def spread(metric: str) -> tuple[Target, ...]:
    """Return a gauge's maximum, median and minimum over all workers, and the selected worker's value."""
    every = of(metric)
    return (
        Target(f"max({every})", "highest"),
        Target(f"quantile(0.5, {every})", "median"),
        Target(f"min({every})", "lowest"),
        Target(f"max({of(metric, CHOSEN)})", "worker $worker"),
    )


def counted(counter: str) -> Target:
    """Return a query for annotating increments. It includes the counter's first sample, which `changes` misses."""
    first = f"{counter} unless max_over_time({counter}[1h] offset 1m)"
    return Target(f"changes({counter}{TWO_SCRAPES}) > 0 or ({first})", presence=Presence.TROUBLE)
