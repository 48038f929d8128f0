"""The launch contract: the settings that a process needs to join a training, and their environment variables.

The local runner and the operator write them; servers and workers read them.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property
from typing import Any

from pydantic import ValidationError

from paceline_core.errors import LaunchError
from paceline_core.failures import stalls
from paceline_core.lifecycle import devices, limits, oldest_release
from paceline_core.lifecycle.limits import STALL, START, STEP, Limit
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.spec import TrainingSpec

PREFIX = "PACELINE_"
SUPERVISOR = PREFIX + "SUPERVISOR"  # The PID of the process that started this one.
LIMITED_DISK = PREFIX + "LIMITED_DISK"  # With `keepProgress`: a pod that writes too much to its own disk is evicted.
UNMODIFIED_FILE = PREFIX + "UNMODIFIED_FILE"  # A worker writes to it while its script uses torch.distributed itself.
LOG_FOLDER = PREFIX + "LOG_FOLDER"  # A supervisor sets it: the private folder in which it reads a worker's log.
RUN_ID = PREFIX + "RUN_ID"  # 32 hexadecimal digits that stay the same over restarts and resumes.
# Instead of a path: resume from this training's latest complete checkpoint, or start fresh if it has none.
NEWEST = "newest"
TOO_OLD = "the Paceline in the image is too old for"
LAUNCHER = PREFIX + "LAUNCHER"  # Set for the processes of a command that starts its own ranks.
# Optional settings whose variable is the field's name in capitals, as in PACELINE_OUTPUT.
TEXT_FIELDS = ("tls", "output", "report", "events", "results", "weights", "termination_log", "replay", "resume")


class Role(StrEnum):
    """The role of a process in its training."""

    SERVER = "ps"
    COORDINATOR = "coordinator"
    WORKER = "worker"


@dataclass(frozen=True)
class ProcessSettings:
    """The launch settings of one process. Addresses are `host:port`, or `fd:N` for an inherited listening socket."""

    role: Role
    ordinal: int
    training: str
    training_id: str  # 32 hexadecimal digits, unique to each attempt.
    spec: TrainingSpec
    servers: tuple[str, ...]  # One address per shard; in a ring, only the coordinator's.
    incarnation: int = 0  # Higher for each replacement of a lost process.
    run_id: str | None = None  # See RUN_ID.
    uid: str | None = None  # The resource's UID, which changes if it is created again. Only the operator sets it.
    attempt: int | None = None  # Higher for each restart of that resource.
    replaced: bool = False  # Lost workers are replaced.
    in_place: bool = False  # This coordinator replaces a lost one, whose workers are still running.
    listen: str = "127.0.0.1:0"  # The address at which a server accepts workers.
    metrics: str = "127.0.0.1:0"  # Serves /metrics and /trace, and also /status on the control server.
    tls: str | None = None  # Folder with this process's ca.pem, cert.pem and key.pem; None with transport Insecure.
    output: str | None = None  # Folder for the weights, the arrival log and the step log.
    report: str | None = None  # A folder for the timeline, the status and recent steps, which the pod records.
    events: str | None = None  # A file with the training's attempts, incidents and ledger, for the control server.
    results: str | None = None  # The folder or URL to which the pod saves its results.
    weights: str | None = None  # Without `output`: a folder for the final weights, which the pod saves.
    termination_log: str | None = None  # File for the termination message, as in Kubernetes.
    replay: str | None = None  # Arrival log to replay.
    resume: str | None = None  # Checkpoint to resume from, or NEWEST.
    slowdown: str | None = None  # For example 30ms, 10x or send:30ms.
    started: float | None = None  # Unix time at which the training started, if that was before this process.
    grace: float = 0.0  # Seconds from SIGTERM to SIGKILL, in which a checkpoint can be saved.
    node: str = ""  # The node's name, if the host name does not identify it.
    shares_gpu: bool = False  # The GPU is shared with another worker, which NCCL does not allow.
    needs_dry_runs: bool = (
        False  # Each epoch that a resume skips yields one dry-run batch, which does not affect training.
    )
    rendezvous: str = ""  # With the launcher Command: the address of torch's own rendezvous, at worker 0.
    extra: Mapping[str, str] = field(default_factory=dict)  # Additional variables, passed through.
    timeouts: Timeouts = field(default_factory=Timeouts)

    @property
    def name(self) -> str:
        """Return the replica's name, for example worker-2."""
        return f"{self.role}-{self.ordinal}"

    @property
    def control_server(self) -> str:
        """Return the name of the control server: parameter server 0, or the coordinator of a ring."""
        role, ordinal = replicas(self.spec)[0]
        return f"{role}-{ordinal}"

    @property
    def is_control_server(self) -> bool:
        """Return True if this process runs the control services."""
        return self.role is not Role.WORKER and self.ordinal == 0

    @cached_property
    def world_size(self) -> int:
        """Return the number of workers."""
        return self.spec.world_size

    @property
    def workers_per_node(self) -> int:
        """Return the number of workers that share a file system: those of a pod, or all in a local run."""
        is_one_machine = self.servers[0].startswith("127.0.0.1:")
        return self.world_size if is_one_machine else self.spec.workers.processes

    @property
    def start_limit(self) -> Limit:
        """Return the timeout for other processes to join."""
        return Limit(self.spec.run_policy.start_timeout_seconds, START)

    @property
    def step_limit(self) -> Limit:
        """Return the timeout for waiting on a process that has joined."""
        return Limit(self.spec.gradients.timeout_seconds, STEP)

    @property
    def stall_timeout(self) -> Limit | None:
        """Return the seconds without progress on any worker after which all are restarted, or None if that is off."""
        seconds = self.spec.run_policy.stall_timeout_seconds
        return None if seconds is None else Limit(seconds, STALL)

    @property
    def return_limit(self) -> float:
        """Return a worker's timeout for reconnecting to the control server."""
        return self.start_limit if self.spec.replaces_coordinator else self.timeouts.reconnect

    @property
    def end_limit(self) -> float:
        """Return the seconds for which a terminating process may wait for a checkpoint before it exits."""
        return limits.to_end(self.grace)

    def stall_limit(self, script_timeout: float | None = None) -> float:
        """Return the shortest stall limit that the control server may apply, given the script's own timeout."""
        return stalls.limit(0.0, min(filter(None, (self.step_limit, self.stall_timeout, script_timeout))))

    def to_environment(self) -> dict[str, str]:
        """Return the environment variables to start the process with."""
        spec = self.spec.without_templates().model_dump(mode="json", by_alias=True, exclude_defaults=True)
        texts: dict[str, str | None] = {
            "ROLE": str(self.role),
            "TRAINING": self.training,
            "TRAINING_ID": self.training_id,
            "RUN_ID": self.run_id,
            "UID": self.uid,
            "ATTEMPT": None if self.attempt is None else str(self.attempt),
            "SPEC": json.dumps(oldest_release.required_by(spec), separators=(",", ":"), ensure_ascii=False),
            "SERVERS": ",".join(self.servers),
            "REPLACED": "1" if self.replaced else None,
            "IN_PLACE": "1" if self.in_place else None,
            "LISTEN": self.listen,
            "METRICS": self.metrics,
            **{name.upper(): getattr(self, name) for name in TEXT_FIELDS},
            "SLOWDOWN": self.slowdown,
            "STARTED": None if self.started is None else str(self.started),
            "GRACE": str(self.grace) if self.grace else None,
            "NODE": self.node or None,
            "SERVER_GPU": "1" if self.role is Role.SERVER and self.spec.server.has_devices else None,
            "SHARES_GPU": "1" if self.shares_gpu else None,
            "REHEARSES": "1" if self.needs_dry_runs else None,
        }
        own = {PREFIX + k: v for k, v in texts.items() if v is not None} | self.timeouts.to_environment()
        return own | self.of_replica(self.ordinal, self.incarnation) | self._rendezvous() | dict(self.extra)

    def of_replica(self, ordinal: int, incarnation: int) -> dict[str, str]:
        """Return the variables that differ between the replicas of one role."""
        own = {PREFIX + "ORDINAL": str(ordinal), PREFIX + "INCARNATION": str(incarnation)}
        # GROUP_RANK is the node rank, which Lightning reads.
        ranks = ("RANK", "PET_NODE_RANK" if self.spec.runs_command else "GROUP_RANK")
        return own | (dict.fromkeys(ranks, str(ordinal)) if self.role is Role.WORKER and self.spec.ring else {})

    def _rendezvous(self) -> dict[str, str]:
        """Return torchrun's variables, for a script that calls torch.distributed.init_process_group itself."""
        if self.role is not Role.WORKER or not self.spec.ring:
            return {}
        if self.spec.runs_command:
            return self._of_kubeflow()
        host, _, port = self.servers[0].rpartition(":")
        return {
            "WORLD_SIZE": str(self.world_size),
            "LOCAL_RANK": "0",
            "LOCAL_WORLD_SIZE": "1",
            "MASTER_ADDR": host,
            "MASTER_PORT": port,
        }

    def _of_kubeflow(self) -> dict[str, str]:
        """Return the variables of a PyTorchJob's pod, in which RANK counts pods.

        WORLD_SIZE counts pods too, unless the number of processes is given. See pkg/controller.v1/pytorch/envvar.go in
        kubeflow/training-operator. Kubeflow's default, `auto`, would start one process for each of the node's CPUs in
        a pod without GPUs, so it is used only if a ResourceClaim hides their number.
        """
        workers = self.spec.workers
        is_auto = workers.processes_per_replica == "Auto"
        host, _, port = self.rendezvous.rpartition(":")
        return {
            "MASTER_ADDR": host,
            "MASTER_PORT": port,
            "WORLD_SIZE": str(self.spec.command_world_size),
            "PET_MASTER_ADDR": host,
            "PET_MASTER_PORT": port,
            "PET_NNODES": str(workers.replicas),
            "PET_NPROC_PER_NODE": "auto"
            if is_auto and workers.has_devices and not workers.gpus
            else str(workers.ranks),
        }

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> "ProcessSettings | None":
        """Parse the launch settings, or return None if the environment names no training. Raises LaunchError."""
        if PREFIX + "ROLE" not in environment:
            return None
        try:
            get = {k.removeprefix(PREFIX): v for k, v in environment.items() if k.startswith(PREFIX)}.get
            texts: dict[str, Any] = {name: get(name.upper()) for name in TEXT_FIELDS}
            launch = cls(
                role=Role(environment[PREFIX + "ROLE"]),
                ordinal=int(environment[PREFIX + "ORDINAL"]),
                training=environment[PREFIX + "TRAINING"],
                training_id=environment[PREFIX + "TRAINING_ID"],
                spec=parse_spec(environment[PREFIX + "SPEC"]),
                servers=tuple(environment[PREFIX + "SERVERS"].split(",")),
                incarnation=int(get("INCARNATION", "0")),
                run_id=environment.get(RUN_ID),
                uid=get("UID"),
                attempt=int(environment[PREFIX + "ATTEMPT"]) if PREFIX + "ATTEMPT" in environment else None,
                replaced=get("REPLACED") == "1",
                in_place=get("IN_PLACE") == "1",
                listen=get("LISTEN", "127.0.0.1:0"),
                metrics=get("METRICS", "127.0.0.1:0"),
                slowdown=get("SLOWDOWN"),
                started=float(environment[PREFIX + "STARTED"]) if PREFIX + "STARTED" in environment else None,
                grace=float(get("GRACE", "0")),
                node=get("NODE") or "",
                shares_gpu=get("SHARES_GPU") == "1",
                needs_dry_runs=get("REHEARSES") == "1",
                timeouts=Timeouts.from_environment(environment),
                **texts,
            )
            if len(bytes.fromhex(launch.training_id)) != 16:
                raise ValueError(f"{PREFIX}TRAINING_ID must be 32 hexadecimal digits")
        except KeyError as error:
            raise LaunchError(
                f"{PREFIX}ROLE is set but {error.args[0]} is not: start the script with Paceline"
            ) from None
        except ValueError as error:
            raise LaunchError(f"the {PREFIX}* variables are invalid: {error}") from error
        return launch


