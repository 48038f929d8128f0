"""Find the pods that hold their results for the client, because they have no storage or cannot reach it."""

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass

from paceline.client import pod_logs
from paceline.client.api import Api
from paceline.client.download import OnProgress
from paceline.client.storage import Storage
from paceline.client.training_info import TrainingInfo
from paceline.launch.results import result_files
from paceline.launch.results.held_files import WAITING
from paceline.launch.results.result_files import Index
from paceline_core.errors import SpecError
from paceline_core.lifecycle import injection
from paceline_core.manifest import results_policy

ATTEMPT = "paceline.dev/attempt"  # A pod's label.
EXTEND_SECONDS = results_policy.HOLD_SECONDS / 5
LAST_LINES = 5  # Of a waiting pod's log.


@dataclass(frozen=True)
class WaitingPod:
    """One pod in one attempt, which may be holding its results. Methods raise SpecError."""

    replica: str
    uid: str
    attempt: int
    store: Storage

    def is_waiting(self) -> bool:
        """Return True if the pod's last log lines say that it is waiting for a download.

        This is much faster than asking for the index.
        """
        assert self.store.pod is not None, "the results are in a pod"
        api, name, container = self.store.pod
        return WAITING in api.log(name, container, LAST_LINES)

    def index(self) -> Index | None:
        """Return the list of the files that the pod holds, or None if it holds none."""
        data = self.store.run("read-index", "", self.replica)
        return result_files.decode(data, Index, self.store.url) if data else None

    def extend(self) -> None:
        """Extend the time for which the pod waits for the download."""
        with suppress(SpecError):
            self.store.run("extend", "", self.replica)


class KeepWaiting:
    """A progress callback that also keeps all pods waiting while one pod's files arrive."""

    def __init__(self, pods: Callable[[], Iterable[WaitingPod]], on_progress: OnProgress) -> None:
        self._pods = pods
        self._on_progress = on_progress
        self._extended_at = 0.0

    def __call__(self, received: int, needed: int) -> None:
        """Report progress."""
        self._on_progress(received, needed)
        self._extended_at = self._extended_at or time.monotonic()
        if time.monotonic() - self._extended_at > EXTEND_SECONDS:
            for pod in self._pods():
                pod.extend()
            self._extended_at = time.monotonic()


def running(api: Api, training: TrainingInfo) -> list[WaitingPod]:
    """Return a training's workers and servers whose main containers run. Raises KubectlError."""
    found = []
    for pod in api.items("pods", pod_logs.selector(training.name)):
        metadata = pod["metadata"]
        name = metadata["name"]
        replica = name.removeprefix(f"{training.name}-")
        containers = pod_logs.started(pod) if pod_logs.is_owned(pod, training.uid) else []
        is_running = pod["status"]["phase"] == "Running" and containers and containers[-1][1]
        if is_running and result_files.POD.fullmatch(replica):
            main = containers[-1][0]
            python = injection.python_of(next(each for each in pod["spec"]["containers"] if each["name"] == main))
            store = Storage(name, results_policy.HELD, (api, name, main), python)
            found.append(WaitingPod(replica, metadata["uid"], int(metadata["labels"][ATTEMPT]), store))
    return found
