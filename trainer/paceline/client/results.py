"""Find a training's results in its storage, also after the training is deleted."""

import json
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from pydantic import ValidationError

from paceline.client import storage
from paceline.client.api import Api
from paceline.client.download import Download, OnProgress
from paceline.client.kubectl import KubectlError
from paceline.client.storage import Location
from paceline.client.training_info import TrainingInfo
from paceline.launcher.result_files import UID, Results
from paceline.reports.sources.run_folders import RUNS
from paceline.telemetry import json_text
from paceline_core import results_policy
from paceline_core.errors import SpecError

RECORD = "paceline-results-{}"  # A ConfigMap that outlives the training with this name.
LABELS = {"app.kubernetes.io/managed-by": "paceline"}
POD = re.compile(r"(worker|ps)-\d+")


@dataclass(frozen=True)
class Target:
    """The destination of a download. The default folder is in ./runs."""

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
        data = {"url": stored.location.url, "pod": json_text.dumps(stored.location.like), "uid": stored.uid}
        api.create("configmaps", {"metadata": {"name": name, "labels": LABELS}, "data": data})
