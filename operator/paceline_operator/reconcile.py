"""Reconcile one training: observe, decide, persist or act, then write the status once and post events.

Decisions come from the cache, so an idle training costs no requests. Failing or restarting a training cannot be undone,
so the operator first confirms those by reading the API server.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import ParamSpec, TypeVar

from paceline_core.diagnosis.health import HealthReason
from paceline_core.lifecycle.launch import Role
from paceline_core.manifest import role_templates
from paceline_core.reporting import status_fields
from paceline_core.story import events, run_ids
from paceline_operator import clock
from paceline_operator.apply import Applier
from paceline_operator.decisions import images, in_place, kept_pods, lost_nodes
from paceline_operator.decisions.decide import decide
from paceline_operator.decisions.decision import Decision
from paceline_operator.failure_bursts import QUIET_SECONDS, FailureBursts
from paceline_operator.inputs import pod_ends, pod_view, training_answer
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.persisted_state import PersistedState
from paceline_operator.inputs.pod_view import Pod, Trouble
from paceline_operator.inputs.training_answer import TrainingProgress
from paceline_operator.kubernetes_api.api_errors import SERVER_BUSY, Conflict, ObjectRefused
from paceline_operator.kubernetes_api.cluster import Cluster, Key, Object
from paceline_operator.kubernetes_api.kubelet import KubeletWarnings
from paceline_operator.kubernetes_api.pod_links import PodLinks
from paceline_operator.kubernetes_api.status_poller import StatusPoller
from paceline_operator.objects import labels, owner_references
from paceline_operator.objects.labels import MANAGER
from paceline_operator.objects.pods import Subject
from paceline_operator.observability.metrics import Metrics
from paceline_operator.observability.training_series import TrainingSeries
from paceline_operator.settings import OperatorConfig
from paceline_operator.status import document, join_timeout, silence
from paceline_operator.status_writer import StatusWriter
from paceline_operator.validate import Validator
from paceline_operator.watches.marked_nodes import MarkedNodes
from paceline_operator.watches.training_cache import TrainingCache

STEPS = 10  # Passes per reconcile: a failure is recorded, then its pod is deleted, then re-created.
SOON_SECONDS = 1.0
REFUSED_SECONDS = 15.0
BUSY_SECONDS = 2.0
MANY_PODS = 500
OLD_PODS_MESSAGE = Trouble("PodsStarting", "waiting for the pods of an earlier training with this name to be deleted")
P = ParamSpec("P")
T = TypeVar("T")
log = logging.getLogger("paceline.operator")


@dataclass(frozen=True)
class _LastReport:
    """The last report of one attempt, and when a report last showed a new step."""

    attempt: tuple[str, int]  # With the training's UID.
    progress: TrainingProgress
    stepped_at: float


class Reconciler:
    """The reconciler of all trainings. `reconcile(key)` may be called at any time and any number of times."""

    def __init__(
        self,
        cluster: Cluster,
        cache: TrainingCache,
        poller: StatusPoller,
        links: PodLinks,
        settings: OperatorConfig,
        metrics: Metrics,
        series: TrainingSeries,
        nodes: MarkedNodes | None = None,
    ) -> None:
        self._nodes = nodes or MarkedNodes()
        self._cluster = cluster
        self._cache = cache
        self._poller = poller
        self._links = links
        self._settings = settings
        self._series = series
        self._kubelet_warnings = KubeletWarnings(cluster)
        self._bursts = FailureBursts()
        # The server that has sent a report may end together with a worker.
        self._reports: dict[Key, _LastReport] = {}
        self._writer = StatusWriter(cluster, cache, poller, metrics, series)
        self._validator = Validator(cluster, self._writer, settings.record)
        self._applier = Applier(cluster, cache, links, settings)
        self.owned_objects = self._applier.owned_objects
        self.workloads = self._applier.workloads

    async def reconcile(self, key: Key) -> float | None:
        """Reconcile until no step follows immediately. Return the seconds until the next requeue, or None."""
        for _ in range(STEPS):
            wait = await self._reconcile_once(key)
            if wait != 0:
                return wait
        return 0.0

    async def _reconcile_once(self, key: Key) -> float | None:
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
        """Run one pass. `is_read` means that the data was just read from the API server, not only from watches."""
        subject = await self._validator.subject(training)
        if subject is None:
            self._links.forget(key)
            return await self._validator.remove_when_due(training)
        items = self._cache.pods(key)
        observed, progress = await self._observe(key, training, subject, items)
        queueing = await self.workloads.observe(training, subject, observed)
        queued_without = queueing.workload.waits_without if queueing.workload else {}
        observed = replace(observed, hold=queueing.hold, queued_without=queued_without)
        if lost_nodes.seconds_until_probes(observed) == 0:
            self._links.probe(key, observed.contacts.to_probe())
        state = observed.state
        now = observed.now
        earlier = await _offload(items, owner_references.earlier, items, subject.uid)
        decision = await _offload(items, decide, observed)
        refusal = None
        pause = None
        if not is_read and (again := await self._verify_cache(key, observed, decision)) is not None:
            return again
        if progress is None and decision.may_be_premature(observed) and await self._poller.poll_first(key):
            return 0.0  # After an operator restart, missing workers may turn out to have been done.
        if decision.state == state:
            try:
                if await self._applier.apply(training, subject, observed, decision, earlier, queueing):
                    return 0.0
                refusal = OLD_PODS_MESSAGE if decision.create and earlier else None
            except ObjectRefused as problem:
                if state.result is not None:  # The result of a finished training does not change.
                    log.warning("%s/%s: %s", key.namespace, key.name, problem)
                    return REFUSED_SECONDS
                if problem.permanent and not state.formed and not state.attempt:
                    await self._validator.fail(training, problem.reason, [str(problem)])
                    return None
                if problem.is_by_policy:  # It may not allow the runtime image's registry.
                    decision = images.without_copy(observed) or decision
                refusal = _refusal(problem)
                pause = None if state.formed and not state.suspended else _pause(problem)
        if observed.pods and observed.state.result is None:
            # Use the wall clock, because peers check certificates against it.
            await self._applier.certificates.update(training, subject, time.time())
        warnings = await self._kubelet_warnings.warnings(key, observed.pods, now)
        observed = replace(observed, state=decision.state)
        if decision.state.attempt != state.attempt:
            progress = None  # A command's coordinator may still be answering for the attempt that has ended.
        before = training.get("status", {})
        volume_warning = role_templates.volume_warning(subject.spec, subject.raw)
        after = await _offload(
            items, document.status, observed, decision, progress, warnings, before, refusal, volume_warning
        )
        wait = await self._writer.write(training, {**after, **queueing.status, "id": run_ids.short(subject.uid)}, now)
        overdue = join_timeout.seconds_left(observed, progress, after)
        due = (
            decision.requeue_after,
            wait,
            overdue,
            lost_nodes.next_round(observed),
            silence.seconds_left(observed, after),
        )
        return pause or min((seconds for seconds in due if seconds is not None), default=None)

    async def _verify_cache(self, key: Key, observed: Observed, decision: Decision) -> float | None:
        """Return a requeue delay if the cache may be incomplete for this decision, or None if it can be trusted."""
        lost = decision.state.lost_pods - observed.state.lost_pods
        if self._bursts.should_wait(key, lost):
            return QUIET_SECONDS
        if decision.may_be_premature(observed) or (lost and await self._is_a_server_lost(key, observed)):
            self._cache.read_again(key)
            return 0.0
        return None

    async def _is_a_server_lost(self, key: Key, observed: Observed) -> bool:
        """Return True if a server pod is gone or has failed, bypassing the cache.

        Workers that were lost together with a server are neither counted nor replaced individually.
        """
        names = [p.name for p in observed.current if p.role is Role.SERVER and p.name]
        items = await asyncio.gather(*(self._cluster.pod(key.namespace, name) for name in names))
        servers = (None if item is None else pod_view.own_pod(item) for item in items)
        return any(pod is None or pod_ends.of_pod(pod) for pod in servers)

    async def _observe(
        self, key: Key, training: Object, subject: Subject, items: Sequence[Object]
    ) -> tuple[Observed, TrainingProgress | None]:
        """Return the inputs of a decision and the training's progress."""
        pods = await _offload(items, pod_view.pods, items, subject.uid)
        state = PersistedState.from_status(training.get("status", {}))
        workers = subject.spec.workers
        generation = training["metadata"]["generation"]
        if state.reason == "InvalidSpec" and state.generation != generation:
            state = state.reset(workers.replicas)
        digest = next((pod.image_digest for pod in pods if pod.is_worker and pod.image_digest), "")
        settled = list(map(status_fields.write, state.settled_failures(clock.now())))  # A record never drops one.
        told = events.of_status({**training.get("status", {}), "failures": settled}, digest)
        keeps_workers = bool(kept_pods.seconds_left(subject.spec, state, clock.now()))
        has_running_pods = any(pod.phase == "Running" for pod in pods)
        signing_key = await self._applier.certificates.signing_key(subject) if has_running_pods else ""
        has_record = subject.record is not None
        links = self._links.follow(key, pods, state.result is not None, told, has_record, keeps_workers, signing_key)
        pods = await _offload(items, in_place.as_reported, pods, links.reports)
        observed = Observed(subject.spec, key.namespace, generation, state, pods, clock.now(), self._settings.decisions)
        observed = replace(observed, linked=links.linked, is_linking=links.is_linking, templates=subject.templates)
        observed = replace(observed, was_linked=frozenset(links.reports), probes=links.probes)
        observed = replace(observed, tolerating=subject.tolerating, marks=self._nodes.marks)
        observed = replace(observed, marked_since=self._nodes.marked_since, unreachable_nodes=self._nodes.unreachable)
        has_stepped = bool(training.get("status", {}).get("step")) or bool(told.ledger and told.ledger.starts)
        observed = replace(observed, has_karpenter=self._nodes.has_karpenter, has_stepped=has_stepped)
        nodes = self._nodes.is_cordoned
        observed = replace(observed, is_only_node=len(nodes) == 1 and not self._nodes.has_karpenter)
        observed = replace(observed, cordoned_nodes=frozenset(pod.node for pod in pods if nodes.get(pod.node)))
        if told.ledger and told.ledger.latest:
            observed = replace(observed, stepped_attempt=told.ledger.latest.attempt)
        observed = replace(observed, record=subject.record, record_states=links.record_states)
        if reporting := self._cache.reporting_pods(key):
            seen = pod_view.pods(reporting, subject.uid)
            last_seen = [p for p in seen if p.attempt == state.attempt or in_place.only_measures(observed, p)]
            observed = replace(observed, last_seen=last_seen)
        servers = list(takewhile(lambda p: not p.is_worker, observed.current))
        first = _control_server(servers) if state.result is None else None
        world_size = observed.as_started.spec.expected_ranks
        polled = self._poller.follow(key, first, world_size, subject.spec.observability.metrics_port)
        progress = training_answer.final_progress(servers, world_size) or polled
        attempt = subject.uid, state.attempt
        last = self._reports.pop(key, None)
        last = last if last is not None and last.attempt == attempt else None
        if polled is not None:
            is_same = last is not None and last.progress.all_steps == polled.all_steps
            last = _LastReport(attempt, polled, last.stepped_at if last and is_same else observed.now)
        if last is not None and state.result is None:
            self._reports[key] = last
            known = last.progress
            observed = replace(observed, memory=known.memory, stall=known.explanation, pod_of_rank=known.pod_of_rank)
            observed = replace(observed, stepped_at=last.stepped_at, silent_ranks=known.silent)
        return _with_answer(observed, servers, progress), progress

    async def _read(self, key: Key) -> None:
        """Read the training and its pods from the API server into the cache."""
        before = self._cache.training(key)
        training = await self._cluster.training(key)
        if training is None and before is None and not self._cache.pods(key):
            return
        uids = set[str]()  # Keep only the UIDs: 10,000 pods take 500 MB.
        listed = 0
        async for part, version in self._cluster.in_parts("Pod", key.namespace, labels.selector(key.name)):
            for pod in part:  # Cache each page as it arrives, so that no step blocks the event loop for long.
                self._cache.record_pod(key, pod)
                uids.add(pod["metadata"]["uid"])
            listed = int(version)
        self._cache.record_list(key, before, training, uids, listed)

    def _forget(self, key: Key) -> None:
        self._reports.pop(key, None)
        steps = self._validator, self._applier, self._writer
        for part in (*steps, self._poller, self._links, self._series, self._kubelet_warnings, self._bursts):
            part.forget(key)


