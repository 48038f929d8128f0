"""The few figures of a run that `paceline list` shows. They are stored data, like the events."""

import math
import statistics
from collections.abc import Sequence

from msgspec import Struct

from paceline_core.bounds import Count, Number
from paceline_core.diagnosis.attempt_progress import StepOrigin
from paceline_core.diagnosis.ledger import Ledger, Stage
from paceline_core.diagnosis.reported import evaluation_loss, latest, ordered
from paceline_core.status import Status
from paceline_core.story.description import Description
from paceline_core.story.events import FAILURES_IN_STATUS, Events, Time
from paceline_core.story.timeline import Timeline

WITHOUT_PODS = (Stage.PENDING, Stage.SUSPENDED, Stage.STOPPED)


class RunSummary(Struct, frozen=True, omit_defaults=True):
    """One run at one moment. `result` is empty until it is known."""

    started: Time
    until: Time  # Its end, or else the time of this summary.
    result: str = ""
    step: Count | None = None
    is_own_step: bool = True  # Otherwise `step` counts from the start of the last attempt.
    loss: float | None = None  # The mean of the last steps. Up to 0.6.0, it is that of the last step.
    incidents: Count = 0
    may_have_more_incidents: bool = False
    gpu_seconds: Number | None = None
    reported: dict[str, float | None] = {}  # The last values. None stands for one that was not finite.
    labels: dict[str, str] = {}
    command: tuple[str, ...] = ()

    @property
    def best_known_loss(self) -> float | None:
        """Return the loss of the last evaluation if there was one, and otherwise that of the last steps."""
        name = evaluation_loss(self.reported)
        return self.reported[name] if name else self.loss


def of_events(
    events: Events,
    now: float,
    loss: float | None,
    described: Description,
    timelines: Sequence[Timeline] = (),
    *,
    is_whole: bool = False,
) -> RunSummary:
    """Summarize a run. `is_whole` means that the events lack no incident."""
    until = events.ended or now
    ledger = events.ledger
    start = ledger.latest if ledger else None
    return RunSummary(
        started=min([until, *(attempt.started for attempt in events.attempts), *filter(None, [events.started])]),
        until=until,
        result=events.result,
        step=ledger.step if ledger and (start or ledger.step) else None,
        is_own_step=start is None or start.origin is not StepOrigin.UNKNOWN,
        loss=loss,
        incidents=len(events.incidents),
        may_have_more_incidents=not is_whole and len(events.incidents) >= FAILURES_IN_STATUS,
        gpu_seconds=_gpu_seconds(described.gpus, ledger, until),
        reported=ordered({name: value for each in timelines for name, value in latest(each.reported).items()}),
        labels=described.labels,
        command=described.command,
    )


def mean_loss(status: Status) -> float | None:
    """Return the mean loss of the last steps, or None if there is no finite one. Older records have only the last."""
    losses = [each.loss for each in status.workers] if status.recent_loss is None else [status.recent_loss]
    finite = [loss for loss in losses if loss is not None and math.isfinite(loss)]
    return statistics.mean(finite) if finite else None


def _gpu_seconds(gpus: int | None, ledger: Ledger | None, until: float) -> float | None:
    """Count the time of the ledger, without the waits for the first pods and without suspensions."""
    if not gpus or ledger is None:
        return 0.0 if gpus == 0 else None
    unaccounted = 0.0 if ledger.stage in WITHOUT_PODS else max(0.0, until - ledger.until)
    return gpus * (ledger.total - ledger.lost.get(Stage.PENDING, 0.0) + unaccounted)
