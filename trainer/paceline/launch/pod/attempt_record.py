"""Upload one pod's logs, events, measurements and exit status for one attempt.

They are part of the training's record, which `paceline logs`, `describe` and `report` read after the pods are gone.
"""

import json
import math
import shutil
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from paceline.base import json_text
from paceline.base.manifest.scripts import to_yaml
from paceline.diagnosis.analysis import step_log
from paceline.diagnosis.reports import code_profile
from paceline.diagnosis.reports.sources import saved_reports
from paceline.diagnosis.reports.sources.run_folders import STATUS
from paceline.diagnosis.reports.story import timeline_recorder
from paceline.launch.record import layout
from paceline.launch.record.layout import State, StoredSummary, Writer
from paceline.launch.record.uploads import Uploads
from paceline_core.failures.ends import End
from paceline_core.lifecycle.launch import PREFIX, ProcessSettings, Role
from paceline_core.manifest.record_policy import SCRATCH, WITNESSES, RecordSettings
from paceline_core.spec import API_VERSION, KIND
from paceline_core.status import Status
from paceline_core.story import events, replay, summary
from paceline_core.story.description import Description, Software
from paceline_core.story.events import Attempt, Events
from paceline_core.story.timeline import Timeline
from paceline_core.versions import SOFTWARE_VARIABLE

DETAILS_SECONDS = 300.0
SUMMARY_SECONDS = 60.0
SOFTWARE_FILE = "software.json"
STEPS_BYTES = 8 << 20  # About 50,000 rows, which a report reads in two seconds. The timeline covers all steps.


