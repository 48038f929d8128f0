"""A training's pods. Pure: plain objects; no builder edits its input."""

import hashlib
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from paceline_core import metric_series, validation
from paceline_core.launch import NEWEST, PREFIX, Launch, Role
from paceline_core.pod_template import GPU, GRACE_SECONDS, TRAINER_CONTAINER
from paceline_core.spec import Level, TrainingSpec, Transport
from paceline_operator.decisions.decision import servers_of
from paceline_operator.objects import credentials, labels, pod_templates, quantity
from paceline_operator.objects.pod_templates import OUTPUT_FOLDER, SERVER_CONTAINER, named

Object = dict[str, Any]
WIRE_PORT, METRICS_PORT = 7070, 9090
EVERYWHERE = "[::]"  # of IPv4 and IPv6
TLS_FOLDER, SHARED_MEMORY_FOLDER = "/var/run/paceline/tls", "/dev/shm"  # noqa: S108 - the pod's own
TLS_VOLUME, SHARED_MEMORY_VOLUME = "paceline-tls", "paceline-shm"
TERMINATION_LOG = "/dev/termination-log"
ROOT = 0  # a user's number
# For a Prometheus that finds pods by annotation.
SCRAPE_ANNOTATIONS = {"prometheus.io/scrape": "true", "prometheus.io/port": str(METRICS_PORT)}
# -P: a file in the working folder, such as a resource.py of the user's, is not what our processes import.
ENTRYPOINT = ["python", "-P", "-m", "paceline.entrypoint"]
SERVER = ["python", "-P", "-m", "paceline.server"]
NODE = {"name": PREFIX + "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}


@dataclass(frozen=True)
class Subject:
    """The training that objects are made for."""

    name: str
    namespace: str
    uid: str
    spec: TrainingSpec
    raw: Mapping[str, Any]  # the resource's `spec`, whose pod templates are passed through as they are
    scalings: int = 0  # how often it has begun anew with another number of workers

    @classmethod
    def of(cls, training: Object) -> "Subject":
        """From the resource. Raises SpecError; for odd templates KeyError, TypeError, AttributeError or ValueError."""
        metadata, raw = training["metadata"], pod_templates.without_nulls(training["spec"])
        spec = validation.training({**training, "spec": raw}).spec
        scalings = training.get("status", {}).get("scalings", 0)
        return cls(metadata["name"], metadata["namespace"], metadata["uid"], spec, raw, scalings)

    @property
    def metadata(self) -> Object:
        """What the metadata of every object has."""
        owner = {
            "apiVersion": f"{labels.GROUP}/{labels.VERSION}",
            "kind": labels.KIND,
            "name": self.name,
            "uid": self.uid,
            "controller": True,
        }
        return {"namespace": self.namespace, "labels": labels.of_training(self.name), "ownerReferences": [owner]}


class PodBuilder:
    """The pods of one role in one attempt. What they have in common is built once, and shared by them.

    With `resumes` they go on from the newest checkpoint, if there is one; `in_place`: workers know a coordinator before
    this one; `rehearses`: the script needs a batch of epochs that pass.
    """

    def __init__(
        self,
        it: Subject,
        role: Role,
        attempt: int,
        resumes: bool = False,
        in_place: bool = False,
        rehearses: bool = False,
    ) -> None:
        template = pod_templates.of_role(it.spec, it.raw, role)
        self._it, self._role, self._attempt, self._metadata = it, role, attempt, template.get("metadata", {})
        given = named(template["spec"], TRAINER_CONTAINER if role is Role.WORKER else SERVER_CONTAINER)
        launch = replace(
            _launch(it, role, attempt, pod_templates.mounts(given)),
            grace=float(template["spec"].get("terminationGracePeriodSeconds", GRACE_SECONDS)),
            resume=NEWEST if resumes else None, in_place=in_place, rehearses=rehearses,
        )  # fmt: skip
        self._launch, self._main = launch, _confined(_container(it, given, launch))
        self._spec = _pod_spec(it, template["spec"], self._main)
        own = len(self._main["env"]) - len(given.get("env", ()))  # what the template says comes last, and stays
        self._places = {variable["name"]: place for place, variable in enumerate(self._main["env"][:own])}

    def pod(self, ordinal: int, incarnation: int = 0, failures: int = 0) -> Object:
        """The pod of one replica; `failures`: of pods before it, in a row."""
        it, role, name = self._it, self._role, labels.pod_name(self._it.name, self._role, ordinal)
        main = {**self._main, "env": list(self._main["env"])}
        for variable, value in self._launch.of_replica(ordinal, incarnation).items():
            if variable in self._places:
                main["env"][self._places[variable]] = {"name": variable, "value": value}
        own = {labels.INCARNATION: str(incarnation)} | ({labels.FAILURES: str(failures)} if failures else {})
        scraped, annotations = (labels.SCRAPED, SCRAPE_ANNOTATIONS) if _is_scraped(it.spec, role) else ({}, {})
        names = labels.of_pod(it.name, role, ordinal, self._attempt)
        return {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                **it.metadata,
                "name": name,
                "labels": {**scraped, **self._metadata.get("labels", {}), **names},
                "annotations": {**annotations, **self._metadata.get("annotations", {}), **own},
            },
            "spec": {
                **self._spec,
                "containers": [main if c is self._main else c for c in self._spec["containers"]],
                "volumes": [*self._spec["volumes"], *_certificate_volume(it, role, ordinal)],
                "hostname": name,
            },
        }


