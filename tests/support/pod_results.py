"""A worker's pod as far as its results go, without processes: the test writes the script's files."""

import math
import tempfile
import threading
from dataclasses import replace
from pathlib import Path

from paceline.base.manifest.scripts import Script
from paceline.client.results import Stored, Target
from paceline.client.storage import Location
from paceline.launch.results.pod_results import PodResults, StoredResults
from paceline.launch.results.result_files import PodState
from paceline.launch.results.working_directory import WorkingDirectory
from paceline_core.lifecycle.launch import RUN_ID, ProcessSettings, Role
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.manifest import validation

CODE = {"train.py": "", "config.json": "before"}
NO_RETRY = Timeouts(results_retry=0, results_interval=36_000)  # The test runs the passes.


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def contents(folder):
    paths = (path for path in folder.rglob("*") if path.is_file())
    return {path.relative_to(folder).as_posix(): path.read_text("latin-1") for path in paths}


class Pod:
    def __init__(self, root, location, ordinal, workers=2, resumes=False, exclude=(), timeouts=NO_RETRY):
        own = Path(tempfile.mkdtemp(dir=root))
        self.reports = []
        self.folder = own / "code"
        self.scratch = own / "results"
        write(self.folder, CODE)
        write(self.scratch, {"weights-1.safetensors": "of an earlier training"})
        spec = validation.training(Script("train.py", workers=workers).manifest()).spec
        settings = {"results": location, "weights": str(self.scratch), "timeouts": timeouts}
        self.launch = ProcessSettings(Role.WORKER, ordinal, "train", "", spec, ("127.0.0.1:9",), **settings)
        directory = WorkingDirectory(self.folder, exclude)
        if location is None:
            self.results = PodResults(self.launch, directory)
        else:
            self.results = StoredResults(self.launch, directory, resumes, lambda: False, self._on_change)

    def _on_change(self, *report):
        if threading.current_thread() is threading.main_thread():
            self.reports.append(report)

    def reported(self):
        self.results.report()
        return self.reports[-1]

    def begin(self, attempt):
        self.variables = self.results.begin(replace(self.launch, training_id=f"{attempt:032x}"))
        self.run_id = self.variables.get(RUN_ID)
        return self

    def writes(self, files, weights=None):
        write(self.folder, files)
        write(self.scratch, weights or {})
        return self

    def syncs(self):
        self.results.store_changes(math.inf)
        return self

    def ends(self, state=PodState.SUCCEEDED, **more):
        self.outcome = self.results.save(state, **more)
        return self

    def is_lost(self):
        self.results._background.close()

    def written(self):
        return dict(contents(self.folder).items() - CODE.items())


class Pods:
    """The pods of the trainings that share one folder in a storage."""

    def __init__(self, root, storage=None):
        self.root = root
        self.url = f"{storage or root / 'storage'}/train"
        self._started = []

    def start(self, ordinal, attempt=0, uid="0a", **settings):
        self._started.append(Pod(self.root, f"{self.url}/results/{uid}", ordinal, **settings))
        return self._started[-1].begin(attempt)

    def download(self, overwrite=False, paths=(), **more):
        return Stored(Location.of_url(self.url), more.pop("uid", "")).download(
            None, Target(self.root / "target", overwrite, paths=paths), **more
        )

    def close(self):
        for pod in self._started:
            if pod.results._background:
                pod.results._background.close()
