"""Applies a decision: deletes pods, and creates pods with the objects that they need."""

import time
from collections.abc import Mapping, Sequence
from typing import Any

from paceline_core.launch import Role
from paceline_operator.decisions import observe, resumption
from paceline_operator.decisions.decision import Decision, Observed, clear
from paceline_operator.decisions.observe import Pod
from paceline_operator.kubernetes_api import owned_objects
from paceline_operator.kubernetes_api.api_errors import CallFailed, Conflict, ObjectRefused
from paceline_operator.kubernetes_api.certificate_rotation import CertificateRotation
from paceline_operator.kubernetes_api.cluster import Cluster, Key, Object
from paceline_operator.kubernetes_api.concurrent_calls import for_each
from paceline_operator.kubernetes_api.owned_objects import OwnedObjects
from paceline_operator.objects import labels
from paceline_operator.objects.pods import PodBuilder, Subject
from paceline_operator.settings import Settings
from paceline_operator.watches.training_cache import TrainingCache


class Applier:
    """Puts each answer into the cache, so that the next decision knows what was done."""

    def __init__(self, cluster: Cluster, cache: TrainingCache, settings: Settings) -> None:
        self._cluster, self._cache = cluster, cache
        self.owned_objects, self.certificates = OwnedObjects(cluster, settings), CertificateRotation(cluster)

    async def apply(
        self, training: Object, subject: Subject, it: Observed, decision: Decision, earlier: Sequence[Mapping[str, Any]]
    ) -> bool:
        """Carry out a decision; pods of an earlier training of this name go first. Raises ObjectRefused, Conflict.

        Gives whether pods have gone at once, as those do that had ended: others can be made in their places.
        """
        key = Key(subject.namespace, subject.name)
        if decision.remove:
            await self._cluster.delete_training(key, subject.uid)
            return False
        kill = (*decision.kill, *clear(it, [item["pod"] for item in earlier if item["pod"] is not None]).kill)
        overdue = {p.uid for p in kill}
        gone, problem = await for_each((*decision.delete, *kill), lambda p: self._delete(key, p, p.uid in overdue))
        if decision.create and not earlier:
            secret, trusted = self.certificates.last_seen(subject), any(p.phase == "Running" for p in it.current)
            await self.owned_objects.create(subject, secret, runs=it.state.formed, trusted=trusted)
            await self.certificates.update(training, subject, time.time())  # they may have ended in a suspension
            await self._create_all(subject, it, decision.create)
        elif it.pods and it.state.result is None:
            await self.owned_objects.update(subject)
        if isinstance(problem, CallFailed):  # now: the others are replaced all the same
            raise ObjectRefused.for_now(problem, "delete a pod")
        if problem is not None:
            raise problem
        return any(gone)

    def forget(self, key: Key) -> None:
        """The training is gone."""
        self.owned_objects.forget(key)
        self.certificates.forget(key)

    async def _create_all(self, subject: Subject, it: Observed, replicas: Sequence[tuple[Role, int]]) -> None:
        how = {"resumes": resumption.resumes(it), "rehearses": resumption.rehearses(it)}
        in_place = Role.COORDINATOR if it.coordinator_was_lost else None
        roles = {role for role, _ in replicas}
        builders = {
            role: PodBuilder(subject, role, it.state.attempt, in_place=role is in_place, **how) for role in roles
        }

        def pod(role: Role, ordinal: int) -> Object:
            replica = labels.replica_name(role, ordinal)
            return builders[role].pod(ordinal, it.state.incarnation(replica, it.now), it.state.in_a_row(replica))

        _, refused = await for_each(replicas, lambda replica: self._create(subject, pod(*replica)), stops=True)
        if refused is not None:
            raise refused

    async def _create(self, subject: Subject, pod: Object) -> None:
        made = await self._cluster.create_pod(pod)
        if made is None:
            name = pod["metadata"]["name"]
            found = await self._cluster.pod(subject.namespace, name)
            made = owned_objects.check_owner(found, subject, "Pod", name)
            if not observe.has_its_labels(made):  # the Service and the watch do not see it any more
                await self._cluster.delete_pod(subject.namespace, name, made["metadata"]["uid"])
                if labels.TRAINING not in made["metadata"].get("labels", {}):  # of other edits the watch has told
                    self._cache.tell_pod_edit(Key(subject.namespace, subject.name), made)
                raise Conflict
        self._cache.tell_pod(Key(subject.namespace, subject.name), made)

    async def _delete(self, key: Key, pod: Pod, at_once: bool) -> bool:
        """Delete a pod; gives whether it has gone at once."""
        left = await self._cluster.delete_pod(key.namespace, pod.name, pod.uid, at_once)
        if left is None or left.get("kind") != "Pod":
            return False
        metadata = left["metadata"]
        gone = not metadata.get("deletionGracePeriodSeconds") and not metadata.get("finalizers")
        if "resourceVersion" in metadata:  # not of one that had no node yet
            self._cache.tell_pod(key, left, gone)
        return gone
