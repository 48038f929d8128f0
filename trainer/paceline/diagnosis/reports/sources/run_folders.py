"""Find run folders, read their files, and query the runs that are still in progress."""

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from pydantic import BaseModel, ValidationError

from paceline.base import manifest
from paceline.base.files import bounded_reading
from paceline.base.terminal.text import printable
from paceline.diagnosis.reports import code_profile, formatting, status_answer
from paceline.diagnosis.reports.code_profile import CodeProfile, CodeView
from paceline.diagnosis.reports.sources import local_process
from paceline.diagnosis.reports.sources.endpoints import Endpoints
from paceline.diagnosis.reports.sources.observed_run import ObservedFile
from paceline.diagnosis.reports.sources.training_source import PageSource, Snapshot, with_ranks
from paceline.diagnosis.reports.story import run_story
from paceline_core.diagnosis.evidence import FILE as EVIDENCE
from paceline_core.diagnosis.evidence import Evidence
from paceline_core.errors import SpecError
from paceline_core.result import Result
from paceline_core.spec import DistributedTraining
from paceline_core.status import GoodputStatus, Status
from paceline_core.story import description
from paceline_core.story.description import Description

T = TypeVar("T", bound=BaseModel)
RUNS = Path("runs")
MANIFEST = "manifest.yaml"
RESULT = "result.json"
STATUS = "status.json"
ENDPOINTS = "endpoints.json"
OBSERVED = "observed.json"
STALE_SECONDS = 300.0  # So long that a difference between two machines' clocks does not matter.
TRACES = "traces"


@dataclass(frozen=True)
class Run:
    """One `paceline run`, identified by its folder."""

    folder: Path
    period = 0.5

    @property
    def name(self) -> str:
        """Return the folder's path as the user gave it."""
        return str(self.folder)

    @property
    def trace_file(self) -> Path:
        """Return the default trace path, in the run folder."""
        return self.folder / "trace.json"

    def training(self) -> DistributedTraining:
        """Return the parsed manifest. Raises SpecError, including when this version cannot read it."""
        return manifest.one(self.written(), self.folder / MANIFEST)

    def written(self) -> str:
        """Return the manifest's text. Raises SpecError."""
        data = bounded_reading.whole(self.folder, MANIFEST, manifest.MAX_BYTES)
        return manifest.decoded(data or b"", self.folder / MANIFEST)

    def description(self) -> Description | None:
        """Return what a run in a cluster ran, or None for a local run. Raises SpecError."""
        return run_story.decoded(self.folder, description.FILE, Description)

    def result(self) -> Result | None:
        """Return the run's result, or None if it is still running or was killed. Raises SpecError."""
        return status_answer.read_file(
            self.folder, RESULT, lambda data: status_answer.displayable(Result.from_json(data))
        )

    def last_status(self) -> Status | None:
        """Return the status that the control server wrote on exit, or else the last one the runner polled."""
        data = bounded_reading.json_object(self.folder, STATUS)
        result = self.result()
        if data is None:
            return result.last_status() if result else None
        status = status_answer.read(data, str(self.folder / STATUS))
        if result is not None and result.weights_not_finite:
            status.weights_not_finite = result.weights_not_finite  # The runner has checked all shards' weights.
        return status

    def snapshot(self) -> Snapshot:
        """Fetch the status from the control server, or read the run's files if it has ended."""
        result = self.result()
        if result is not None:
            return Snapshot(result.result, result.failure, self.last_status(), result.goodput, ended=True)
        url = self._endpoints().status
        if url is None:
            return Snapshot("Unknown", f"it has neither {ENDPOINTS} nor {RESULT}", lost=True)
        try:
            status = status_answer.read(local_process.get(url), url)
        except local_process.NoAnswer as error:
            if error.silent:
                return Snapshot("Starting", "its processes are listening but not responding yet")
            why = f"no response: the run is starting, is stopping or was killed ({error})"
            return Snapshot("Unknown", why, self.last_status(), lost=True)
        message = status.stall.message if status.stall else formatting.missing(status)
        return Snapshot(formatting.phase(status), "" if status.finished else message, status, _goodput(self.folder))

    def code(self) -> Sequence[CodeView]:
        """Return the sampled lines and stacks, if the run has any. Raises SpecError."""
        data = bounded_reading.json_object(self.folder, code_profile.FILE)
        if self.result() is None and (url := self._endpoints().status):
            with suppress(local_process.NoAnswer):  # It was killed, or runs an earlier release.
                data = local_process.get(url.removesuffix("/status") + code_profile.PATH)
        return _read(CodeProfile, data or {}, self.folder / code_profile.FILE).views

    def evidence(self) -> Evidence | None:
        """Return the general evidence, or None if the run has stored none. Raises SpecError."""
        result = self.result()
        return (result and result.evidence) or stored_evidence(self.folder)

    def is_active(self) -> bool:
        """Return True if the control server responds, or is listening and will respond."""
        url = self._endpoints().status
        if url is None or self.result() is not None:
            return False
        try:
            local_process.get(url)
        except local_process.NoAnswer as error:
            return error.silent
        return True

    def watch(self) -> str | None:
        """Return the URL of the run's live page."""
        return self._endpoints().watch

    def processes(self, page: str = "trace") -> Sequence[PageSource]:
        """Return the processes, whose pages come over HTTP during the run. Traces come from files after it."""
        if self.is_active():
            endpoints = self._endpoints()
            urls = {name: url.removesuffix("/metrics") + f"/{page}" for name, url in endpoints.metrics.items()}
            processes = [
                PageSource(name, partial(local_process.get, url), endpoints.profile_key) for name, url in urls.items()
            ]
            with suppress(SpecError):  # The pages do not need a manifest that this version can read.
                return with_ranks(self.training().spec, page, processes)
            return processes
        if page != "trace":
            hint = "; its logs show those of any stall" if page == "stacks" else ""
            raise SpecError([f"{self.name}: is not running, so it has no {page}{hint}"])
        files = sorted((self.folder / TRACES).glob("*.json"))
        if not files:
            raise SpecError([f"{self.name}: has no traces: the processes write them to {TRACES}/ when they exit"])
        read = partial(bounded_reading.json_object, self.folder, most=bounded_reading.MAX_TRACED)
        return [PageSource(printable(file.stem), partial(read, f"{TRACES}/{file.name}")) for file in files]

    def _endpoints(self) -> Endpoints:
        data = bounded_reading.json_object(self.folder, ENDPOINTS)
        return _read(Endpoints, data or {}, self.folder / ENDPOINTS)


