"""Read the logs of a training's pods, or stream them with one `kubectl logs` for each container."""

import queue
import re
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass

from paceline.client import code_delivery
from paceline.client.api import Api, Object
from paceline.client.kubectl import KubectlError
from paceline.client.training_info import TrainingInfo
from paceline.client.watch import Watch
from paceline_core.errors import SpecError
from paceline_core.lifecycle.launch import Role
from paceline_core.lifecycle.launch import replicas as processes_of
from paceline_core.manifest import validation
from paceline_core.manifest.pod_template import SERVER_CONTAINER, TRAINER_CONTAINER

CONTAINERS = (code_delivery.NAME, TRAINER_CONTAINER, SERVER_CONTAINER)
DEFAULT_WORKERS = 4  # Followed unless the user names pods.
DRAIN_SECONDS = 10.0  # How long the last lines may take once the training has ended.
TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\dT\S+")
BUFFERED_LINES = 1000
LONGEST_LINE = 1 << 20  # Bytes. The rest of a longer line is dropped.


class NoPod(SpecError):
    """The error for the log of a pod that does not exist, or has not started."""


@dataclass(frozen=True)
class LogOptions:
    """The part of the earlier output to show: the last `tail` lines of the last `since` seconds. None means all."""

    tail: int | None = None
    since: int | None = None
    timestamps: bool = False  # Each line begins with its time.


def read(api: Api, training: TrainingInfo, replica: str, options: LogOptions) -> str:
    """Return the log of one pod. Raises NoPod or KubectlError."""
    name = training.name
    pod = api.get("pods", f"{name}-{replica}")
    if pod is None:
        saved = (training.resource["spec"].get("checkpoint") or {}).get("to")
        fix = f"`paceline report {name}` fetches the saved lines" if saved else "name a pod that exists"
        raise NoPod([f"{name} is {training.phase} and has no pod {replica}; {fix}"])
    containers = started(pod)
    if not containers:
        raise NoPod([f"{replica} of {name} has not started ({training.message}); wait for it with --follow"])
    return api.log(pod["metadata"]["name"], containers[-1][0], options.tail, options.since, options.timestamps)


def selector(training: str) -> str:
    """Return the label selector for a training's pods."""
    return f"paceline.dev/training={training}"


def is_owned(pod: Object, uid: str) -> bool:
    """Return True if a pod belongs to the training with this UID, and not to another with the same name."""
    return any(owner["uid"] == uid for owner in pod["metadata"].get("ownerReferences", ()))


def started(pod: Object) -> list[tuple[str, bool]]:
    """Return (name, is running) for each of Paceline's started containers in the pod, init containers first."""
    status = pod.get("status") or {}
    containers = (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ()))
    states = [(container["name"], container.get("state", {})) for container in containers]
    return [
        (name, "running" in state)
        for name, state in states
        if name in CONTAINERS and ("running" in state or "terminated" in state)
    ]


@dataclass
class _Stream:
    """The log of one container."""

    replica: str
    process: "subprocess.Popen[bytes] | None" = None
    latest: str = ""  # The timestamp of the last line shown.
    skips_until: str = ""  # After a reconnection, the lines up to this timestamp arrive again.
    is_final: bool = False  # It was opened after its container had exited, so it includes the last line.


