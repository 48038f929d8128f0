"""Find a training's results: in its storage, also after the training is deleted, or in the pods that hold them."""

import json
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from pydantic import ValidationError

from paceline.client import pod_logs, storage
from paceline.client.api import Api, Object
from paceline.client.download import Download, OnProgress
from paceline.client.kubectl import KubectlError
from paceline.client.storage import Location, Storage
from paceline.client.training_info import TrainingInfo
from paceline.launcher.pod_results import WAITING
from paceline.launcher.result_files import UID, Index, Results
from paceline.reports.sources.run_folders import RUNS
from paceline_core import results_policy
from paceline_core.errors import SpecError

RECORD = "paceline-results-{}"  # A ConfigMap that outlives the training with this name.
LABELS = {"app.kubernetes.io/managed-by": "paceline"}
ATTEMPTS = 3  # To fetch one pod's results.
POD = re.compile(r"(worker|ps)-\d+")


@dataclass(frozen=True)
class Target:
    """Where and how to write results. Without a folder, they get one in ./runs."""

    folder: Path | None = None
    overwrite: bool = False
    on_progress: OnProgress = lambda *_: None

    def download(self, name: str, uid: str) -> Download:
        """Return a download of the training with this name and UID."""
        return Download(self.folder or RUNS / f"{name}-{uid[:8]}", self.overwrite, self.on_progress)

    def finish(self, download: Download) -> list[Path]:
        """Finish a download. A folder that the user did not choose is hidden from git, and so from the next submit."""
        paths = download.finish()
        if paths and self.folder is None and not (download.target / ".gitignore").exists():
            (download.target / ".gitignore").write_text("*\n")
        return paths


@dataclass(frozen=True)
class Downloaded:
    """The outcome of a download: its folder, and the paths of the files in it."""

    folder: Path
    files: list[Path]


@dataclass(frozen=True)
class Stored:
    """The place of stored results: a training's folder in its storage, and its UID, or "" for the newest."""

    location: Location
    uid: str = ""

    @classmethod
    def of(cls, training: TrainingInfo) -> "Stored | None":
        """Return where a training stores its results, or None if it does not."""
        to = (training.resource["spec"].get("results") or {}).get("to")
        if to is None:
            return None
        return cls(Location.of_folder(training.resource, f"{to.rstrip('/')}/{training.name}"), training.uid)

    @classmethod
    def recorded(cls, api: Api, name: str) -> "Stored | None":
        """Return where the last submitted training with this name stored its results, or None."""
        data = (api.get("configmaps", RECORD.format(name)) or {}).get("data", {})
        with suppress(KeyError, ValueError):
            return cls(Location(data["url"], json.loads(data["pod"])), data["uid"])
        return None

    def download(self, api: Api | None, target: Target) -> Downloaded:
        """Download the results. Raises SpecError, after writing the others if some pods have saved none."""
        with storage.opened(api, self.location) as store:
            try:
                found = Results.model_validate_json(store.run("find-results", "", *filter(None, [self.uid])))
            except ValidationError:
                found = None
            if found is None or not UID.fullmatch(found.uid) or not all(map(POD.fullmatch, found.indexes)):
                raise SpecError([f"{store.url}: its list of results is corrupt; try again"])
            download = target.download(store.url.rpartition("/")[2], found.uid)
            download.fetch(store, f"{results_policy.FOLDER}/{found.uid}", found.indexes)
        files = target.finish(download)
        if missing := download.missing_pods():
            others = f"the other results are in {download.target}"
            raise SpecError([f"{missing[0]} has saved no results, so the training did not succeed; {others}"])
        return Downloaded(download.target, files)


def record(api: Api, training: TrainingInfo) -> None:
    """Note where a new training stores its results, in place of the note on an earlier one. Raises SpecError."""
    name = RECORD.format(training.name)
    with suppress(KubectlError):
        api.delete("configmaps", name)
    if (stored := Stored.of(training)) is not None:
        data = {"url": stored.location.url, "pod": json.dumps(stored.location.like), "uid": stored.uid}
        api.create("configmaps", {"metadata": {"name": name, "labels": LABELS}, "data": data})


class HeldResults:
    """The results that the pods of a training without storage hold. Pass it the logs and states of `Client.follow`."""

    def __init__(self, api: Api, training: TrainingInfo, target: Target) -> None:
        self._api = api
        self._target = target
        self._download = target.download(training.name, training.uid)
        self._has_begun = False
        self._failures: dict[str, list[SpecError]] = {}  # By pod.

    def add_line(self, line: str) -> bool:
        """Return True for the line with which a pod starts waiting."""
        self._has_begun = self._has_begun or line.endswith(WAITING)
        return line.endswith(WAITING)

    def poll(self, training: TrainingInfo) -> None:
        """Fetch the results of the pods that wait, and let those pods exit."""
        has_finished_workers = bool(training.status.get("workers", {}).get("succeeded"))
        if training.has_ended or not (self._has_begun or has_finished_workers):
            return
        with suppress(KubectlError):  # The caller's next poll of the training reports an outage that lasts.
            for pod in self._api.items("pods", pod_logs.selector(training.name)):
                if pod_logs.is_owned(pod, training.uid) and pod["status"]["phase"] == "Running":
                    self._collect(pod, pod["metadata"]["name"].removeprefix(f"{training.name}-"))

    def finish(self) -> Downloaded:
        """Name the files that have arrived. Raises SpecError if a pod's results could not be fetched."""
        files = self._target.finish(self._download)
        for replica, errors in self._failures.items():
            raise SpecError([f"the results of {replica} were not fetched: {errors[-1]}"])
        return Downloaded(self._download.target, files)

    def _collect(self, pod: Object, replica: str) -> None:
        name = pod["metadata"]["name"]
        container = pod_logs.started(pod)[-1][0]
        if WAITING not in self._api.log(name, container, 5):
            return
        store = Storage(name, results_policy.HELD, (self._api, name, container))
        try:
            if index := store.run("read-index", "", replica):
                self._download.fetch(store, "", {replica: Index.model_validate_json(index)})
                self._failures.pop(replica, None)
        except (SpecError, ValidationError) as error:
            errors = self._failures.setdefault(replica, [])
            errors.append(SpecError([str(error).splitlines()[0]]))
            if len(errors) >= ATTEMPTS:
                retry = (
                    f"its pod keeps them for up to {results_policy.HOLD_SECONDS // 60} minutes for `paceline download`"
                )
                raise SpecError([f"the results of {replica} were not fetched: {errors[-1]}; {retry}"]) from None
            return
        with suppress(SpecError):  # The pod's exit may end this command too.
            store.run("release", "", replica)