@dataclass(frozen=True)
class ObservedRun(Run):
    """One job under `paceline observe`, which is read only from its files.

    `root` is the run folder, and `folder` is the subfolder with the latest analysis.
    """

    root: Path
    period = 2.0

    @classmethod
    def of(cls, root: Path) -> "ObservedRun":
        """Return the latest attempt in a folder. Raises SpecError."""
        latest = _observed(root).latest or ""
        bounded_reading.json_object(root, os.path.join(latest, OBSERVED))  # This refuses symbolic links.
        return cls(root / latest, root)

    @property
    def name(self) -> str:
        """Return the folder's path as the user gave it."""
        return str(self.root)

    def program(self) -> str:
        """Return the observed program's name, or "" if the folder has none. Raises SpecError."""
        return _observed(self.folder).program

    def training(self) -> DistributedTraining:
        """Raise SpecError, because an observed job has no manifest."""
        raise SpecError([f"{self.name}: is an observed job, which has no manifest; use `paceline run` for this"])

    def snapshot(self) -> Snapshot:
        """Read the state of the latest attempt, which changes when the launcher restarts the job."""
        latest = self.of(self.root)
        status = latest.last_status() if (latest.folder / STATUS).exists() else None
        result = latest.result() if status is not None or latest.folder != self.root else None
        headline = (result and result.failure) or (status and status.stall and status.stall.message)
        notices = [*([headline] if headline else []), *_observed(latest.folder).notices]
        if result is not None:
            return Snapshot(result.result, "; ".join(notices), status, result.goodput, ended=True)
        if status is None:
            return Snapshot("Starting", "; ".join(notices) or "no rank has been measured yet")
        written = (latest.folder / STATUS).stat().st_mtime
        if time.time() - written > STALE_SECONDS:
            notices.insert(0, f"not updated since {time.ctime(written)}: the job or its analysis was stopped")
            return Snapshot("Unknown", "; ".join(notices), status, ended=True, lost=True)
        return Snapshot("Running", "; ".join(notices), status, _goodput(latest.folder))

    def is_active(self) -> bool:
        """Return True if the analysis still updates the folder."""
        return self.snapshot().phase == "Running"

    def processes(self, page: str = "trace") -> Sequence[PageSource]:
        """Return the ranks that make no progress, with their stacks. Raises SpecError for any other page."""
        if page != "stacks":
            raise SpecError([f"{self.name}: is an observed job, which has no {page}; see `paceline report`"])
        idle = {rank: stacks for ranks, stacks in _observed(self.folder).stacks for rank in ranks}
        if not idle:
            raise SpecError([f"{self.name}: has no stacks, because a rank writes them only while it makes no progress"])
        return [PageSource(f"worker-{rank}", partial(dict, workers={rank: stacks})) for rank, stacks in idle.items()]


def stored_evidence(folder: Path) -> Evidence | None:
    """Return the contents of a folder's evidence file, or None if it has none, as one of 0.5.0. Raises SpecError."""
    return status_answer.read_file(folder, EVIDENCE, partial(status_answer.read_part, Evidence))


def _goodput(folder: Path) -> GoodputStatus | None:
    """Return the totals of the ledger that a running training keeps in its folder."""
    events = run_story.stored_events(folder)
    return status_answer.displayable(events.goodput) if events else None


def _observed(folder: Path) -> ObservedFile:
    return _read(ObservedFile, bounded_reading.json_object(folder, OBSERVED) or {}, folder / OBSERVED)


def at(text: str) -> Run | None:
    """Return the run with this folder path or with this name in ./runs, or None."""
    for folder in (Path(text), RUNS / text):
        if os.path.isfile(folder / MANIFEST):
            return Run(folder)
        if os.path.isfile(folder / OBSERVED):
            return ObservedRun.of(folder)
    return None


def newest(active_first: bool = False) -> Run:
    """Return the newest run in ./runs, preferring a running one if `active_first`.

    Raises SpecError if there is no run.
    """
    files = [*RUNS.glob(f"*/{MANIFEST}"), *RUNS.glob(f"*/{OBSERVED}")]
    if not files:
        raise SpecError([f"there is no run in ./{RUNS}: name a run folder, or a training in the cluster"])
    files.sort(key=os.path.getmtime, reverse=True)
    return _marked_by(next(filter(_is_active, files), files[0]) if active_first else files[0])


def _marked_by(file: Path) -> Run:
    return Run(file.parent) if file.name == MANIFEST else ObservedRun.of(file.parent)


def _is_active(file: Path) -> bool:
    """Return True if the run is in progress. An unreadable run counts as ended, so that it cannot hide the others."""
    try:
        return _marked_by(file).is_active()
    except SpecError:
        return False


def _read(model: type[T], data: Any, path: Path) -> T:
    try:
        return model.model_validate(data)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        where = ".".join(printable(str(part)) for part in first["loc"])
        raise SpecError([f"{path}: cannot be read: {where}: {first['msg']}"]) from None
