"""Build a training's pods as plain dicts. Pure: no builder modifies its input."""

import hashlib
import json
import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from paceline_core.lifecycle import command_variables, default_variables, devices, injection, secret_sources, signatures
from paceline_core.lifecycle import in_place as contract
from paceline_core.lifecycle.in_place import Order, OrderAction
from paceline_core.lifecycle.injection import Injection
from paceline_core.lifecycle.launch import LIMITED_DISK, NEWEST, PREFIX, ProcessSettings, Role, servers_of
from paceline_core.manifest import cluster_rules, quantity, record_policy, results_policy, role_templates, validation
from paceline_core.manifest.cluster_rules import LINK_PORT, RESULTS_VOLUME, SHARED_MEMORY_VOLUME, TLS_VOLUME, WIRE_PORT
from paceline_core.manifest.pod_template import GPU, GRACE_SECONDS, SERVER_CONTAINER, TRAINER_CONTAINER
from paceline_core.manifest.role_templates import OUTPUT_FOLDER, ServerResources, Templates, named
from paceline_core.manifest.run_policy import RestartStrategy
from paceline_core.reporting import metric_series
from paceline_core.spec import Level, TrainingSpec, Transport
from paceline_core.story import description
from paceline_operator.objects import credentials, labels, node_preferences, records, security_contexts
from paceline_operator.objects.records import RecordDefaults, RecordPlan

