"""Apply a decision: delete pods, send stop or restart orders to the pods that are kept, and create missing objects."""

import functools
import logging
import re
import time
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import replace
from typing import Any

from paceline_core.lifecycle import injection
from paceline_core.lifecycle.launch import Role
from paceline_core.manifest.role_templates import ServerResources
from paceline_operator.decisions import autoscaler_protection, bad_nodes, completion, in_place, resumption, slow_starts
from paceline_operator.decisions.decision import Decision, clear
from paceline_operator.inputs import pod_view
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.pod_view import Pod
from paceline_operator.kubernetes_api import owned_objects
from paceline_operator.kubernetes_api.api_errors import CallFailed, Conflict, ObjectRefused
from paceline_operator.kubernetes_api.certificate_rotation import CertificateRotation
from paceline_operator.kubernetes_api.cluster import Cluster, Key, Object
from paceline_operator.kubernetes_api.concurrent_calls import for_each
from paceline_operator.kubernetes_api.marker_pods import MarkerPods
from paceline_operator.kubernetes_api.owned_objects import OwnedObjects
from paceline_operator.kubernetes_api.pod_links import PodLinks
from paceline_operator.objects import labels, pods
from paceline_operator.objects.pods import PodBuilder, Subject
from paceline_operator.scheduling.kueue.workloads import Queueing, Workloads
from paceline_operator.scheduling.pod_groups import PodGroups
from paceline_operator.settings import OperatorConfig
from paceline_operator.watches.training_cache import TrainingCache

# The API server's words for requests that do not fit a LimitRange, or the default limit that it sets.
LIMIT_RANGE = re.compile(r"usage per (Container|Pod)|limit to request ratio|must be less than or equal to \S+ limit")
QUOTA_ON_LIMITS = re.compile(r"failed quota: .*must specify .*limits\.")
Markers = Mapping[Role, Mapping[str, str] | None]  # The labels of the markers that each role's pods must avoid.
log = logging.getLogger("paceline.operator")