def problems(it: Subject) -> list[str]:
    """What is wrong with the templates that only the operator can find; raises an error if a pod cannot be made."""
    out = []
    for path, role in (("workers", Role.WORKER), (it.spec.member, servers_of(it.spec)[0][0])):
        spec, where = pod_templates.of_role(it.spec, it.raw, role)["spec"], f"spec.{path}.template.spec"
        taken = {v.get("name") for v in spec.get("volumes", ())} & {TLS_VOLUME, SHARED_MEMORY_VOLUME}
        out += [f"{where}.volumes: the name {name} is Paceline's own; choose another" for name in sorted(taken)]
        out += [wrong for container in spec["containers"] for wrong in _wrong_container(container, where)]
        names = [c["name"] for c in spec["containers"]]
        if role is not Role.WORKER and SERVER_CONTAINER not in names:
            out.append(f"{where}.containers: needs one named `{SERVER_CONTAINER}`; found: {', '.join(names)}")
        if role is Role.WORKER and not named(spec, TRAINER_CONTAINER).get("image"):
            out.append(f"{where}.containers[{TRAINER_CONTAINER}].image: is required in a cluster")
        if not out:
            PodBuilder(it, role, 0).pod(0)
    security = it.spec.security
    if security.transport is Transport.TLS and security.certificate_seconds < credentials.LEAST_SECONDS:
        least = f"{credentials.LEAST_SECONDS:g}"
        out.append(
            f"spec.security.certificateSeconds: is {security.certificate_seconds:g}; in a cluster at least {least}"
        )
    place = None if out else pod_templates.place_problem(it.spec, it.raw)
    return out if place is None else [place]


def _wrong_container(container: Mapping[str, Any], where: str) -> list[str]:
    place = f"{where}.containers[{container['name']}]"
    own = [e["name"] for e in container.get("env", ()) if e["name"].startswith(PREFIX)]
    out = [f"{place}.env: {name} is set by the operator" for name in own]
    try:
        quantity.number(_limits(container).get("cpu", 0))
    except ValueError as error:
        out.append(f"{place}.resources.limits.cpu: {error}")
    return out


def training_id(uid: str, attempt: int) -> str:
    """Another for each attempt, so that a straggler of an earlier one is refused: 32 hexadecimal digits."""
    return hashlib.sha256(f"{uid}/{attempt}".encode()).hexdigest()[:32]


def _launch(it: Subject, role: Role, attempt: int, mounts: set[str]) -> Launch:
    names = [labels.pod_name(it.name, r, i) for r, i in servers_of(it.spec)]
    extra = {}
    if role is Role.WORKER:
        if it.spec.workers.processes > 1:
            extra[PREFIX + "PROCESSES"] = str(it.spec.workers.processes)
        if it.spec.workers.has_devices:
            extra[PREFIX + "GPUS"] = str(it.spec.workers.gpus or it.spec.workers.processes)
    return Launch(
        role=role,
        ordinal=0,
        training=it.name,
        training_id=training_id(it.uid, attempt),
        spec=it.spec,
        servers=tuple(f"{name}.{it.name}.{it.namespace}.svc:{WIRE_PORT}" for name in names),
        replaced=it.spec.replaces_alone,
        listen=f"{EVERYWHERE}:{WIRE_PORT}",
        metrics=f"{EVERYWHERE}:{METRICS_PORT}",
        tls=TLS_FOLDER if it.spec.security.transport is Transport.TLS else None,
        output=OUTPUT_FOLDER if OUTPUT_FOLDER in mounts else None,
        termination_log=TERMINATION_LOG,
        extra=extra,
    )