async def _offload(pods: Sequence[Object], work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run `work`, in a thread above MANY_PODS pods so that it does not block the event loop."""
    return await asyncio.to_thread(work, *args, **kwargs) if len(pods) > MANY_PODS else work(*args, **kwargs)


def _refusal(problem: ObjectRefused) -> Trouble:
    """Describe why a missing pod cannot be created.

    Such pods were accepted before, so the cause (a new LimitRange, for example) may be fixable.
    """
    return Trouble("PodRefused" if problem.permanent else problem.reason, str(problem))


def _pause(problem: ObjectRefused) -> float:
    return BUSY_SECONDS if problem.reason == SERVER_BUSY else REFUSED_SECONDS


def _is_ours(training: Object) -> bool:
    return bool((training["spec"].get("runPolicy") or {}).get("managedBy", MANAGER) == MANAGER)


def _control_server(servers: Sequence[Pod]) -> Pod | None:
    """Return the control server, if it is running."""
    return next((p for p in servers if p.ordinal == 0 and p.phase == "Running" and p.terminating is None), None)


def _with_answer(observed: Observed, servers: Sequence[Pod], progress: TrainingProgress | None) -> Observed:
    """Return the observation with the training's report added."""
    saved = training_answer.checkpoint_at_failure(servers)
    observed = replace(observed, joined=saved is not None or (progress is not None and progress.training))
    if progress is None:
        return observed
    may_save = progress.attempt is not None and progress.attempt.handles_sigterm
    if observed.spec.run_policy.keep_progress:
        may_save = all(each.reason != HealthReason.PROGRESS_NOT_KEPT for each in progress.health)
    return replace(
        observed,
        saves_before_stop=(may_save or progress.checkpoint is not None) if progress.all_steps else None,
        replaceable=progress.replaceable,
        reported_at=progress.time_spent.at if progress.time_spent else None,
        servers_end=progress.servers_end,
        done=progress.done,
        lost=progress.lost,
        hung=progress.hung,
        slowest=progress.slowest_rank,
    )