class Applier:
    """An executor of decisions. It caches each API response, so that the next decision sees the changes just made."""

    def __init__(self, cluster: Cluster, cache: TrainingCache, links: PodLinks, settings: OperatorConfig) -> None:
        self._cluster = cluster
        self._cache = cache
        self._links = links
        self.owned_objects = OwnedObjects(cluster, settings)
        self.certificates = CertificateRotation(cluster)
        self.workloads = Workloads(cluster)
        self._pod_groups = PodGroups(cluster)
        self._markers = MarkerPods(cluster)

    async def apply(
        self,
        training: Object,
        subject: Subject,
        observed: Observed,
        decision: Decision,
        earlier: Sequence[Mapping[str, Any]],
        queueing: Queueing,
    ) -> bool:
        """Carry out a decision. No pod is created until those of an earlier training with this name are gone.

        Return True if any pod was removed immediately, as finished pods are, so that it can be replaced now. Raises
        ObjectRefused or Conflict.
        """
        key = Key(subject.namespace, subject.name)
        if decision.remove:
            await self._cluster.delete_training(key, subject.uid)
            return False
        changes = _metadata_changes(subject, observed, decision)
        _, unreleased = await for_each(changes, lambda change: self._change_metadata(key, *change))
        if unreleased is not None and not isinstance(unreleased, CallFailed):
            raise unreleased
        kill = (*decision.kill, *clear(observed, [item["pod"] for item in earlier if item["pod"] is not None]).kill)
        overdue = {p.uid for p in kill}
        gone, problem = await for_each(
            (*decision.delete, *kill), lambda p: self._delete(key, p, 0 if p.uid in overdue else decision.delete_grace)
        )
        orders = _orders(subject, observed, decision, self._links.order_key)
        _, unsent = await for_each(orders, lambda order: self._order(key, *order))
        unchanged = unsent or unreleased
        problem = problem or unchanged
        if decision.create and not earlier:
            secret = self.certificates.last_seen(subject)
            trusted = any(p.phase == "Running" for p in observed.current)
            await self.owned_objects.create(subject, secret, runs=observed.state.formed, trusted=trusted)
            # The certificates may have expired during a suspension.
            await self.certificates.update(training, subject, time.time())
            await self._create_all(subject, observed, decision.create, queueing)
        elif observed.pods and observed.state.result is None:
            await self.owned_objects.update(subject)
        if isinstance(problem, CallFailed):  # Raised only now, so that the other pods are still replaced.
            raise ObjectRefused.retryable(problem, "change a pod" if problem is unchanged else "delete a pod")
        if problem is not None:
            raise problem
        if any(gone):
            return True
        await self.workloads.apply(training, subject, observed, queueing)
        await self._pod_groups.release(subject, observed)
        if not decision.create:
            await self._markers.release(key, observed)
        return False

    def forget(self, key: Key) -> None:
        """Drop the state kept for a deleted training."""
        self.owned_objects.forget(key)
        self.certificates.forget(key)
        self.workloads.forget(key)
        self._pod_groups.forget(key)
        self._markers.forget(key)

    async def _create_all(
        self, subject: Subject, observed: Observed, replicas: Sequence[tuple[Role, int]], queueing: Queueing
    ) -> None:
        roles = {role for role, _ in replicas}
        admitted = await self.workloads.placements(queueing, roles)
        gang = await self._pod_groups.create(subject, observed)
        markers = await self._mark_excluded_nodes(subject, observed, roles)
        builder = _builders(subject, observed, markers, self._links.order_key)
        state = observed.state
        is_standby = state.broken is not None

        # Without a way to read a namespace's policies, pods first ask for what an ordinary Job would get.
        allows_root = subject.spec.runs_command and observed.settings.allows_root

        def pod(role: Role, ordinal: int, resources: ServerResources) -> Object:
            replica = labels.replica_name(role, ordinal)
            built = builder(role, resources, allows_root).pod(
                ordinal, state.incarnation(replica, observed.now), state.in_a_row(replica), is_standby
            )
            for placement in (*admitted[role], *gang):
                built = placement.added_to(built)
            return built

        of_accounts: dict[str, list[str]] = {}

        async def with_secrets(built: Object) -> Object:
            """Add the service account's pull secrets to a pod that lists only those of the runtime image.

            The API server adds the service account's secrets only to a pod that lists none.
            """
            own = [secret["name"] for secret in built["spec"].get("imagePullSecrets", ())]
            if not (observed.state.injection and own and tuple(own) == observed.state.injection.pull_secrets):
                return built
            account = built["spec"].get("serviceAccountName", "")
            if account not in of_accounts:
                of_accounts[account] = await self._cluster.default_pull_secrets(built)
            return {**built, "spec": injection.with_pull_secrets(built["spec"], of_accounts[account])}

        async def create(replica: tuple[Role, int], resources: ServerResources = ServerResources.REQUESTS) -> None:
            nonlocal allows_root
            asks_for_root = allows_root
            try:
                await self._create(subject, await with_secrets(pod(*replica, resources)))
            except ObjectRefused as refusal:
                needs_limits = QUOTA_ON_LIMITS.search(str(refusal))
                has_defaults = replica[0] is not Role.WORKER and resources is ServerResources.REQUESTS
                if asks_for_root and refusal.is_by_policy:
                    allows_root = False
                    await create(replica, resources)
                elif has_defaults and (needs_limits or LIMIT_RANGE.search(str(refusal))):
                    await create(replica, ServerResources.LIMITS if needs_limits else ServerResources.NONE)
                else:
                    raise

        _, refused = await for_each(replicas, create, stops=True)
        if refused is not None:
            raise refused

    async def _mark_excluded_nodes(self, subject: Subject, observed: Observed, roles: Set[Role]) -> Markers:
        """Create markers on the nodes that new pods may not use, if the cluster has Karpenter. Return their labels."""
        markers: dict[Role, Mapping[str, str] | None] = {}
        for role in roles if observed.has_karpenter else ():
            if nodes := bad_nodes.excluded(observed, role):
                pod = PodBuilder(subject, role, observed.state.attempt).pod(0)
                markers[role] = await self._markers.create(
                    Key(subject.namespace, subject.name), subject.uid, pod, nodes
                )
        return markers

    async def _create(self, subject: Subject, pod: Object) -> None:
        created = await self._cluster.create_pod(pod)
        if created is None:
            name = pod["metadata"]["name"]
            existing = await self._cluster.pod(subject.namespace, name)
            created = owned_objects.check_owner(existing, subject, "Pod", name)
            if not pod_view.has_its_labels(created):  # The Service and the watch cannot see this pod.
                await self._cluster.delete_pod(subject.namespace, name, created["metadata"]["uid"])
                if labels.TRAINING not in created["metadata"].get("labels", {}):  # The watch reports other edits.
                    self._cache.record_pod_edit(Key(subject.namespace, subject.name), created)
                raise Conflict
        self._cache.record_pod(Key(subject.namespace, subject.name), created)

    async def _order(self, key: Key, pod: Pod, metadata: Object) -> None:
        """Patch a stop or restart order into a pod's metadata, and then send it over the pod's link.

        If the API server refuses the patch, delete the pod so that it is recreated.
        """
        try:
            self._cache.record_pod(key, await self._cluster.patch_pod(key.namespace, pod.name, pod.version, metadata))
        except CallFailed as error:
            if error.is_server_side or not error.code:
                raise
            log.warning("%s/%s cannot restart in place, and is recreated: %s", key.namespace, pod.name, error)
            await self._delete(key, pod, grace=None)
        else:
            self._links.send_order(key, pod.uid, metadata["annotations"][labels.ORDER])

    async def _change_metadata(self, key: Key, pod: Pod, metadata: Object) -> None:
        """Patch a pod's labels or annotations. The training continues if the API server refuses that."""
        try:
            self._cache.record_pod(key, await self._cluster.patch_pod(key.namespace, pod.name, pod.version, metadata))
        except CallFailed as error:
            if error.is_server_side or not error.code:
                raise
            log.warning("%s/%s cannot be patched with %s: %s", key.namespace, pod.name, metadata, error)

    async def _delete(self, key: Key, pod: Pod, grace: int | None) -> bool:
        """Delete a pod. Return True if it was removed immediately."""
        response = await self._cluster.delete_pod(key.namespace, pod.name, pod.uid, grace)
        if response is None or response.get("kind") != "Pod":
            return False
        metadata = response["metadata"]
        gone = not metadata.get("deletionGracePeriodSeconds") and not metadata.get("finalizers")
        if "resourceVersion" in metadata:  # Absent for a pod that was not yet scheduled.
            self._cache.record_pod(key, response, gone)
        return gone


