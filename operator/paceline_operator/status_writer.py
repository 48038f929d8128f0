"""Writes the status of a training when it has changed, and posts events about what is new in it."""

import logging
import math
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from paceline_operator.kubernetes_api.api_errors import TEMPORARY_ERRORS
from paceline_operator.kubernetes_api.cluster import Cluster, Key, Object
from paceline_operator.kubernetes_api.status_poller import StatusPoller
from paceline_operator.observability.metrics import Metrics
from paceline_operator.observability.news import news
from paceline_operator.observability.training_series import TrainingSeries
from paceline_operator.watches.edit_backoff import EditBackoff
from paceline_operator.watches.training_cache import TrainingCache

WRITE_SECONDS = 10.0  # between two writes of a status in which only figures have changed,
WRITES_A_SECOND = 10.0  # and so many such writes for all trainings: one costs the API server 6 ms
IDLE_WRITES_A_SECOND = 0.25  # for all those of which nothing but their time has changed
FIGURES = ("step", "progress", "loss", "reported", "totalSteps", "lastStepTime", "goodput", "checkpoint")
COUNTS = (*FIGURES, "workers", "servers", "message")  # what changes with each pod that starts or ends
MANY_WORKERS, COUNT_SECONDS = 100, 2.0  # of so many, counts alone are written so far apart
EDITED_AGAIN = (
    "somebody has edited its status, or labels or the incarnation of its pods, again, so it is left alone for {} s: "
    "only the operator may write these"
)
log = logging.getLogger("paceline.operator")


class StatusWriter:
    """The one place where a status is written."""

    def __init__(
        self, cluster: Cluster, cache: TrainingCache, poller: StatusPoller, metrics: Metrics, series: TrainingSeries
    ) -> None:
        self._cluster, self._cache, self._poller = cluster, cache, poller
        self._metrics, self._series = metrics, series
        self._written: dict[Key, float] = {}  # when the status was last written, by a clock that nobody sets
        self._idle, self._edits = set[Key](), EditBackoff()

    async def write(self, training: Object, after: Object, now: float) -> float | None:
        """Write the status, figures alone not too often: gives the seconds until those are due. Raises Conflict."""
        key = Key.of(training)
        before, clock = training.get("status", {}), time.monotonic()
        if after == before:
            return None
        wait = self._written.get(key, -math.inf) + self._interval(key, before, after) - clock
        if wait > 0:
            return wait
        self._edits.writes(key, after)
        written = await self._cluster.write_status(training, after)
        self._cache.tell_training(key, written)
        self._edits.wrote(key, written)
        self._written[key] = clock
        self._series.update(key, {**training, "status": after})
        if "completionTime" in after and "completionTime" not in before:
            self._metrics.finished(after)
        await self._post(training, news(before, after), now)
        return None

    async def backoff(self, training: Object, now: float) -> float:
        """Seconds for which to leave a training alone that others keep editing; an event says so."""
        key = Key.of(training)
        wait = self._edits.wait(training, self._cache.pod_edits(key))
        if wait and self._edits.is_news(key):
            await self._post(training, [("Warning", "EditedAgain", EDITED_AGAIN.format(math.ceil(wait)))], now)
        return wait

    def forget(self, key: Key) -> None:
        """The training is gone."""
        self._written.pop(key, None)
        self._idle.discard(key)
        self._edits.forget(key)

    async def _post(self, training: Object, events: Iterable[tuple[str, str, str]], now: float) -> None:
        try:
            for kind, reason, message in events:
                await self._cluster.post_event(training, kind, reason, message, now)
        except TEMPORARY_ERRORS as error:  # in a namespace that is being deleted, say
            log.warning("%s: no event was posted: %s", Key.of(training), error)

    def _interval(self, key: Key, before: Object, after: Object) -> float:
        """Seconds after the last write at which this change is due."""
        usual = max(WRITE_SECONDS, self._poller.followed / WRITES_A_SECOND)
        if {**after, "goodput": None} == {**before, "goodput": None}:
            self._idle.add(key)
            return max(usual, len(self._idle) / IDLE_WRITES_A_SECOND)
        self._idle.discard(key)
        if _without(after, FIGURES) == _without(before, FIGURES):
            return usual
        is_large = after.get("attemptWorkers", 0) >= MANY_WORKERS
        return COUNT_SECONDS if is_large and _without(after, COUNTS) == _without(before, COUNTS) else 0.0


def _without(value: Mapping[str, Any], names: Sequence[str]) -> dict[str, Any]:
    """A status without what changes all the time."""
    kept = {k: v for k, v in value.items() if k not in names}
    kept["conditions"] = [{k: v for k, v in c.items() if k != "message"} for c in kept.get("conditions", ())]
    return kept