def parse_spec(text: str) -> TrainingSpec:
    """Parse the spec in a process's environment. Raises LaunchError for a field of a later release, or ValueError."""
    try:
        return TrainingSpec.model_validate(json.loads(text))
    except ValidationError as error:
        unknown = [each["loc"] for each in error.errors() if each["type"] == "extra_forbidden"]
        if not unknown:
            raise
        names = ", ".join(".".join(map(str, ("spec", *path))) for path in unknown)
        cure = "set `spec.injectPaceline: Always` for the operator's version, rebuild the image, or remove that field"
        raise LaunchError(f"{TOO_OLD} {names}; {cure}") from None


def local_environments(environment: Mapping[str, str]) -> list[dict[str, str]]:
    """Return the variables that each process of a replica adds to the pod's: its rank, GPU and metrics port.

    A worker pod's ordinal counts pods, and each of its processes is a worker with its own ordinal. A process with a GPU
    looks like the only one on its node (see `devices`). Raises ValueError.
    """
    count = int(environment.get(PREFIX + "PROCESSES", "1"))
    has_gpus = PREFIX + "GPUS" in environment
    if count == 1:
        return [{"LOCAL_RANK": environment.get("LOCAL_RANK", "0")} if has_gpus else {}]
    first = int(environment[PREFIX + "ORDINAL"]) * count
    host, _, port = environment[PREFIX + "METRICS"].rpartition(":")
    spec = environment.get(PREFIX + "SPEC")
    workers = parse_spec(spec).workers if spec and has_gpus else None
    gpus = devices.of_processes(environment, count)
    environments = []
    for index in range(count):
        rank = str(first + index)
        own = {PREFIX + "ORDINAL": rank, PREFIX + "METRICS": f"{host}:{int(port) + index}", "LOCAL_RANK": str(index)}
        in_ring = {"RANK": rank, "LOCAL_WORLD_SIZE": str(count)}
        if has_gpus:
            own |= {"LOCAL_RANK": "0", devices.POD_DEVICES: ",".join(gpus)} | devices.visibility(workers, gpus[index])
            in_ring |= {"LOCAL_WORLD_SIZE": "1", "GROUP_RANK": rank}
        environments.append(own | in_ring if "RANK" in environment else own)
    return environments


def replicas(spec: TrainingSpec) -> tuple[tuple[Role, int], ...]:
    """Return (role, ordinal) for every process of a training, servers first."""
    return (*servers_of(spec), *((Role.WORKER, i) for i in range(spec.world_size)))


def pods_of(spec: TrainingSpec) -> list[tuple[Role, int]]:
    """Return the (role, ordinal) of each pod of a training."""
    return [*servers_of(spec), *((Role.WORKER, i) for i in range(spec.workers.replicas))]


def servers_of(spec: TrainingSpec) -> list[tuple[Role, int]]:
    """Return the (role, ordinal) of each pod that workers connect to."""
    return [(Role.COORDINATOR, 0)] if spec.ring else [(Role.SERVER, i) for i in range(spec.server.replicas)]
