"""Reconciles one training with its resource: observe, decide, persist or act, one status write, events."""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import takewhile
from typing import ParamSpec, TypeVar

from paceline_core.launch import Role
from paceline_operator import clock
from paceline_operator.apply import Applier
from paceline_operator.decisions import observe, pod_failures, status, training_answer
from paceline_operator.decisions.decide import decide
from paceline_operator.decisions.decision import Decision, Observed
from paceline_operator.decisions.observe import Pod, Trouble
from paceline_operator.decisions.persisted_state import PersistedState
from paceline_operator.decisions.training_answer import TrainingProgress
from paceline_operator.failure_bursts import QUIET_SECONDS, FailureBursts
from paceline_operator.kubernetes_api.api_errors import SERVER_BUSY, Conflict, ObjectRefused
from paceline_operator.kubernetes_api.cluster import Cluster, Key, Object
from paceline_operator.kubernetes_api.kubelet import KubeletWarnings
from paceline_operator.kubernetes_api.status_poller import StatusPoller
from paceline_operator.objects import labels, owner_references, pod_templates
from paceline_operator.objects.labels import MANAGER
from paceline_operator.objects.pods import Subject
from paceline_operator.observability.metrics import Metrics
from paceline_operator.observability.training_series import TrainingSeries
from paceline_operator.settings import Settings
from paceline_operator.status_writer import StatusWriter
from paceline_operator.validate import Validator
from paceline_operator.watches.training_cache import TrainingCache

STEPS = 10  # at once: what failed is recorded, then deleted, then made anew
SOON_SECONDS = 1.0
REFUSED_SECONDS, BUSY_SECONDS = 15.0, 2.0
MANY_PODS = 500
IN_THE_WAY = Trouble("PodsStarting", "waiting for the pods of an earlier training of this name to go")
P = ParamSpec("P")
T = TypeVar("T")
log = logging.getLogger("paceline.operator")


