"""Fetch the results of a training without storage from its pods, which wait for that before they exit."""

import time
from contextlib import suppress
from dataclasses import replace

from pydantic import ValidationError

from paceline.client import pod_logs
from paceline.client.api import Api
from paceline.client.kubectl import KubectlError
from paceline.client.results import Downloaded, Target
from paceline.client.storage import Storage
from paceline.client.training_info import TrainingInfo
from paceline.launcher.pod_results import WAITING
from paceline.launcher.result_files import Index
from paceline_core import results_policy
from paceline_core.errors import SpecError

ATTEMPTS = 3  # To fetch one pod's results.
EXTEND_SECONDS = results_policy.HOLD_SECONDS / 5
LAST_LINES = 5  # Of a waiting pod's log. Its script's orphans may write after it has begun to wait.


class HeldResults:
    """The results that a training's pods hold. Pass it the logs and states of `Client.follow`, then call `finish`."""

    def __init__(self, api: Api, training: TrainingInfo, target: Target) -> None:
        self._api = api
        self._target = target
        self._download = replace(target, on_progress=self._on_progress).download(training.name, training.uid)
        self._seen_waiting = set[str]()
        self._waiting: dict[str, Storage] = {}  # By replica.
        self._failures = 0
        self._extended_at = 0.0

    def add_line(self, replica: str, line: str) -> bool:
        """Return True for the line with which a pod starts waiting."""
        if line.endswith(WAITING):
            self._seen_waiting.add(replica)
        return line.endswith(WAITING)

    def poll(self, training: TrainingInfo) -> None:
        """Fetch the results of the pods that wait, and let those pods exit. Raises SpecError."""
        if training.has_ended or not (self._seen_waiting or training.status.get("workers", {}).get("succeeded")):
            return
        with suppress(KubectlError):  # The caller's next poll of the training reports an outage that lasts.
            self._waiting = self._find_waiting(training)
        self._seen_waiting |= self._waiting.keys()
        for replica in sorted(self._waiting.keys() - self._download.indexes.keys(), reverse=True):  # Workers first.
            self._fetch(replica)
            self._release()

    def finish(self) -> Downloaded:
        """Name the files that have arrived. Raises SpecError."""
        return Downloaded(self._download.target, self._target.finish(self._download))

    def check_complete(self) -> None:
        """Raise SpecError if a pod of a training that has succeeded had results that were not fetched."""
        fetched = self._download.indexes
        missing = sorted({*self._seen_waiting, *self._download.missing_parts()} - set(fetched))
        if missing:
            lost = f"the results of {', '.join(missing)} are lost, because the pod ended before they were fetched"
            raise SpecError([f"{lost}; submit with --storage to keep them"])

    def _find_waiting(self, training: TrainingInfo) -> dict[str, Storage]:
        waiting = {}
        for pod in self._api.items("pods", pod_logs.selector(training.name)):
            name = pod["metadata"]["name"]
            containers = pod_logs.started(pod) if pod_logs.is_owned(pod, training.uid) else []
            if pod["status"]["phase"] == "Running" and containers:
                container = containers[-1][0]
                if WAITING in self._api.log(name, container, LAST_LINES):
                    store = Storage(name, results_policy.HELD, (self._api, name, container))
                    waiting[name.removeprefix(f"{training.name}-")] = store
        return waiting

    def _fetch(self, replica: str) -> None:
        store = self._waiting[replica]
        try:
            if index := store.run("read-index", "", replica):
                self._download.fetch(store, "", {replica: Index.model_validate_json(index)})
        except (SpecError, ValidationError) as error:
            self._failures += 1
            if self._failures >= ATTEMPTS:
                retry = f"try `paceline download` within {results_policy.HOLD_SECONDS // 60} minutes"
                raise SpecError([f"the results of {replica} were not fetched: {error}; {retry}"]) from None

    def _release(self) -> None:
        """Let the fetched pods exit. A part of the weights is useless alone, so its pod stays for the others."""
        for replica in self._waiting.keys() & self._download.indexes.keys():
            if not (self._download.has_part(replica) and self._download.missing_parts()):
                with suppress(SpecError):  # The pod's exit may end this command too.
                    self._waiting.pop(replica).run("release", "", replica)

    def _on_progress(self, received: int, needed: int) -> None:
        """Report progress, and keep all pods waiting while one pod's files arrive."""
        self._target.on_progress(received, needed)
        self._extended_at = self._extended_at or time.monotonic()
        if time.monotonic() - self._extended_at > EXTEND_SECONDS:
            for replica, store in self._waiting.items():
                with suppress(SpecError):
                    store.run("extend", "", replica)
            self._extended_at = time.monotonic()
