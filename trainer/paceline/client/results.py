"""Find a training's results in its storage, also after the training is deleted."""

import json
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

from paceline.base import json_text
from paceline.base.terminal import slow_work, standard_streams
from paceline.client import storage
from paceline.client.api import Api
from paceline.client.download import Download, OnProgress, latest_attempt
from paceline.client.kubectl import KubectlError
from paceline.client.storage import Location, Storage
from paceline.client.training_info import TrainingInfo
from paceline.client.waiting_pods import KeepWaiting, WaitingPod
from paceline.diagnosis.reports.sources.run_folders import RUNS
from paceline.launch.results import result_files
from paceline.launch.results.result_files import Index, PodIndexes, PodState
from paceline.launch.results.stored_trainings import StoredTraining
from paceline_core.errors import SpecError
from paceline_core.story import run_ids

RECORD = "paceline-results-{}"  # A ConfigMap that outlives the training with this name.
LABELS = {"app.kubernetes.io/managed-by": "paceline"}
SLOW_SECONDS = 20.0
TRIES = 3  # A running training may replace a file between the reading of its index and its download.


@dataclass(frozen=True)
class Target:
    """The destination of a download: a local folder, which by default is in ./runs."""

    folder: Path | None = None
    overwrite: bool = False
    on_progress: OnProgress = lambda *_: None
    paths: Sequence[str] = ()  # The patterns of the wanted files. Without any, all are wanted.

    def download(self, name: str, uid: str, suffix: str = "") -> Download:
        """Return a download of the training with this name and UID. `suffix` extends the default folder's name."""
        folder = self.folder or RUNS / f"{name}-{run_ids.short(uid)}{suffix}"
        return Download(folder, self.overwrite, self.on_progress, self.paths)

    def finish(self, download: Download) -> list[Path]:
        """Finish a download, and return the paths of its files.

        A default folder gets a .gitignore, so that neither git nor the next `submit` picks the results up.
        """
        paths = download.finish()
        if paths and self.folder is None and not (download.target / ".gitignore").exists():
            (download.target / ".gitignore").write_text("*\n")
        return paths


@dataclass(frozen=True)
class Downloaded:
    """The outcome of a download: its folder, and the paths of the files in it.

    `state` is empty for the complete results of a training that has succeeded, and otherwise says what they are.
    """

    folder: Path
    files: list[Path]
    state: str = ""


