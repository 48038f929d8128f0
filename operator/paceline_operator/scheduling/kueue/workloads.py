"""Read and write the Workloads of queued trainings.

The operator owns the Workload, because Kueue's pod groups would deadlock: Kueue keeps a failed pod until its
replacement exists, and the replacement needs that pod's name.

The quota must stay reserved until the pods of a deleted training are gone. So the pods name the Workload as a second
owner, and the Workload has the finalizer `foregroundDeletion`, with which the garbage collector deletes it after its
dependents. Kubernetes removes that finalizer itself, so a deletion does not need the operator.
"""

import asyncio
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from http import HTTPStatus

from paceline_core.lifecycle.launch import Role
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.pod_view import Trouble
from paceline_operator.kubernetes_api.api_errors import NOT_FOUND, CallFailed, ObjectRefused
from paceline_operator.kubernetes_api.cluster import Cluster, Key, Object
from paceline_operator.objects.pods import Subject
from paceline_operator.scheduling.kueue import admission, request
from paceline_operator.scheduling.kueue.admission import UNAVAILABLE, QueueRequest, WorkloadAction
from paceline_operator.scheduling.kueue.request import API_VERSION, QUEUE_LABEL, TIME_LIMIT_LABEL
from paceline_operator.scheduling.kueue.workload import Workload
from paceline_operator.scheduling.placement import Placement

PLURAL = "workloads"
STATUS_FIELD = "workload"  # In the training's status, it records that the training runs on Kueue's quota.
FRESH_SECONDS = 30.0  # A Workload is read again after this long, in case the watch missed a change.
NOT_INSTALLED = (
    f"the training has the label {QUEUE_LABEL}, but the cluster has no Workload of {API_VERSION}: install Kueue 0.15 "
    "or later, or remove the label"
)


@dataclass(frozen=True)
class Queueing:
    """One training's state in Kueue. The defaults describe a training without a queue."""

    request: QueueRequest | None = None  # None also if the Workload could not be read.
    workload: Workload | None = None
    hold: Trouble | None = None
    error: str | None = None  # Why the Workload could not be read.
    status: Mapping[str, str] = field(default_factory=dict)  # Fields for the training's status.