class Reconciler:
    """`reconcile(key)` may be called at any time and any number of times."""

    def __init__(
        self,
        cluster: Cluster,
        cache: TrainingCache,
        poller: StatusPoller,
        settings: Settings,
        metrics: Metrics,
        series: TrainingSeries,
    ) -> None:
        self._cluster, self._cache, self._poller, self._settings = cluster, cache, poller, settings
        self._series, self._kubelet_warnings, self._bursts = series, KubeletWarnings(cluster), FailureBursts()
        self._writer = StatusWriter(cluster, cache, poller, metrics, series)
        self._validator, self._applier = Validator(cluster, self._writer), Applier(cluster, cache, settings)
        self.owned_objects = self._applier.owned_objects

    async def reconcile(self, key: Key) -> float | None:
        """Reconcile, as long as one thing leads to the next; gives the seconds after which to do so again."""
        for _ in range(STEPS):
            wait = await self._look(key)
            if wait != 0:
                return wait
        return 0.0

    async def _look(self, key: Key) -> float | None:
        is_read = not self._cache.is_complete(key)
        if is_read:
            await self._read(key)
        training = self._cache.training(key)
        if training is None or training["metadata"].get("deletionTimestamp") or not _is_ours(training):
            self._forget(key)
            return None
        self._series.update(key, training)
        if backoff := await self._writer.backoff(training, clock.now()):
            return backoff
        try:
            return await self._reconcile(key, training, is_read)
        except Conflict:
            self._cache.read_again(key)
            return SOON_SECONDS

    async def _reconcile(self, key: Key, training: Object, is_read: bool) -> float | None:
        """`is_read`: from the API server just now, and not only told by watches."""
        subject = await self._validator.subject(training)
        if subject is None:
            return await self._validator.remove_when_due(training)
        items = self._cache.pods(key)
        it, progress = await self._observe(key, training, subject, items)
        state, now, earlier = it.state, it.now, await _apart(items, owner_references.earlier, items, subject.uid)
        decision, refusal, pause = await _apart(items, decide, it), None, None
        if not is_read and (again := await self._look_again(key, it, decision)) is not None:
            return again
        if progress is None and decision.may_be_premature(it) and await self._poller.ask_first(key):
            return 0.0  # as an operator that has just begun: workers that are gone may have been done
        if decision.state == state:
            try:
                if await self._applier.apply(training, subject, it, decision, earlier):
                    return 0.0
                refusal = IN_THE_WAY if decision.create and earlier else None
            except ObjectRefused as problem:
                if state.result is not None:  # it stays what it is
                    log.warning("%s/%s: %s", key.namespace, key.name, problem)
                    return REFUSED_SECONDS
                if problem.permanent and not state.formed and not state.attempt:
                    await self._validator.fail(training, problem.reason, [str(problem)])
                    return None
                refusal, pause = _refusal(problem), None if state.formed else _pause(problem)
        if it.pods and it.state.result is None:
            await self._applier.certificates.update(training, subject, time.time())  # as peers check them
        warnings = await self._kubelet_warnings.warnings(key, it.pods, now)
        it = replace(it, state=decision.state)
        before = training.get("status", {})
        volume_warning = pod_templates.volume_warning(subject.spec, subject.raw)
        after = await _apart(items, status.status, it, decision, progress, warnings, before, refusal, volume_warning)
        wait = await self._writer.write(training, after, now)
        return pause or min((t for t in (decision.requeue_after, wait) if t is not None), default=None)

    async def _look_again(self, key: Key, it: Observed, decision: Decision) -> float | None:
        """Seconds after which to decide anew, where the cache may not have the whole story; None: it will do."""
        lost = decision.state.lost_pods - it.state.lost_pods
        if self._bursts.goes_on(key, lost):
            return QUIET_SECONDS
        if decision.may_be_premature(it) or (lost and await self._is_a_server_lost(key, it)):
            self._cache.read_again(key)
            return 0.0
        return None

    async def _is_a_server_lost(self, key: Key, it: Observed) -> bool:
        """Ask the API server: workers that went with a server are neither counted nor replaced one by one."""
        names = [p.name for p in it.current if p.role is Role.SERVER]
        found = await asyncio.gather(*(self._cluster.pod(key.namespace, name) for name in names))
        servers = (None if item is None else observe.own_pod(item) for item in found)
        return any(pod is None or pod_failures.cause(pod) for pod in servers)

    async def _observe(
        self, key: Key, training: Object, subject: Subject, items: Sequence[Object]
    ) -> tuple[Observed, TrainingProgress | None]:
        """What a decision depends on, and how far the training is."""
        pods = await _apart(items, observe.pods, items, subject.uid)
        state, workers = PersistedState.from_status(training.get("status", {})), subject.spec.workers
        generation = training["metadata"]["generation"]
        if state.reason == "InvalidSpec" and state.generation != generation:
            state = state.mended(workers.replicas)
        it = Observed(subject.spec, key.namespace, generation, state, pods, clock.now(), self._settings.decisions)
        servers = [p for p in takewhile(lambda p: not p.is_worker, pods) if p.attempt == state.attempt]
        first = _first_server(servers) if state.result is None else None
        world_size = it.as_begun.spec.world_size
        told = self._poller.follow(key, first, world_size)
        progress = training_answer.final_progress(servers, world_size) or told
        return _with_answer(it, servers, progress), progress

    async def _read(self, key: Key) -> None:
        """Ask the API server for the training and its pods."""
        before, training = self._cache.training(key), await self._cluster.training(key)
        if training is None and before is None and not self._cache.pods(key):
            return
        found, listed = set[str](), 0  # nothing else is kept: 10,000 pods take 500 MB
        async for part, version in self._cluster.in_parts("Pod", key.namespace, labels.selector(key.name)):
            for pod in part:  # now, so that no step has much to do
                self._cache.tell_pod(key, pod)
                found.add(pod["metadata"]["uid"])
            listed = int(version)
        self._cache.tell_all(key, before, training, found, listed)

    def _forget(self, key: Key) -> None:
        steps = self._validator, self._applier, self._writer
        for part in (*steps, self._poller, self._series, self._kubelet_warnings, self._bursts):
            part.forget(key)


async def _apart(pods: Sequence[Object], work: Callable[P, T], *given: P.args, **named: P.kwargs) -> T:
    """What `work` gives; where there are many pods it has a thread, so that others have their turn meanwhile."""
    return await asyncio.to_thread(work, *given, **named) if len(pods) > MANY_PODS else work(*given, **named)


def _refusal(problem: ObjectRefused) -> Trouble:
    """Why a pod that is missing is not made. Such pods were made before: a new LimitRange, say, may be mended."""
    return Trouble("PodRefused" if problem.permanent else problem.reason, str(problem))


def _pause(problem: ObjectRefused) -> float:
    return BUSY_SECONDS if problem.reason == SERVER_BUSY else REFUSED_SECONDS


def _is_ours(training: Object) -> bool:
    return bool((training["spec"].get("runPolicy") or {}).get("managedBy", MANAGER) == MANAGER)


def _first_server(servers: Sequence[Pod]) -> Pod | None:
    """Shard 0 or the coordinator, while it runs."""
    return next((p for p in servers if p.ordinal == 0 and p.phase == "Running" and p.terminating is None), None)


def _with_answer(it: Observed, servers: Sequence[Pod], progress: TrainingProgress | None) -> Observed:
    """With what the training says."""
    saved = training_answer.checkpoint_at_failure(servers)
    it = replace(it, joined=saved is not None or (progress is not None and progress.training))
    if progress is None:
        return it
    return replace(
        it, replaceable=progress.replaceable, told_at=progress.time_spent.at if progress.time_spent else None,
        servers_end=progress.servers_end, done=progress.done, lost=progress.lost,
    )  # fmt: skip