@dataclass(frozen=True)
class Stored:
    """The location of stored results: a training's folder in its storage, and its UID, or "" for the newest."""

    location: Location
    uid: str = ""
    is_prefix: bool = False  # The user has given only the start of the UID.

    @classmethod
    def of(cls, training: TrainingInfo) -> "Stored | None":
        """Return where a training stores its results, or None if it does not."""
        location = Location.of_policy(training.resource, "results")
        return None if location is None else cls(location, training.uid)

    @classmethod
    def recorded(cls, api: Api, name: str) -> "Stored | None":
        """Return where the last submitted training with this name stored its results, or None."""
        data = (api.get("configmaps", RECORD.format(name)) or {}).get("data", {})
        with suppress(KeyError, ValueError):
            return cls(Location(data["url"], json.loads(data["pod"])), data["uid"])
        return None

    def download(self, api: Api | None, target: Target, phase: str = "", pods: Sequence[WaitingPod] = ()) -> Downloaded:
        """Download the stored results, and any results that `pods` still hold because they could not store them.

        `phase` is the training's phase, if it is known. If some results are damaged, or are missing although the
        training succeeded, SpecError is raised after the others have been written.
        """
        held = {pod: index for pod in pods if (index := pod.index()) is not None}
        of_pods = {pod.replica: index for pod, index in held.items()}
        target = replace(target, on_progress=KeepWaiting(held.keys, target.on_progress))
        with ExitStack() as stack:
            try:
                store = stack.enter_context(storage.opened(api, self.location))
                found = self._find(store)
            except SpecError:
                if not held:
                    raise
                found = PodIndexes(self.uid, {})
            indexes = found.indexes | of_pods
            # A state that may still change gets a folder of its own, so that the next download overwrites nothing.
            is_final = phase == "Failed" or all(i.state is PodState.SUCCEEDED for i in latest_attempt(indexes).values())
            suffix = "" if is_final else f"-{_time(indexes):%Y%m%d-%H%M%S}"
            download = target.download(self.location.url.rpartition("/")[2], found.uid, suffix)
            for _ in range(TRIES):
                download.damaged.clear()
                for pod, index in held.items():
                    download.fetch(pod.store, {pod.replica: index})
                if stored := {pod: index for pod, index in found.indexes.items() if pod not in of_pods}:
                    download.fetch(store, stored, found.uid)
                if not (stored and download.damaged) or found == (found := self._find(store)):
                    break
        files = target.finish(download)
        latest = latest_attempt(download.indexes)
        succeeded = [pod for pod, index in latest.items() if index.state is PodState.SUCCEEDED]
        missing = [pod for pod in next(iter(latest.values())).pods if pod not in succeeded]
        if missing and (phase == "Succeeded" or (not phase and len(succeeded) == len(latest))):
            raise SpecError([f"{missing[0]} has saved no results; the other results are in {download.target}"])
        return Downloaded(download.target, files, _state(latest, phase, is_complete=not missing))

    def listed(self, api: Api | None) -> list[StoredTraining]:
        """Return all trainings in the folder, oldest first. Raises SpecError."""
        with storage.opened(api, self.location) as store:
            return stored_trainings(store)

    def _find(self, store: Storage) -> PodIndexes:
        uid = next((each.id for each in stored_trainings(store, self.uid)), self.uid) if self.is_prefix else self.uid
        with slow_work.announce(
            "listing the results, which reads all shared files", standard_streams.say, SLOW_SECONDS
        ):
            return result_files.decode(store.run("find-results", "", *filter(None, [uid])), PodIndexes, store.url)


def stored_trainings(store: Storage, wanted: str = "") -> list[StoredTraining]:
    """Return the trainings in a folder, or only the `wanted` one. Raises SpecError."""
    return result_files.decode(store.run("list-results", "", wanted), list[StoredTraining], store.url)


def _state(latest: Mapping[str, Index], phase: str, is_complete: bool) -> str:
    """Return a note on why an attempt's results are incomplete or not final, or "" if they are complete and final."""
    state = PodState.worst(index.state for index in latest.values())
    notes = []
    if not is_complete or phase == "Failed":
        when = {PodState.RUNNING: "while the script was running", PodState.STOPPED: "after the script was stopped"}
        at = f" at {_time(latest):%Y-%m-%d %H:%M:%S} UTC" if any(index.time for index in latest.values()) else ""
        notes.append(f"not final: saved{at}, {when.get(state, f'after the script {state}')}")
        notes += [f"the training is {phase}"] if phase else []
    gaps = [
        pod for pod, each in latest.items() if each.has_gap or (phase == "Failed" and each.state is PodState.RUNNING)
    ]
    if workers := [pod for pod in gaps if pod.startswith("worker")]:
        notes.append(f"a pod of {workers[0]} did not store its last changes, if it had any")
    if unfinished := sorted(folder for each in latest.values() for folder in each.unfinished if folder.endswith("/")):
        notes.append(f"{unfinished[0]} is incomplete")
    return "; ".join(notes)


def _time(indexes: Mapping[str, Index]) -> datetime:
    return datetime.fromtimestamp(max(index.time for index in indexes.values()), UTC)


def record(api: Api, training: TrainingInfo) -> None:
    """Record in a ConfigMap where a new training stores its results, replacing any earlier entry. Raises SpecError."""
    name = RECORD.format(training.name)
    with suppress(KubectlError):
        api.delete("configmaps", name)
    if (stored := Stored.of(training)) is not None:
        data = {"url": stored.location.url, "pod": json_text.dumps(stored.location.like), "uid": stored.uid}
        api.create("configmaps", {"metadata": {"name": name, "labels": LABELS}, "data": data})