class Workloads:
    """The manager of Workloads. The methods that act raise ObjectRefused or Conflict."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._known: dict[Key, tuple[float, Workload]] = {}  # (monotonic time of the read, Workload)
        self._changed = set[Key]()
        self.in_use = asyncio.Event()  # Set once a Workload has been seen. Most clusters have none to watch.

    def changed(self, key: Key) -> None:
        """Note that the watch has reported a change to this training's Workload."""
        self._changed.add(key)

    def forget(self, key: Key) -> None:
        """Drop the state kept for a deleted training."""
        self._known.pop(key, None)
        self._changed.discard(key)

    async def observe(self, training: Object, subject: Subject, observed: Observed) -> Queueing:
        """Read the training's Workload, and return its state in Kueue.

        A training that started without a queue keeps running without one.
        """
        training_labels = training["metadata"].get("labels", {})
        queue = training_labels.get(QUEUE_LABEL) or None
        waiting = admission.is_waiting(observed)
        if STATUS_FIELD not in training.get("status", {}) and not (queue and waiting):
            return Queueing()
        status = {STATUS_FIELD: request.name(subject)}
        try:
            workload = await self._read(subject)
        except CallFailed as error:  # An error is not an eviction, so pods that run keep running.
            message = f"cannot read its Kueue Workload (will retry): {error.message}"
            return Queueing(hold=Trouble(UNAVAILABLE, message) if waiting else None, error=message, status=status)
        if workload is None and queue is None and waiting:
            return Queueing()
        wanted = QueueRequest(queue, request.digest(subject, training_labels))
        return Queueing(wanted, workload, admission.hold(observed, wanted, workload), status=status)

    async def apply(self, training: Object, subject: Subject, observed: Observed, queueing: Queueing) -> None:
        """Create, update or delete the Workload, as the training's state requires."""
        if queueing.request is None:
            return
        step = admission.next_step(observed, queueing.request, queueing.workload)
        if step is None:
            return
        self.changed(Key.of(training))
        try:
            if step is WorkloadAction.CREATE:
                await self._create(subject, training["metadata"], admission.broken_nodes(observed))
            elif step is WorkloadAction.DELETE:
                await self._cluster.delete_extension(API_VERSION, PLURAL, subject.namespace, request.name(subject))
            else:
                await self._cluster.write_extension_status(PLURAL, step.item)
        except CallFailed as error:
            message = f"cannot write its Kueue Workload (will retry): {error.message}"
            raise ObjectRefused(UNAVAILABLE, NOT_INSTALLED if error.code == NOT_FOUND else message) from error

    async def placements(self, queueing: Queueing, roles: Collection[Role]) -> dict[Role, list[Placement]]:
        """Return what the admission adds to the pods of each role."""
        if queueing.error is not None:
            raise ObjectRefused(UNAVAILABLE, queueing.error)
        workload = queueing.workload
        if workload is None:
            return {role: [] for role in roles}
        names = {name for role in roles for name in workload.flavors(role)}
        flavors = {name: await self._cluster_wide(API_VERSION, "ResourceFlavor", name) for name in names}
        return {
            role: workload.placements(role, [flavors[name].get("spec", {}) for name in workload.flavors(role)])
            for role in roles
        }

    async def _read(self, subject: Subject) -> Workload | None:
        key = Key(subject.namespace, subject.name)
        name = request.name(subject)
        if key in self._known and key not in self._changed:
            read_at, known = self._known[key]
            if known.item["metadata"]["name"] == name and time.monotonic() - read_at < FRESH_SECONDS:
                return known
        self.forget(key)  # Before the call, so that a change during it causes another read.
        item = await self._cluster.extension(API_VERSION, PLURAL, subject.namespace, name)
        if item is None:
            return None
        item["metadata"].pop("managedFields", None)
        self._known[key] = time.monotonic(), Workload(item)
        self.in_use.set()
        return Workload(item)

    async def _create(self, subject: Subject, metadata: Object, excluded: Sequence[str]) -> None:
        training_labels = metadata["labels"]
        if (limit := training_labels.get(TIME_LIMIT_LABEL)) is not None and request.count(limit) is None:
            raise ObjectRefused(
                UNAVAILABLE, f"the label {TIME_LIMIT_LABEL} is {limit!r}: set it to a number of seconds"
            )
        if reference := request.priority_class(subject, training_labels):
            api_version = API_VERSION if reference["group"] == request.GROUP else f"{reference['group']}/v1"
            priority = (await self._cluster_wide(api_version, reference["kind"], reference["name"]))["value"]
        else:
            priority = await self._default_priority()
        await self._cluster.create_extension(PLURAL, request.workload(subject, metadata, priority, excluded))
        self.in_use.set()

    async def _default_priority(self) -> int:
        """Return the value of the cluster's default PriorityClass, or 0 if the operator sees none."""
        try:
            classes = await self._cluster.priority_classes()
        except CallFailed as error:
            if error.code != HTTPStatus.FORBIDDEN:
                raise
            classes = []
        return min((int(each["value"]) for each in classes if each.get("globalDefault")), default=0)

    async def _cluster_wide(self, api_version: str, kind: str, name: str) -> Object:
        plural = kind.lower() + ("es" if kind.endswith("s") else "s")
        try:
            item = await self._cluster.extension(api_version, plural, None, name)
        except CallFailed as error:
            raise ObjectRefused(UNAVAILABLE, f"cannot read the {kind} {name} (will retry): {error.message}") from error
        if item is None:
            raise ObjectRefused(UNAVAILABLE, f"the {kind} {name} does not exist: create it, or name another")
        return item
