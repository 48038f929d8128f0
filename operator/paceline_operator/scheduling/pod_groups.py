"""Create and delete the PodGroups of trainings with `spec.gang`.

Whenever all pods are recreated they get a new PodGroup, so a group's size never changes and a scheduler sees them as
new. A restart in place keeps the group, because a pod cannot move to another.
"""

from collections import Counter

from paceline_core.lifecycle.launch import pods_of
from paceline_core.manifest import quantity, role_templates
from paceline_operator.inputs.observed import Observed
from paceline_operator.kubernetes_api.api_errors import NOT_FOUND, CallFailed, ObjectRefused
from paceline_operator.kubernetes_api.cluster import Cluster, Key
from paceline_operator.objects import pods
from paceline_operator.objects.pods import Subject
from paceline_operator.scheduling.gangs import SCHEDULERS
from paceline_operator.scheduling.gangs.interface import GangGroup, Scheduler
from paceline_operator.scheduling.placement import Placement

PLURAL = "podgroups"
UNAVAILABLE = "GangUnavailable"  # A status reason.


class PodGroups:
    """The manager of PodGroups. Its methods raise ObjectRefused."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._deleted: dict[Key, str] = {}  # The last group that was deleted, which saves repeating the call.

    async def create(self, subject: Subject, observed: Observed) -> list[Placement]:
        """Create this attempt's PodGroup unless it exists, and return the `Placement` that adds pods to the group."""
        gang = subject.spec.gang
        if gang is None:
            return []
        scheduler = SCHEDULERS[gang.scheduler]
        generation = observed.state.generation_of_pods
        workers = subject.raw["workers"]["template"]
        counts = Counter(role for role, _ in pods_of(observed.as_started.spec))
        pod_sets = [(role_templates.of_role(subject.spec, subject.raw, role)["spec"], n) for role, n in counts.items()]
        group = GangGroup(
            name=_name(subject, generation),
            size=counts.total(),
            queue=gang.queue,
            priority_class=workers["spec"].get("priorityClassName"),
            has_finished_members=bool(observed.ended_workers),
            labels=workers.get("metadata", {}).get("labels", {}),
            requests=quantity.total_requests(pod_sets),
        )
        if generation:
            await self._delete(subject, scheduler, generation - 1)
        if not await self._create(subject, scheduler, group):
            raise ObjectRefused(
                UNAVAILABLE,
                f"spec.gang.scheduler is {gang.scheduler}, but the cluster has no PodGroup of "
                f"{scheduler.api_versions[0]}: {scheduler.setup}, or recreate the training without spec.gang",
            )
        return [scheduler.placement(group)]

    async def release(self, subject: Subject, observed: Observed) -> None:
        """Delete the PodGroup of a suspended or finished training, so that it leaves the scheduler's queue."""
        state = observed.state
        has_stopped = state.suspended or state.result is not None
        if subject.spec.gang and has_stopped and state.start is not None and not any(p.runs for p in observed.pods):
            await self._delete(subject, SCHEDULERS[subject.spec.gang.scheduler], state.generation_of_pods)

    def forget(self, key: Key) -> None:
        """Drop the state kept for a deleted training."""
        self._deleted.pop(key, None)

    async def _create(self, subject: Subject, scheduler: Scheduler, group: GangGroup) -> bool:
        """Create the PodGroup. Return False if the cluster serves none of the scheduler's API versions."""
        spec = {name: value for name, value in scheduler.spec(group).items() if value is not None}
        body = {"kind": "PodGroup", "metadata": {**subject.metadata, "name": group.name}, "spec": spec}
        for api_version in scheduler.api_versions:
            try:
                await self._cluster.create_extension(PLURAL, {"apiVersion": api_version, **body})
                return True
            except CallFailed as error:
                if error.code != NOT_FOUND:
                    raise ObjectRefused(
                        UNAVAILABLE, f"cannot create a PodGroup (will retry): {error.message}"
                    ) from error
        return False

    async def _delete(self, subject: Subject, scheduler: Scheduler, generation: int) -> None:
        key = Key(subject.namespace, subject.name)
        name = _name(subject, generation)
        if self._deleted.get(key) == name:
            return
        try:
            for api_version in scheduler.api_versions:
                await self._cluster.delete_extension(api_version, PLURAL, subject.namespace, name)
        except CallFailed as error:
            raise ObjectRefused(UNAVAILABLE, f"cannot delete a PodGroup (will retry): {error.message}") from error
        self._deleted[key] = name


def _name(subject: Subject, generation: int) -> str:
    """Return a name that is unique to the generation and, as a label's value must be, at most 63 characters long."""
    return f"{subject.name}-{pods.training_id(subject.uid, generation)[:8]}"