def _container(it: Subject, given: Mapping[str, Any], launch: Launch) -> Object:
    """The container that trains or serves, with Paceline's environment around what the template says."""
    command = list(given.get("command", ())) if launch.role is Role.WORKER else SERVER
    environment = {"PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": str(_threads(given, it.spec))} | launch.to_environment()
    own = {e["name"] for e in given.get("env", ())}
    out = {
        **given,
        "command": [*ENTRYPOINT, *command],
        "env": [
            *({"name": k, "value": v} for k, v in environment.items() if k not in own),
            NODE,
            *given.get("env", ()),
        ],
        "ports": [*given.get("ports", ()), *_ports(launch, it.spec)],
        "terminationMessagePath": TERMINATION_LOG,
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }
    mounts = [*given.get("volumeMounts", ())]
    if launch.tls:
        mounts.append({"name": TLS_VOLUME, "mountPath": TLS_FOLDER, "readOnly": True})
    if _needs_shared_memory(given):
        mounts.append({"name": SHARED_MEMORY_VOLUME, "mountPath": SHARED_MEMORY_FOLDER})
    if mounts:
        out["volumeMounts"] = mounts
    return out


def _ports(launch: Launch, spec: TrainingSpec) -> list[Object]:
    """The wire of a server; the metrics of each process of a worker: metrics, metrics-1, ..."""
    if launch.role is not Role.WORKER:
        return [{"name": "wire", "containerPort": WIRE_PORT}, {"name": "metrics", "containerPort": METRICS_PORT}]
    names = ("metrics", *(f"metrics-{i}" for i in range(1, spec.workers.processes)))
    return [{"name": name, "containerPort": METRICS_PORT + i} for i, name in enumerate(names)]


def _threads(container: Mapping[str, Any], spec: TrainingSpec) -> int:
    """CPU threads of each process: its part of the CPU limit; 1 without a limit, as torchrun does."""
    limit = quantity.number(_limits(container).get("cpu", 0))
    processes = spec.workers.processes if container["name"] == TRAINER_CONTAINER else 1
    return max(1, math.floor(limit / processes))


def _needs_shared_memory(container: Mapping[str, Any]) -> bool:
    """Data loaders and NCCL use /dev/shm, of which a container has 64 MiB: GPU pods get more, unless they mount it."""
    gpus = any(map(GPU.fullmatch, _limits(container))) or container.get("resources", {}).get("claims")
    return bool(gpus) and SHARED_MEMORY_FOLDER not in pod_templates.mounts(container)


def _limits(container: Mapping[str, Any]) -> Mapping[str, Any]:
    limits: Mapping[str, Any] = container.get("resources", {}).get("limits", {})
    return limits


def _pod_spec(it: Subject, given: Mapping[str, Any], main: Object) -> Object:
    """What the template says, with this main container, and with what all pods of a training have."""
    spec = {**given, "containers": [main if c["name"] == main["name"] else _confined(c) for c in given["containers"]]}
    if "initContainers" in spec:
        spec["initContainers"] = [_confined(c) for c in spec["initContainers"]]
    mounted = {m.get("name") for c in spec["containers"] for m in c.get("volumeMounts", ())}
    memory = [{"name": SHARED_MEMORY_VOLUME, "emptyDir": {"medium": "Memory"}}] * (SHARED_MEMORY_VOLUME in mounted)
    return {
        "enableServiceLinks": False,
        "automountServiceAccountToken": False,
        **spec,
        "volumes": [*spec.get("volumes", ()), *memory],
        "restartPolicy": "Never",
        "subdomain": it.name,
        "securityContext": _pod_security(spec),
    }


def _certificate_volume(it: Subject, role: Role, ordinal: int) -> list[Object]:
    if it.spec.security.transport is not Transport.TLS:
        return []
    name, items = labels.secret_name(it.name, it.uid), credentials.items(it.spec, role, ordinal)
    return [{"name": TLS_VOLUME, "secret": {"secretName": name, "items": items}}]


def _pod_security(spec: Mapping[str, Any]) -> Object:
    """What Pod Security *restricted* asks of a pod, where the template does not say otherwise."""
    given, containers = spec.get("securityContext", {}), (*spec["containers"], *spec.get("initContainers", ()))
    users = [given.get("runAsUser"), *(c["securityContext"].get("runAsUser") for c in containers)]
    not_root = {} if ROOT in users else {"runAsNonRoot": True}  # with it the kubelet starts no root
    return {**not_root, "seccompProfile": {"type": "RuntimeDefault"}, **given}


def _confined(container: Mapping[str, Any]) -> Object:
    """What Pod Security *restricted* asks of a container, where the template does not say otherwise."""
    given = container.get("securityContext", {})
    confined: Object = {"capabilities": {"drop": ["ALL"]}}
    if not (given.get("privileged") or "CAP_SYS_ADMIN" in given.get("capabilities", {}).get("add", ())):
        confined["allowPrivilegeEscalation"] = False  # beside these the API server refuses it
    return {**container, "securityContext": {**confined, **given}}


def _is_scraped(spec: TrainingSpec, role: Role) -> bool:
    """At level Aggregated the servers tell of the workers."""
    return role is not Role.WORKER or metric_series.level(spec) is not Level.AGGREGATED
