"""Per-training metric series, computed from the latest status at each scrape. Nothing is counted here.

An operator restart therefore changes no value, and a training's series disappear with it.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.registry import Collector

from paceline_core.diagnosis.goodput import Loss
from paceline_core.diagnosis.ledger import Ledger, settled
from paceline_core.failures.symptoms import HUNG
from paceline_core.reporting import status_fields
from paceline_core.reporting.metric_series import Metric, MetricKind
from paceline_operator import clock
from paceline_operator.inputs import pod_ends
from paceline_operator.inputs.pod_view import ENDED, seconds
from paceline_operator.inputs.status_parts import Figures, UnsavedWork
from paceline_operator.kubernetes_api.cluster import Key
from paceline_operator.observability import metrics
from paceline_operator.status import goodput

Status = Mapping[str, Any]
Series = tuple[Metric, tuple[str, ...], float]  # The labels exclude namespace and training.
PHASES = ("Pending", "Running", "Restarting", "Suspended", "Succeeded", "Failed")


@dataclass(frozen=True)
class ExportedTraining:
    """The data that one training exports."""

    uid: str
    series: tuple[Series, ...]
    ledger: Ledger | None
    end: float | None
    lost: dict[str, float]  # Lost seconds already exported, by reason.
    unsaved: UnsavedWork | None


class TrainingSeries(Collector):
    """A collector of the series of all managed trainings, as the operator last saw them."""

    def __init__(self) -> None:
        self._exported: dict[Key, ExportedTraining] = {}

    def update(self, key: Key, training: Mapping[str, Any]) -> None:
        """Store a training's current state. A new training replaces an earlier one with the same name."""
        uid = training["metadata"]["uid"]
        status = training.get("status", {})
        before = self._exported.get(key)
        lost = before.lost if before is not None and before.uid == uid else {}
        end = seconds(status.get("completionTime"))
        unsaved = status_fields.read(Figures, status).unsaved if status.get("phase") == "Running" else None
        self._exported[key] = ExportedTraining(
            uid, tuple(series(uid, status)), goodput.of_status(status), end, lost, unsaved
        )

    def forget(self, key: Key) -> None:
        """Stop exporting a training that is deleted or not managed by this operator."""
        self._exported.pop(key, None)

    def collect(self) -> Iterator[Family]:
        """Yield the series of all trainings. Any thread may call this, but only one at a time."""
        kinds = {MetricKind.COUNTER: CounterMetricFamily, MetricKind.GAUGE: GaugeMetricFamily}
        families = {m: kinds[m.kind](m.name, m.help, labels=m.labels) for m in metrics.OF_TRAINING}
        now = clock.now()
        for key, exported in self._exported.copy().items():
            for metric, labels, value in (
                *exported.series,
                *self._times(exported, now),
                *_unsaved(exported.unsaved, now),
            ):
                families[metric].add_metric((key.namespace, key.name, *labels), value)
        yield from families.values()

    def _times(self, exported: ExportedTraining, now: float) -> Iterator[Series]:
        """Yield the goodput series, including the time spent so far in a pending, startup or restart stage.

        That time may be reclassified later, because workers may start training before the operator notices. Prometheus
        would take a decreasing counter for a reset, so the counter holds its value instead.
        """
        if exported.ledger is None:
            return
        ledger = settled(exported.ledger, now if exported.end is None else min(now, exported.end))
        yield metrics.PRODUCTIVE, (), ledger.productive
        yield metrics.REPEATED_STEPS, (), ledger.repeated_steps
        lost = exported.lost
        for reason in Loss:
            lost[reason] = max(ledger.lost.get(reason, 0.0), lost.get(reason, 0.0))
            yield metrics.BADPUT, (reason,), lost[reason]


def _unsaved(work: UnsavedWork | None, now: float) -> Iterator[Series]:
    if work is not None:
        save = "none_seen" if work.last_save is None else "pod_disk" if work.on_pod_disk else "seen"
        yield metrics.UNSAVED_STEPS, (save,), work.steps
        yield metrics.UNSAVED_SECONDS, (save,), max(0.0, now - work.since)
        if work.save_cost is not None:
            yield metrics.SAVE_COST, (save,), work.save_cost


def series(uid: str, status: Status) -> Iterator[Series]:
    """Yield the series derived from a training's status, except goodput. Pure."""
    if "phase" not in status:  # Not reconciled yet.
        return
    if "device" in status:
        labels = (uid, status["strategy"], status["device"], status["observability"]["level"])
        yield metrics.INFO, labels, 1
    for phase in PHASES:
        yield metrics.PHASE, (phase,), status["phase"] == phase
    yield metrics.REASON, (status["reason"],), 1
    for condition in status["conditions"]:
        for state in ("True", "False"):
            yield metrics.CONDITION, (condition["type"], state), condition["status"] == state
    yield from _replicas(status)
    for role, counts in status.get("restartsByReason", {}).items():
        for reason, count in counts.items():
            yield metrics.RESTARTS, (role, reason), count
    yield from _incidents(status)
    yield from _progress(status)


def _incidents(status: Status) -> Iterator[Series]:
    times = defaultdict[tuple[str, str], list[float]](list)
    for failure in status.get("failures", ()):
        cause = "hang" if failure["reason"] == HUNG else pod_ends.kind(failure["reason"])
        times[cause, failure.get("node", "")].append(seconds(failure["time"]) or 0.0)
    for labels, each in times.items():
        yield metrics.INCIDENTS, labels, len(each)
        yield metrics.LAST_INCIDENT, labels, max(each)


def _replicas(status: Status) -> Iterator[Series]:
    for role, counts in (("worker", status.get("workers")), ("server", status.get("servers"))):
        if counts is None:
            continue
        known = {state: counts[state] for state in ("desired", "ready", "succeeded", "failed")}
        rest = known["desired"] - known["ready"] - known["succeeded"] - known["failed"]
        known["pending"] = 0 if status["phase"] in ENDED else max(0, rest)
        for state, count in known.items():
            yield metrics.REPLICAS, (role, state), count


def _progress(status: Status) -> Iterator[Series]:
    step = status.get("step")
    target = status.get("totalSteps")
    last = seconds(status.get("lastStepTime"))
    if step is not None:
        yield metrics.STEP, (), step
    if "attemptTime" in status:
        yield metrics.ATTEMPTS, (), status.get("attempt", 0) + 1
    if "stepOrigin" in status:
        yield metrics.STEP_ORIGIN, (status["stepOrigin"],), 1
    if last is not None:
        yield metrics.LAST_STEP, (), last
    if step is None or not target:
        return
    yield metrics.TARGET, (), target
    yield metrics.PROGRESS, (), step / target
    left = goodput.seconds_left(goodput.of_status(status), step, target)
    if left is not None and last is not None and status["phase"] not in ENDED:
        yield metrics.COMPLETION, (), last + left