def _builders(
    subject: Subject, observed: Observed, markers: Markers, order_key: str
) -> Callable[[Role, ServerResources, bool], PodBuilder]:
    """Return a function that returns the builder of a role's pods in the current attempt."""

    @functools.cache
    def builder(role: Role, resources: ServerResources, allows_root: bool) -> PodBuilder:
        return PodBuilder(
            replace(subject, spec=slow_starts.for_new_pods(subject.spec, observed.state)),
            role,
            observed.state.attempt,
            resumes=resumption.resumes(observed),
            in_place=role is Role.COORDINATOR and observed.coordinator_was_lost,
            needs_dry_runs=resumption.needs_dry_run(observed),
            avoided=bad_nodes.avoided(observed),
            resources=resources,
            injected=observed.state.injection,
            excluded=bad_nodes.excluded(observed, role),
            allows_root=allows_root,
            markers=markers.get(role),
            order_key=order_key,
        )

    return builder


def _metadata_changes(subject: Subject, observed: Observed, decision: Decision) -> list[tuple[Pod, Object]]:
    """Return the patches that allow the deletion of pods that have succeeded, or else those for autoscalers."""
    if released := completion.to_release(observed, decision):
        return [(pod, {"labels": {labels.UNRECORDED: None}}) for pod in released]
    if decision.stop or decision.restart or decision.delete:  # A second change of one pod would be a conflict.
        return []
    return [(pod, {"annotations": each}) for pod, each in autoscaler_protection.changes(observed, subject.raw)]


def _orders(subject: Subject, observed: Observed, decision: Decision, order_key: str) -> list[tuple[Pod, Object]]:
    """Return the pods to stop or restart in place, each with the metadata patch that orders it to do so."""
    builder = _builders(subject, observed, {}, order_key)
    has_lost_peer = bool(decision.stop) and not in_place.workers_may_save(observed)
    orders = [
        (pod, pods.stop_order(pod.attempt, grace, observed.now, has_lost_peer and pod.is_worker, order_key))
        for pod, grace in decision.stop
    ]
    for pod in decision.restart:
        incarnation = observed.state.incarnation(pod.replica, observed.now)
        own = builder(pod.role, ServerResources.REQUESTS, False)
        orders.append((pod, own.restart_order(pod.ordinal, incarnation, None if pod.is_standby else observed.now)))
    return orders