Object = dict[str, Any]
RENDEZVOUS_PORT = 23456  # As in a PyTorchJob, where a container's port with the name below replaces it.
RENDEZVOUS_PORT_NAME = "pytorchjob-port"
EVERYWHERE = "[::]"  # All IPv4 and IPv6 addresses.
TLS_FOLDER = "/var/run/paceline/tls"
ORDERS_FOLDER = "/var/run/paceline/orders"
SHARED_MEMORY_FOLDER = "/dev/shm"  # noqa: S108 - private to the pod
ORDERS_VOLUME = "paceline-orders"
RECORD_VOLUME = "paceline-record"
EMPTY_DIRS: dict[str, Object] = {SHARED_MEMORY_VOLUME: {"medium": "Memory"}, RESULTS_VOLUME: {}, RECORD_VOLUME: {}}
TERMINATION_LOG = "/dev/termination-log"
POD_MESSAGE_BYTES = 12 << 10  # The kubelet divides this among the termination messages of a pod's containers.
ADDED_CONTAINERS = 3  # Room for those that webhooks or `kubectl debug` add.
ENTRYPOINT = "paceline.entrypoint"
SERVER = "paceline.server"
NODE = {"name": PREFIX + "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
POD_ID = {"name": contract.POD_ID, "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}}
# The kubelet rewrites these files as soon as the pod changes.
ORDER_FILES = {contract.ORDER_FILE: f"metadata.annotations['{labels.ORDER}']", contract.ID_FILE: "metadata.uid"}
# The kubelet evaluates a container's references to these only once, so they would be stale after a restart in place.
OF_ONE_ATTEMPT = (labels.ATTEMPT, labels.INCARNATION, *(f"$({name})" for name in contract.VARIABLES))


@dataclass(frozen=True)
class Subject:
    """A parsed training, for which objects are built."""

    name: str
    namespace: str
    uid: str
    spec: TrainingSpec
    raw: Mapping[str, Any]  # The resource's `spec`, whose pod templates are passed through unchanged.
    scalings: int = 0  # Number of restarts with a different worker count.
    record: RecordPlan | None = None
    encoded_description: str = ""  # For the witnesses of the record.

    @classmethod
    def of(cls, training: Object, defaults: RecordDefaults | None = None) -> "Subject":
        """Parse the resource.

        Raises SpecError or, for malformed templates, KeyError, TypeError, AttributeError or ValueError.
        """
        metadata = training["metadata"]
        raw = role_templates.without_nulls(training["spec"])
        spec = validation.training({**training, "spec": raw}).spec
        scalings = training.get("status", {}).get("scalings", 0)
        subject = cls(metadata["name"], metadata["namespace"], metadata["uid"], spec, raw, scalings)
        with suppress(StopIteration):  # A template lacks its main container, which `problems` reports.
            record = records.plan(training, spec, raw, defaults or RecordDefaults())
            encoded = description.of_resource({**training, "spec": raw}, spec).to_variable() if record else ""
            return replace(subject, record=record, encoded_description=encoded)
        return subject

    @cached_property
    def templates(self) -> Templates:
        """Return the digest of the pod templates. It does not depend on the operator's version."""
        both = [self.raw["workers"]["template"], self.raw.get(self.spec.member, {}).get("template")]
        digest = hashlib.sha256(json.dumps(both, sort_keys=True).encode()).hexdigest()[:16]
        return Templates(digest, self.spec.workers.processes)

    @cached_property
    def tolerating(self) -> frozenset[Role]:
        """Return the roles whose template has its own toleration for an unreachable node."""
        roles = Role.WORKER, servers_of(self.spec)[0][0]
        templates = {role: role_templates.of_role(self.spec, self.raw, role) for role in roles}
        return frozenset(role for role in templates if node_preferences.tolerates_unreachable(templates[role]))

    @property
    def metadata(self) -> Object:
        """Return the metadata common to all of the training's objects."""
        owner = {
            "apiVersion": f"{labels.GROUP}/{labels.VERSION}",
            "kind": labels.KIND,
            "name": self.name,
            "uid": self.uid,
            "controller": True,
            "blockOwnerDeletion": True,  # A deletion in the foreground waits for this object.
        }
        return {"namespace": self.namespace, "labels": labels.of_training(self.name), "ownerReferences": [owner]}


class PodBuilder:
    """A builder for the pods of one role in one attempt. Their common parts are built once and shared.

    If `resumes` is True, the pods resume from the newest checkpoint, if there is one. `in_place` means that this
    coordinator replaces one that the workers knew. `needs_dry_runs` means that the script needs a batch in the epochs
    that a resume skips. `avoided` names the nodes to keep away from. `resources` says what to fill in for a server.
    With `injected`, the pods get a copy of Paceline. They may not use the `excluded` nodes at all. With `allows_root`,
    they run as their image's user, whoever that is, unless the template names one. `markers` are the labels of the
    pods that stand for the excluded nodes, if there are any. `order_key` is the key that signs orders.
    """

    def __init__(
        self,
        subject: Subject,
        role: Role,
        attempt: int,
        resumes: bool = False,
        in_place: bool = False,
        needs_dry_runs: bool = False,
        avoided: Sequence[str] = (),
        resources: ServerResources = ServerResources.REQUESTS,
        injected: Injection | None = None,
        excluded: Sequence[str] = (),
        allows_root: bool = False,
        markers: Mapping[str, str] | None = None,
        order_key: str = "",
    ) -> None:
        template = role_templates.of_role(subject.spec, subject.raw, role, resources)
        # An excluded node needs no preference, for which Karpenter before 1.5 would ignore the pod.
        avoided = [node for node in avoided if not (markers and node in excluded)]
        template = node_preferences.added_to(template, subject.spec, avoided)
        template = node_preferences.excluding(template, excluded, markers)
        self._subject = subject
        self._role = role
        self._attempt = attempt
        self._order_key = order_key
        self._metadata = template.get("metadata", {})
        container = named(template["spec"], TRAINER_CONTAINER if role is Role.WORKER else SERVER_CONTAINER)
        launch = replace(
            _launch(subject, role, attempt, role_templates.mounts(container)),
            grace=float(template["spec"].get("terminationGracePeriodSeconds", GRACE_SECONDS)),
            termination_log=container.get("terminationMessagePath") or TERMINATION_LOG,
            resume=NEWEST if resumes else None,
            in_place=in_place,
            needs_dry_runs=needs_dry_runs,
        )
        containers = len(template["spec"]["containers"]) + len(template["spec"].get("initContainers", ()))
        message_bytes = POD_MESSAGE_BYTES // (containers + bool(injected) + ADDED_CONTAINERS)
        launch = replace(launch, extra={**launch.extra, "PACELINE_TERMINATION_BYTES": str(message_bytes)})
        self._launch = launch
        self._takes_orders = _takes_orders(subject.spec, template["spec"])
        has_host_ipc = bool(template["spec"].get("hostIPC"))
        runs_runtime = role is Role.COORDINATOR and role_templates.coordinator_runs_runtime(subject.spec, injected)
        start = injection.IN_RUNTIME_IMAGE if runs_runtime else injection.start(injected.python if injected else None)
        main = _container(subject, container, launch, has_host_ipc, self._takes_orders, start)
        main = secret_sources.named_in(main, template["spec"].get("volumes", ()))
        takes_events = record_policy.VARIABLE in launch.extra or role is not Role.WORKER
        if takes_events and not (self._takes_orders or _has_link_port(template["spec"])):
            main["env"] = [{"name": contract.ADDRESS, "value": f"{EVERYWHERE}:{LINK_PORT}"}, POD_ID, *main["env"]]
        if injected and runs_runtime:
            main |= {"image": injected.image, "imagePullPolicy": injected.pull_policy}
        self._spec = _pod_spec(subject, template["spec"], main, allows_root and not runs_runtime)
        self._injected = injected
        if injected and runs_runtime:
            self._spec = injection.with_pull_secrets(self._spec, injected.pull_secrets)
        elif injected:
            self._spec = injection.added_to(self._spec, main["name"], injected)
        self._main = named(self._spec, main["name"])
        # The template's variables come last and are kept.
        self._own_variables = len(self._main["env"]) - len(container.get("env", ()))
        own = self._main["env"][: self._own_variables]
        self._env_index = {variable["name"]: index for index, variable in enumerate(own)}

    def pod(self, ordinal: int, incarnation: int = 0, failures: int = 0, is_standby: bool = False) -> Object:
        """Return one replica's pod. `failures` counts the consecutive failures of its earlier pods.

        A standby pod starts no process until it is ordered to.
        """
        subject = self._subject
        role = self._role
        name = labels.pod_name(self._subject.name, self._role, ordinal)
        main = {**self._main, "env": list(self._main["env"])}
        for variable, value in self._launch.of_replica(ordinal, incarnation).items():
            if variable in self._env_index:
                main["env"][self._env_index[variable]] = {"name": variable, "value": value}
        is_witness = labels.replica_name(role, ordinal) in record_policy.WITNESSES
        if is_witness and record_policy.VARIABLE in self._launch.extra:
            main["env"].insert(
                self._own_variables, {"name": description.VARIABLE, "value": subject.encoded_description}
            )
        own = {labels.INCARNATION: str(incarnation)} | ({labels.FAILURES: str(failures)} if failures else {})
        if self._injected:
            own[labels.INJECTION] = labels.of_injection(self._injected)
        if self._takes_orders:
            action = OrderAction.STOP if is_standby else OrderAction.START
            own[labels.ORDER] = Order(action=action, attempt=self._attempt, key=self._order_key).to_text()
        scraped, annotations = _scraping(subject.spec, role)
        names = labels.of_pod(subject.name, role, ordinal, self._attempt) | {labels.UNRECORDED: "true"}
        return {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                **subject.metadata,
                "name": name,
                "labels": {**scraped, **labels.merged(self._metadata.get("labels", {}), names)},
                "annotations": {**annotations, **self._metadata.get("annotations", {}), **own},
            },
            "spec": {
                **self._spec,
                "containers": [main if c is self._main else c for c in self._spec["containers"]],
                "volumes": [
                    *self._spec["volumes"],
                    *_certificate_volume(subject, role, ordinal),
                    *([_orders_volume()] if self._takes_orders else []),
                ],
                "hostname": name,
            },
        }

    def restart_order(self, ordinal: int, incarnation: int, now: float | None) -> Object:
        """Return the metadata patch that orders a pod of the previous attempt to restart in place for this attempt.

        `now` is None for a standby pod, which still counts as a new one.
        """
        environment = self._launch.to_environment() | self._launch.of_replica(ordinal, incarnation)
        variables = {name: environment[name] for name in contract.VARIABLES if name in environment}
        order = Order(
            action=OrderAction.START, attempt=self._attempt, time=now, variables=variables, key=self._order_key
        )
        annotations = {labels.ORDER: order.to_text(), labels.INCARNATION: str(incarnation), labels.FAILURES: None}
        return {"labels": {labels.ATTEMPT: str(self._attempt)}, "annotations": annotations}


def stop_order(attempt: int, grace: float, now: float, has_lost_peer: bool = False, key: str = "") -> Object:
    """Return the metadata patch that orders a pod to stop its processes, which have `grace` seconds to exit."""
    order = Order(action=OrderAction.STOP, attempt=attempt, time=now, grace=grace, has_lost_peer=has_lost_peer, key=key)
    return {"annotations": {labels.ORDER: order.to_text()}}


def _takes_orders(spec: TrainingSpec, template_spec: Mapping[str, Any]) -> bool:
    """Return True if pods with this spec can outlast their processes, to restart in place or to be kept."""
    text = json.dumps(template_spec)
    is_tied = any(name in text for name in OF_ONE_ATTEMPT) or f'"{ORDERS_VOLUME}"' in text
    has_port = _has_link_port(template_spec)
    # A restart would kill what the hook has started, and the probe would fail while the processes start again.
    main = (each for each in template_spec["containers"] if each["name"] in (TRAINER_CONTAINER, SERVER_CONTAINER))
    has_hooks = any("livenessProbe" in each or "postStart" in each.get("lifecycle", ()) for each in main)
    policy = spec.run_policy
    is_wanted = policy.restart_strategy is RestartStrategy.IN_PLACE or bool(policy.keep_failed_pods_seconds)
    return is_wanted and not (is_tied or has_port or has_hooks)


def _has_link_port(template_spec: Mapping[str, Any]) -> bool:
    """Return True if one of the template's containers uses the port on which an entrypoint would accept links."""
    containers = [*template_spec["containers"], *template_spec.get("initContainers", ())]
    return any(port.get("containerPort") == LINK_PORT for each in containers for port in each.get("ports", ()))


def _orders_volume() -> Object:
    items = [{"path": path, "fieldRef": {"fieldPath": field}} for path, field in ORDER_FILES.items()]
    return {"name": ORDERS_VOLUME, "downwardAPI": {"items": items}}


def problems(subject: Subject) -> list[str]:
    """Return the reasons why a cluster cannot run a training. Raises if a pod cannot be built."""
    found = cluster_rules.problems(subject.spec, subject.raw)
    for role in () if found else (Role.WORKER, servers_of(subject.spec)[0][0]):
        PodBuilder(subject, role, 0).pod(0)
    return found


def training_id(uid: str, attempt: int) -> str:
    """Return a 32-digit hex ID that differs per attempt, so that a process left from an earlier one is rejected."""
    return hashlib.sha256(f"{uid}/{attempt}".encode()).hexdigest()[:32]


def _launch(subject: Subject, role: Role, attempt: int, mounts: set[str]) -> ProcessSettings:
    names = [labels.pod_name(subject.name, r, i) for r, i in servers_of(subject.spec)]
    extra = {}
    if role is Role.WORKER and not subject.spec.runs_command:
        if subject.spec.workers.processes > 1:
            extra[PREFIX + "PROCESSES"] = str(subject.spec.workers.processes)
        if subject.spec.workers.has_devices:
            extra[PREFIX + "GPUS"] = str(subject.spec.workers.gpus or subject.spec.workers.processes)
    results = subject.spec.results
    if results and (results.exclude or results.resume) and role is not Role.COORDINATOR:
        policy = json.dumps({"exclude": results.exclude, "resume": results.resume})
        extra[results_policy.POLICY] = policy.replace("$", r"\u0024")  # Kubernetes would expand $(NAME) and $$.
    if role is Role.WORKER and subject.spec.run_policy.keep_failed_pods_seconds:
        extra[contract.KEEPS_FAILED] = "1"
    if role is Role.WORKER and subject.spec.run_policy.keep_progress and _has_limited_disk(subject.raw):
        extra[LIMITED_DISK] = "1"
    # The coordinator of a command stores nothing, and keeps its steps for the workers to fetch.
    is_relayed = subject.spec.runs_command and role is Role.COORDINATOR
    if subject.record and not is_relayed:
        extra |= subject.record.of_role(role).to_environment()
    return ProcessSettings(
        role=role,
        ordinal=0,
        training=subject.name,
        training_id=training_id(subject.uid, attempt),
        run_id=subject.uid.replace("-", ""),
        uid=subject.uid,
        attempt=attempt,
        spec=subject.spec,
        servers=tuple(f"{name}.{subject.name}.{subject.namespace}.svc:{WIRE_PORT}" for name in names),
        replaced=subject.spec.replaces_alone,
        listen=f"{EVERYWHERE}:{WIRE_PORT}",
        metrics=f"{EVERYWHERE}:{subject.spec.observability.metrics_port}",
        tls=TLS_FOLDER if subject.spec.security.transport is Transport.TLS else None,
        output=OUTPUT_FOLDER if OUTPUT_FOLDER in mounts else None,
        report=record_policy.SCRATCH if subject.record and is_relayed else None,
        results=results.location(subject.name, subject.uid) if results else None,
        weights=results_policy.SCRATCH if results else None,
        shares_gpu=devices.are_shared(subject.spec.workers),
        rendezvous=_rendezvous(subject) if subject.spec.runs_command else "",
        extra=extra,
    )


def _has_limited_disk(raw: Mapping[str, Any]) -> bool:
    pod = raw["workers"]["template"]["spec"]
    folders = (each.get("emptyDir", {}) for each in pod.get("volumes", ()))
    limits = named(pod, TRAINER_CONTAINER).get("resources", {}).get("limits", {})
    return "ephemeral-storage" in limits or any("sizeLimit" in each and not each.get("medium") for each in folders)


def _rendezvous(subject: Subject) -> str:
    """Return the address at which worker 0's command hosts torch's own rendezvous."""
    trainer = named(subject.raw["workers"]["template"]["spec"], TRAINER_CONTAINER)
    ports = {port.get("name"): port.get("containerPort") for port in trainer.get("ports", ())}
    pod = labels.pod_name(subject.name, Role.WORKER, 0)
    return f"{pod}.{subject.name}.{subject.namespace}.svc:{ports.get(RENDEZVOUS_PORT_NAME, RENDEZVOUS_PORT)}"


def _container(
    subject: Subject,
    container: Mapping[str, Any],
    launch: ProcessSettings,
    has_host_ipc: bool,
    takes_orders: bool,
    start: Sequence[str],
) -> Object:
    """Return the trainer or server container: the template's, with Paceline's entrypoint and environment added.

    `start` is the command that runs one of Paceline's modules, without the module's name.
    """
    command = list(container.get("command", ())) if launch.role is Role.WORKER else [*start, SERVER]
    environment = {
        "PYTHONUNBUFFERED": "1",
        "OMP_NUM_THREADS": str(_threads(container, subject.spec)),
    } | launch.to_environment()
    if launch.role is Role.SERVER and "cpu" not in _limits(container):
        del environment["OMP_NUM_THREADS"]  # A server then uses all of the CPUs that it may.
    if launch.role is Role.WORKER and subject.spec.runs_command:
        del environment["OMP_NUM_THREADS"]  # Only the command knows how many processes share the CPUs.
    elif launch.role is Role.WORKER:
        environment |= command_variables.templates([*command, *container.get("args", ())])
    has_shared_memory = _needs_shared_memory(container, has_host_ipc)
    if takes_orders:
        environment |= {contract.FOLDER: ORDERS_FOLDER, contract.ADDRESS: f"{EVERYWHERE}:{LINK_PORT}"}
        environment |= {contract.SHARED_MEMORY: SHARED_MEMORY_FOLDER} if has_shared_memory else {}
    own = {e["name"] for e in container.get("env", ())}
    out = {
        **container,
        "command": [*start, ENTRYPOINT, *command],
        "env": [
            *(_from_sources(environment.keys() - own) if container.get("envFrom") else ()),
            *({"name": k, "value": v} for k, v in environment.items() if k not in own),
            NODE,
            *([_signing_key(subject)] if launch.tls else []),
            *container.get("env", ()),
        ],
        "ports": _with_ports(container.get("ports", ()), _ports(launch, subject.spec)),
        "terminationMessagePath": launch.termination_log,
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }
    mounts = [*container.get("volumeMounts", ())]
    if launch.tls:
        mounts.append({"name": TLS_VOLUME, "mountPath": TLS_FOLDER, "readOnly": True})
    if launch.results:
        mounts.append({"name": RESULTS_VOLUME, "mountPath": results_policy.SCRATCH})
    if subject.record and record_policy.SCRATCH not in role_templates.mounts(container):
        mounts.append({"name": RECORD_VOLUME, "mountPath": record_policy.SCRATCH})
    if has_shared_memory:
        mounts.append({"name": SHARED_MEMORY_VOLUME, "mountPath": SHARED_MEMORY_FOLDER})
    if takes_orders:
        mounts.append({"name": ORDERS_VOLUME, "mountPath": ORDERS_FOLDER, "readOnly": True})
    if mounts:
        out["volumeMounts"] = mounts
    return out


def _signing_key(subject: Subject) -> Object:
    """Return the `env` entry with the training's signing key. It is optional, because a Secret may predate the key."""
    source = {"name": signatures.secret_name(subject.name, subject.uid), "key": signatures.SECRET_ITEM}
    return {"name": signatures.KEY_VARIABLE, "valueFrom": {"secretKeyRef": {**source, "optional": True}}}


def _from_sources(names: Collection[str]) -> list[Object]:
    """Return `env` entries that preserve the user's `envFrom` values, which the operator's defaults would override."""
    return [{"name": name, "value": value} for name, value in default_variables.references(names).items()]


def _ports(launch: ProcessSettings, spec: TrainingSpec) -> dict[str, int]:
    """Return a server's wire and metrics ports, or one metrics port per worker process: metrics, metrics-1, ..."""
    first = spec.observability.metrics_port
    if launch.role is not Role.WORKER:
        return {"wire": WIRE_PORT, "metrics": first}
    return {f"metrics-{i}" if i else "metrics": first + i for i in range(spec.workers.processes)}


def _with_ports(own: Sequence[Object], added: Mapping[str, int]) -> list[Object]:
    """Return the template's container ports (`own`) plus the `added` ones.

    If an added port's name is already in use, the port gets a name that includes its number.
    """
    taken = {port.get("name"): port.get("containerPort") for port in own}
    ports = list(own)
    for name, number in added.items():
        if taken.get(name) != number:
            other = f"{name.partition('-')[0]}-{number}"
            ports.append({"name": other if name in taken else name, "containerPort": number})
    return ports


def _threads(container: Mapping[str, Any], spec: TrainingSpec) -> int:
    """Return the CPU threads per process: its share of the CPU limit, or 1 without a limit, as torchrun does."""
    limit = quantity.number(_limits(container).get("cpu", 0))
    processes = spec.workers.processes if container["name"] == TRAINER_CONTAINER else 1
    return max(1, math.floor(limit / processes))


def _needs_shared_memory(container: Mapping[str, Any], has_host_ipc: bool) -> bool:
    """Return True if the container needs a /dev/shm of its own. Data loaders and NCCL outgrow the default 64 MiB."""
    gpus = any(map(GPU.fullmatch, _limits(container))) or container.get("resources", {}).get("claims")
    loads_data = container["name"] == TRAINER_CONTAINER and not has_host_ipc
    return bool(gpus or loads_data) and SHARED_MEMORY_FOLDER not in role_templates.mounts(container)


def _limits(container: Mapping[str, Any]) -> Mapping[str, Any]:
    limits: Mapping[str, Any] = container.get("resources", {}).get("limits", {})
    return limits


def _pod_spec(subject: Subject, template_spec: Mapping[str, Any], main: Object, allows_root: bool) -> Object:
    """Return the template's pod spec with this main container and the settings common to all training pods."""
    spec = {
        **template_spec,
        "containers": [main if c["name"] == main["name"] else c for c in template_spec["containers"]],
    }
    mounted = {m.get("name") for c in spec["containers"] for m in c.get("volumeMounts", ())}
    missing = mounted - {volume.get("name") for volume in spec.get("volumes", ())}
    empty_dirs = [{"name": name, "emptyDir": settings} for name, settings in EMPTY_DIRS.items() if name in missing]
    return {
        "enableServiceLinks": False,
        "automountServiceAccountToken": False,
        # On the host's network, a pod would otherwise use the node's resolver, which does not know the servers.
        **({"dnsPolicy": "ClusterFirstWithHostNet"} if spec.get("hostNetwork") else {}),
        **security_contexts.added_to(spec, allows_root and not security_contexts.names_user(spec, main)),
        "volumes": [*spec.get("volumes", ()), *empty_dirs],
        "restartPolicy": "Never",
        "subdomain": subject.name,
    }


def _certificate_volume(subject: Subject, role: Role, ordinal: int) -> list[Object]:
    if subject.spec.security.transport is not Transport.TLS:
        return []
    name = signatures.secret_name(subject.name, subject.uid)
    items = credentials.items(subject.spec, role, ordinal)
    return [{"name": TLS_VOLUME, "secret": {"secretName": name, "items": items}}]


def _scraping(spec: TrainingSpec, role: Role) -> tuple[Mapping[str, str], Mapping[str, str]]:
    """Return the labels and the annotations by which Prometheus finds a pod.

    At level Aggregated, the servers report for the workers.
    """
    if role is Role.WORKER and metric_series.level(spec) is Level.AGGREGATED:
        return {}, {}
    return labels.SCRAPED, {"prometheus.io/scrape": "true", "prometheus.io/port": str(spec.observability.metrics_port)}