class AttemptRecord:
    """The record of one pod's processes. The main thread calls `end`, and the uploading thread calls `upload`.

    The process that has the training's measurements writes them to the folder `scratch`. That is the control server or,
    under the launcher Command, a witness among the workers. A witness's workers also note their versions there.
    """

    def __init__(self, settings: RecordSettings, launch: ProcessSettings, described: Description) -> None:
        spec = launch.spec
        is_worker = launch.role is Role.WORKER
        limit = (spec.workers.ranks if is_worker else 1) * (settings.log_limit_mib << 20)
        self.uploads = Uploads(
            settings.location, Writer(launch.attempt or 0, time.time_ns() // 10**6, launch.name), limit
        )
        self.is_witness = launch.name in WITNESSES
        self.events = Events()
        self._folder: Path | None = None
        if self.is_witness:
            parent = SCRATCH if Path(SCRATCH).is_dir() else None
            with suppress(OSError):  # Without a folder, the record has no curves.
                self._folder = Path(tempfile.mkdtemp(prefix="paceline-", dir=parent))
        self.scratch = self._folder if launch.is_control_server or spec.runs_command else None
        self._spec = spec
        self._steps_folder = Path(launch.output) if launch.output and launch.is_control_server else self.scratch
        self._has_logs = settings.logs
        self._state = State(launch.node, settings.logs)
        if self.is_witness:
            self._state = replace(self._state, manifest=_manifest(launch), description=described)
        self._loss: float | None = None
        self._ended_at: float | None = None
        self._summary_at = 0.0
        self._summarized: object = None  # The news that the stored summary has.
        self._details_at = time.monotonic() + DETAILS_SECONDS
        self.has_ended = False
        self._last_details: dict[str, bytes] = {}  # From the end until they are stored.
        self._end: tuple[str, bytes] | None = None  # The outcome and its file.
        self._stored_end: tuple[str, bytes] | None = None

    @property
    def variables(self) -> dict[str, str]:
        """Return the variables that tell the pod's processes where to write."""
        report = {PREFIX + "REPORT": str(self.scratch)} if self.scratch else {}
        return report | ({SOFTWARE_VARIABLE: str(self._folder / SOFTWARE_FILE)} if self._folder else {})

    @property
    def is_complete(self) -> bool:
        """Return True if the processes have ended, and everything is stored."""
        has_stored_end = self.has_ended and self._end == self._stored_end and not self._last_details
        has_summary = not self.is_witness or self._summarized == self._news()
        return has_stored_end and has_summary and self.uploads.is_stored(self._current_state())

    def end(self, code: int, was_terminated: bool, cause: End | None) -> None:
        """Record the pod's exit code, whether its processes were asked to exit, and the root cause of a failure."""
        outcome = layout.STOPPED if was_terminated else layout.FAILED if code else layout.SUCCEEDED
        fields: dict[str, object] = {"code": code, "terminated": was_terminated, "time": time.time()}
        if cause is not None:
            fields |= self._fields_of(cause)
            outcome = layout.VICTIM if outcome == layout.FAILED and cause.is_victim else outcome
        self._read_software()
        self._read_timelines()
        self._read_loss()
        self._ended_at = self._ended_at or time.time()
        self._last_details = self._details() or self._last_details
        self._end = outcome, json_text.dumps(fields).encode()
        self.has_ended = True
        if self._folder is not None:
            shutil.rmtree(self._folder, ignore_errors=True)

    def upload(self) -> None:
        """Upload one piece, and what else is due. The end follows the last line. Raises the store's errors."""
        has_ended = self.has_ended
        if not has_ended:
            self._read_software()
            self._read_timelines()
        self.uploads.store_piece(self._current_state(), time.time())
        if not has_ended and time.monotonic() >= self._details_at:
            self._details_at = time.monotonic() + DETAILS_SECONDS
            if details := self._details():
                self.uploads.store_details(details)
        if has_ended and (end := self._end) != self._stored_end and end is not None and self.uploads.oldest is None:
            self.uploads.store_end(*end)
            self._stored_end = end
        if has_ended and self._last_details:
            self.uploads.store_details(self._last_details)
            self._last_details = {}
        news = self._news()
        if self.is_witness and (news != self._summarized or time.monotonic() >= self._summary_at):
            self._read_loss()
            self.uploads.store_summary(self._summary())
            self._summarized = news
            self._summary_at = math.inf if has_ended else time.monotonic() + SUMMARY_SECONDS

    def _news(self) -> object:
        """Return the facts whose change makes the summary due at once."""
        return self.has_ended, self.events.result, self.events.incidents, self.events.ledger is None

    def _summary(self) -> StoredSummary:
        state = self._current_state()
        writer = self.uploads.writer
        told = events.merged(Events((Attempt(writer.attempt, writer.start / 1e3),)), state.events)
        told = replace(told, ledger=replay.completed(told, state.timelines))
        figures = summary.of_events(told, self._ended_at or time.time(), self._loss, state.description, state.timelines)
        pods = saved_reports.storing_pods(self._spec)
        return StoredSummary(state.description.namespace, pods, self.has_ended, figures)

    def _read_software(self) -> None:
        if self._folder is not None:
            with suppress(OSError, msgspec.DecodeError):
                software = msgspec.json.decode((self._folder / SOFTWARE_FILE).read_bytes(), type=Software)
                self._state = replace(self._state, description=replace(self._state.description, software=software))

    def _read_loss(self) -> None:
        if self.scratch is not None:
            with suppress(OSError, ValueError):
                status = Status.from_json(json.loads((self.scratch / STATUS).read_bytes()))
                self._loss = summary.mean_loss(status)

    def _current_state(self) -> State:
        return replace(self._state, events=self.events)

    def _read_timelines(self) -> None:
        if self.scratch is None:
            return
        with suppress(OSError, msgspec.DecodeError):
            timelines = msgspec.json.decode((self.scratch / timeline_recorder.FILE).read_bytes(), type=list[Timeline])
            # A coordinator that replaces a lost one begins another timeline, and does not know the earlier ones.
            known = {each.began: each for each in (*self._state.timelines, *timelines)}.values()
            kept = tuple(each if self._has_logs else replace(each, stalls=()) for each in known)
            self._state = replace(self._state, timelines=kept[-layout.MAX_TIMELINES :])

    def _details(self) -> dict[str, bytes]:
        files: dict[str, bytes] = {}
        if self.scratch is None or self._steps_folder is None:
            return files
        for name in layout.DETAILS:
            with suppress(OSError):
                if name == step_log.FILE:
                    files[name] = step_log.recent_rows(self._steps_folder / name, STEPS_BYTES)
                elif self._has_logs or name != code_profile.FILE:  # Source text can hold secrets, as logs can.
                    files[name] = (self.scratch / name).read_bytes()
        return files

    def _fields_of(self, cause: End) -> dict[str, object]:
        """Return the fields of a `saved_reports.PodRecord` that describe a failure."""
        process = cause.process
        traceback = cause.traceback if self._has_logs else ""
        return {
            "failure": {"replica": cause.replica, "message": cause.message, "traceback": traceback},
            "victim": cause.lost_peer,
            "details": {"line": process.line, "lacked": process.lacked, "untested_torch": process.untested_torch},
            "time": cause.time,
        }


def _manifest(launch: ProcessSettings) -> str:
    spec = launch.spec.model_dump(mode="json", by_alias=True, exclude_defaults=True)
    return to_yaml({"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": launch.training}, "spec": spec})
