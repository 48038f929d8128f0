"""Stream the logs of a training's pods, with one `kubectl logs` for each container, as pods come and go."""

import os
import selectors
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import IO, Self

from paceline.client import code_delivery
from paceline.client.api import Api, Object
from paceline.client.kubectl import KubectlError
from paceline_core import validation
from paceline_core.errors import SpecError
from paceline_core.launch import Role
from paceline_core.launch import replicas as processes_of
from paceline_core.pod_template import SERVER_CONTAINER, TRAINER_CONTAINER

CONTAINERS = (code_delivery.NAME, TRAINER_CONTAINER, SERVER_CONTAINER)
DEFAULT_WORKERS = 4  # Followed unless the user names pods.
DRAIN_SECONDS = 10.0  # How long the last lines may take once the training has ended.
CHUNK = 64 << 10


def selector(training: str) -> str:
    """Return the label selector for a training's pods."""
    return f"paceline.dev/training={training}"


def started(pod: Object) -> list[tuple[str, bool]]:
    """Return Paceline's containers that have a log, in their order, each with whether it still runs."""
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
    partial: bytes = b""
    latest: str = ""  # The timestamp of the last line shown.
    skips_until: str = ""  # After a reconnection, the lines up to this timestamp arrive again.
    is_final: bool = False  # It was opened after its container had exited, so it includes the last line.


class LogStreams:
    """The logs of some pods of a training, which are passed to `on_line` as (replica, line). Raises SpecError."""

    def __init__(
        self,
        api: Api,
        training: Object,
        replicas: Sequence[str],
        tail: int | None,
        on_line: Callable[[str, str], object],
    ) -> None:
        self._api = api
        self._metadata = training["metadata"]
        self._replicas = _chosen(training, replicas)
        self._tail = tail
        self._on_line = on_line
        self._streams: dict[tuple[str, str], _Stream] = {}  # By pod UID and container.
        self._selector = selectors.DefaultSelector()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for stream in self._streams.values():
            if stream.process is not None:
                stream.process.kill()
                stream.process.communicate()
        self._selector.close()

    def forward(self, seconds: float) -> None:
        """Open the logs of new containers, and pass on lines for this long."""
        self._open_new()
        deadline = time.monotonic() + seconds
        while (remaining := deadline - time.monotonic()) > 0:
            self._read(remaining)

    def drain(self) -> None:
        """Pass on the remaining lines of a training that has ended."""
        self._open_new()
        deadline = time.monotonic() + DRAIN_SECONDS
        while self._selector.get_map() and (remaining := deadline - time.monotonic()) > 0:
            self._read(remaining)

    def _open_new(self) -> None:
        name = self._metadata["name"]
        ordinals = ",".join(sorted({replica.rpartition("-")[2] for replica in self._replicas}))
        try:
            pods = self._api.items("pods", f"{selector(name)},paceline.dev/ordinal+in+({ordinals})")
        except KubectlError as error:
            if error.reason == "Forbidden":
                raise
            return  # The caller's next poll of the training reports an outage that lasts.
        for pod in pods:
            metadata = pod["metadata"]
            replica = metadata["name"].removeprefix(f"{name}-")
            is_own = any(owner["uid"] == self._metadata["uid"] for owner in metadata.get("ownerReferences", ()))
            for container, runs in started(pod) if is_own and replica in self._replicas else ():
                stream = self._streams.setdefault((metadata["uid"], container), _Stream(replica))
                if stream.process is None and not stream.is_final:
                    self._open(stream, metadata["name"], container, runs)
        self._tail = None  # Pods that start later are shown whole.

    def _open(self, stream: _Stream, pod: str, container: str, runs: bool) -> None:
        command = ["kubectl", "logs", "-n", self._api.namespace, pod, "-c", container, "--timestamps", "--follow"]
        if stream.latest:
            command.append(f"--since-time={stream.latest}")
        elif self._tail is not None:
            command.append(f"--tail={self._tail}")
        stream.skips_until = stream.latest
        stream.is_final = not runs
        stream.process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
        self._selector.register(_output(stream), selectors.EVENT_READ, stream)

    def _read(self, seconds: float) -> None:
        for key, _ in self._selector.select(seconds):
            stream: _Stream = key.data
            data = os.read(key.fd, CHUNK)
            *lines, stream.partial = (stream.partial + data).split(b"\n")
            if not data:
                lines += [stream.partial] if stream.partial else []
                self._close(stream)
            for line in lines:
                stamp, _, text = line.decode(errors="replace").partition(" ")
                # The kubelet's timestamps have a fixed width. Its own error messages have none.
                if stamp[:1].isdigit() and stamp > stream.skips_until:
                    stream.latest = max(stream.latest, stamp)
                    self._on_line(stream.replica, text)

    def _close(self, stream: _Stream) -> None:
        assert stream.process is not None, "only an open stream is read"
        self._selector.unregister(_output(stream))
        stream.process.communicate()
        stream.process = None
        stream.partial = b""


def _output(stream: _Stream) -> IO[bytes]:
    output = stream.process.stdout if stream.process else None
    assert output is not None, "an open stream has a pipe"
    return output


def _chosen(training: Object, replicas: Sequence[str]) -> Sequence[str]:
    """Return the pods to follow. Raises SpecError if one of `replicas` is not in the training."""
    spec = validation.training(training).spec
    servers = [f"{role}-{ordinal}" for role, ordinal in processes_of(spec) if role is not Role.WORKER]
    workers = [f"{Role.WORKER}-{ordinal}" for ordinal in range(spec.workers.replicas)]
    if unknown := [replica for replica in replicas if replica not in (*servers, *workers)]:
        raise SpecError([f"{unknown[0]}: is not a pod of this training; name one like {servers[0]} or {workers[-1]}"])
    return replicas or [servers[0], *workers[:DEFAULT_WORKERS]]