class LogStreams(AbstractContextManager["LogStreams"]):
    """The logs of some pods of a training, which are passed to `on_line` as (replica, line). Raises SpecError."""

    def __init__(
        self,
        api: Api,
        training: Object,
        replicas: Sequence[str],
        options: LogOptions,
        on_line: Callable[[str, str], object],
    ) -> None:
        self._api = api
        self._metadata = training["metadata"]
        self._replicas = _chosen(training, replicas)
        self._options = options
        self._on_line = on_line
        self._streams: dict[tuple[str, str], _Stream] = {}  # By pod UID and container.
        self._lines = queue.Queue[tuple[_Stream, bytes | None]](BUFFERED_LINES)  # None ends a stream.
        self._pods = Watch(api, "pods", f"labelSelector={self._selector()}", self._list_pods)

    def __exit__(self, *_: object) -> None:
        self._pods.__exit__()
        self._on_line = lambda *_: None
        for stream in self._streams.values():
            if stream.process is not None:
                stream.process.kill()
        self._read_until_closed()

    def forward(self, seconds: float) -> None:
        """Open the logs of new containers, and pass on lines for this long."""
        self._open_new(self._pods.items)
        deadline = time.monotonic() + seconds
        while (remaining := deadline - time.monotonic()) > 0:
            self._read(remaining)

    def drain(self, failed: str | None) -> None:
        """Pass on the remaining lines of a training that has ended, and those of the pod that has failed."""
        self._replicas = [*self._replicas, *filter(None, [failed])]
        self._open_new(self._list_pods)
        self._read_until_closed()

    def _read_until_closed(self) -> None:
        deadline = time.monotonic() + DRAIN_SECONDS
        while any(stream.process for stream in self._streams.values()) and time.monotonic() < deadline:
            self._read(1.0)

    def _selector(self) -> str:
        ordinals = ",".join(sorted({replica.rpartition("-")[2] for replica in self._replicas}))
        return f"{selector(self._metadata['name'])},paceline.dev/ordinal+in+({ordinals})"

    def _list_pods(self) -> list[Object]:
        return self._api.items("pods", self._selector())

    def _open_new(self, list_pods: Callable[[], list[Object]]) -> None:
        try:
            pods = list_pods()
        except KubectlError as error:
            if error.reason == "Forbidden":
                raise
            return  # The caller's next poll of the training reports an outage that lasts.
        for pod in pods:
            metadata = pod["metadata"]
            replica = metadata["name"].removeprefix(f"{self._metadata['name']}-")
            is_followed = is_owned(pod, self._metadata["uid"]) and replica in self._replicas
            for container, runs in started(pod) if is_followed else ():
                stream = self._streams.setdefault((metadata["uid"], container), _Stream(replica))
                if stream.process is None and not stream.is_final:
                    self._open(stream, metadata["name"], container, runs)
        self._options = LogOptions(timestamps=self._options.timestamps)  # Pods that start later are shown whole.

    def _open(self, stream: _Stream, pod: str, container: str, runs: bool) -> None:
        command = self._api.kubectl.command(
            "logs", "-n", self._api.namespace, pod, "-c", container, "--timestamps", "-f"
        )
        if stream.latest:
            command.append(f"--since-time={stream.latest}")
        else:
            command += [] if self._options.tail is None else [f"--tail={self._options.tail}"]
            command += [] if self._options.since is None else [f"--since={self._options.since}s"]
        stream.skips_until = stream.latest
        stream.is_final = not runs
        stream.process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
        threading.Thread(target=self._copy, args=(stream, stream.process), name="pod-log", daemon=True).start()

    def _copy(self, stream: _Stream, process: "subprocess.Popen[bytes]") -> None:
        """Queue a stream's lines. Each has a thread, because Windows cannot wait for several pipes."""
        try:
            with process:
                while process.stdout and (line := process.stdout.readline(LONGEST_LINE)):
                    self._lines.put((stream, line.removesuffix(b"\n")))
        finally:
            self._lines.put((stream, None))

    def _read(self, seconds: float) -> None:
        try:
            stream, line = self._lines.get(timeout=seconds)
        except queue.Empty:
            return
        if line is None:
            stream.process = None
            return
        stamp, _, text = line.decode(errors="replace").partition(" ")
        # The kubelet's timestamps have a fixed width. Its own error messages have none.
        if TIMESTAMP.fullmatch(stamp) and stamp > stream.skips_until:
            stream.latest = max(stream.latest, stamp)
            self._on_line(stream.replica, f"{stamp} {text}" if self._options.timestamps else text)


def _chosen(training: Object, replicas: Sequence[str]) -> Sequence[str]:
    """Return the pods to follow. Raises SpecError if one of `replicas` is not in the training."""
    spec = validation.training(training).spec
    servers = [f"{role}-{ordinal}" for role, ordinal in processes_of(spec) if role is not Role.WORKER]
    workers = [f"{Role.WORKER}-{ordinal}" for ordinal in range(spec.workers.replicas)]
    if unknown := [replica for replica in replicas if replica not in (*servers, *workers)]:
        raise SpecError([f"{unknown[0]}: is not a pod of this training; name one like {servers[0]} or {workers[-1]}"])
    return replicas or [servers[0], *workers[:DEFAULT_WORKERS]]
