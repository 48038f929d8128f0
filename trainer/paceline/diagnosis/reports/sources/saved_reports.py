"""Turn the files of a cluster's report into a local run folder, and read those that earlier releases have saved.

`launch/record/report_files.py` collects these files from a record. Before there were records, pods saved them beside
the checkpoints: NAME/reports/ID has the files of one attempt, and NAME/reports/latest holds the newest ID. Each pod
wrote REPLICA.json, and if it failed also REPLICA.failed.json, which its replacement left alone. The control server
added the manifest, the history of the earlier attempts, the final status, the sampled stacks and the most recent steps.
NAME/reports/UID.fence is not part of a report; see `base/storage/fence.py`.
"""

import hashlib
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import msgspec
from pydantic import Field, PlainValidator, ValidationError

from paceline.base import json_text, manifest, storage
from paceline.base.files import bounded_reading, private_writing
from paceline.diagnosis.reports import code_profile, steps_csv
from paceline.diagnosis.reports.sources import run_folders
from paceline.diagnosis.reports.sources.run_folders import MANIFEST, RESULT, STATUS, Run
from paceline.diagnosis.reports.status_answer import Answer, read_part
from paceline.diagnosis.reports.story import timeline_recorder
from paceline.diagnosis.reports.story.run_story import EVENTS
from paceline_core.diagnosis import evidence
from paceline_core.errors import SpecError, StoreRefused, StoreUnreachable
from paceline_core.failures import ends, policy
from paceline_core.failures.conclusion import failure_of
from paceline_core.failures.ends import End
from paceline_core.failures.states import Explanation, FailureCause
from paceline_core.lifecycle.launch import pods_of
from paceline_core.result import Failure, Restart, Result
from paceline_core.spec import DistributedTraining, TrainingSpec
from paceline_core.status import Status
from paceline_core.story import description, replay, run_ids, summary
from paceline_core.story.description import Description
from paceline_core.story.events import FAILED, REPLACED, RESTARTED, Events
from paceline_core.story.summary import RunSummary
from paceline_core.story.timeline import Timeline
from paceline_core.text_length import TEXT_LENGTH

FOLDER = "reports"
LATEST = "latest"
HISTORY = "history.json"
ATTEMPT = re.compile(r"[0-9a-f]{32}")
PROCESS = re.compile(r"[a-z]{1,20}-[0-9]{1,6}")
SHARED_FILES = (MANIFEST, HISTORY, STATUS, steps_csv.FILE, code_profile.FILE)
RECORD_FILES = (EVENTS, timeline_recorder.FILE, evidence.FILE, description.FILE)  # Only a record has these.
MAX_BYTES = 64 << 20  # Per file.
MESSAGE_LENGTH = 500
GREATEST_TIME = 1e11
NO_REPORT = "has no saved report"


def _failure(value: object) -> Failure | None:
    return None if value is None else read_part(Failure, value)


class PodRecord(Answer):
    """One pod's last log lines by process and, once it has exited, how."""

    logs: dict[str, str] = Field(default_factory=dict, max_length=64)
    time: float | None = Field(default=None, ge=0, le=GREATEST_TIME)  # Of its process's failure, or else of the record.
    code: int | None = None
    terminated: bool = False  # It was asked to exit, so even the code 0 does not mean that it finished.
    failure: Annotated[Failure | None, PlainValidator(_failure)] = None
    victim: bool = False  # It failed because another process had.
    details: dict[str, str] = Field(default_factory=dict, max_length=16)  # More fields of its failure record.

    def end(self) -> End | None:
        """Return the record for the failure table, or None if the pod has not failed by itself."""
        if self.failure is None or self.terminated or not PROCESS.fullmatch(self.failure.replica):
            return None
        replica, message = self.failure.replica, self.failure.message
        kind, _, text = message.partition(":")
        record = {"kind": kind, "message": text, "victim": self.victim} if text else {}
        end = ends.of_exit(replica, self.code or 1, {**record, **self.details})
        return replace(end, message=message, traceback=self.failure.traceback, time=self.time)


class SavedHistory(msgspec.Struct):
    """The start of a training's first attempt, as Unix time, and the full restarts before this attempt."""

    run_id: str | None
    attempt: str
    started: Annotated[float, msgspec.Meta(ge=0, le=GREATEST_TIME)]
    restarts: tuple[Restart, ...] = ()


def is_saved_in(folder: str) -> bool:
    """Return True if a local folder is a training's checkpoint folder with a report, or one attempt's report."""
    path = Path(folder)
    return os.path.isfile(path / FOLDER / LATEST) or bool(ATTEMPT.fullmatch(path.name) and path.parent.name == FOLDER)


def read(location: str) -> dict[str, bytes]:
    """Return the files of the newest report in a training's checkpoint location, or of one attempt's folder.

    Raises SpecError.
    """
    location = location.rstrip("/")
    try:
        if not ATTEMPT.fullmatch(location.rpartition("/")[2]):
            latest = (_read_file(f"{location}/{FOLDER}", LATEST) or b"").decode(errors="replace")
            if not ATTEMPT.fullmatch(latest):
                raise _none_in(location)
            location = f"{location}/{FOLDER}/{latest}"
        files = {name: data for name in SHARED_FILES if (data := _read_file(location, name)) is not None}
        if MANIFEST not in files:
            raise _none_in(location)
        names = [f"{pod}{kind}.json" for pod in _pods(_training(files).spec) for kind in ("", ".failed")]
        return files | {name: data for name in names if (data := _read_file(location, name)) is not None}
    except (StoreRefused, StoreUnreachable) as error:
        raise SpecError([str(error)]) from None


def to_run(files: Mapping[str, bytes], phase: str | None = None, parent: Path = run_folders.RUNS) -> Run:
    """Write a report's files as a folder in `parent`. `phase` is the training's, if known. Raises SpecError."""
    result = _result(files, phase)
    contents = {name: files[name] for name in (*SHARED_FILES, *RECORD_FILES) if name in files}
    if timeline_recorder.FILE in files:
        told = _with_ledger(files, result, is_current=phase is not None)
        contents[EVENTS] = msgspec.json.encode(told)
        result.goodput = told.goodput or result.goodput
    contents[RESULT] = json_text.dumps(result.to_json()).encode()
    for records, suffix in zip(_records(files), ("log", "failed.log"), strict=True):
        for record in records:
            contents |= _logs(record, suffix)
    # The same report always gets the same folder, and another one never inherits its files.
    digest = hashlib.sha256(b"".join(contents.values())).hexdigest()[:8]
    uid = description_in(files).uid
    folder = parent / (
        f"{result.training}-{run_ids.short(uid)}-report-{digest}" if uid else f"{result.training}-{digest}"
    )
    try:
        parent.mkdir(exist_ok=True)
        for path in (folder, folder / "logs"):
            path.mkdir(mode=private_writing.FOLDER, exist_ok=True)
        for name, data in contents.items():
            private_writing.replace(folder / name, data)
    except OSError as error:
        raise SpecError([f"{folder}: cannot be written: {error.strerror}; run the command elsewhere"]) from None
    return Run(folder)


def summary_of(files: Mapping[str, bytes]) -> RunSummary:
    """Return the figures that `paceline list` shows for a record's files. Raises SpecError."""
    result = _result(files, None)
    told = _with_ledger(files, result, is_current=False)
    started = min((attempt.started for attempt in told.attempts), default=0.0)
    latest = max([started, told.ledger.until if told.ledger else 0.0])
    until = latest if result.duration_seconds is None else started + result.duration_seconds
    loss = summary.mean_loss(_status(files))
    figures = summary.of_events(told, until, loss, description_in(files), _timelines(files), is_whole=True)
    return msgspec.structs.replace(figures, result=result.result)


def description_in(files: Mapping[str, bytes]) -> Description:
    """Return the description in a report's files, which is empty if it has none. Raises SpecError."""
    try:
        described = msgspec.json.decode(files.get(description.FILE, b"{}"), type=Description)
    except (msgspec.DecodeError, RecursionError) as error:
        raise SpecError([f"{description.FILE} of the record is corrupt: {error}"]) from None
    return described if run_ids.GIVEN.fullmatch(described.uid) else msgspec.structs.replace(described, uid="")


def _status(files: Mapping[str, bytes]) -> Status:
    try:
        return Status.from_json(bounded_reading.json_value(files.get(STATUS, b"")))
    except ValueError:  # The control server has left no status.
        return Status(workers=())


def _timelines(files: Mapping[str, bytes]) -> list[Timeline]:
    try:
        return msgspec.json.decode(files[timeline_recorder.FILE], type=list[Timeline])
    except msgspec.DecodeError as error:
        raise SpecError([f"{timeline_recorder.FILE} of the record is corrupt: {error}"]) from None


def _with_ledger(files: Mapping[str, bytes], result: Result, is_current: bool) -> Events:
    """Return a record's events with a whole ledger. `is_current` means that they have that of the training's status."""
    told = events_in(files)
    if is_current and told.ledger is not None and told.ledger.starts:
        return told
    timelines = _timelines(files)
    started = min((attempt.started for attempt in told.attempts), default=0.0)
    ended = told.ended or (None if result.duration_seconds is None else started + result.duration_seconds)
    # The ledger of an operator up to 0.5.0 has no starts, and so cannot be continued.
    known = told.ledger if told.ledger is not None and (told.ledger.starts or not told.ledger.step) else None
    ledger = replay.completed(msgspec.structs.replace(told, ledger=known, ended=ended), timelines, result.goodput)
    return msgspec.structs.replace(told, ledger=ledger)


def _result(files: Mapping[str, bytes], phase: str | None) -> Result:
    training = _training(files)
    records, replaced = _records(files)
    status = _status(files)
    told = events_in(files)
    phase = phase or told.result or None
    error = None
    # A record says whether the training has failed. In an older report, any failed pod means that.
    may_have_failed = phase == "Failed" or (phase is None and EVENTS not in files)
    if may_have_failed and (failed := [end for record in records if (end := record.end())]):
        error = failure_of(policy.decide(failed, training.spec, policy.Policy(), policy.History()), status, {})
    outcome = phase or ("Failed" if error else outcome_of(records, storing_pods(training.spec)))
    if EVENTS in files:
        return _result_of_record(outcome, training, status, told, records, error)
    if (history := _history(files)) is None:  # Releases up to 0.4.0 have stored none.
        return Result.of(outcome, training.metadata.name, status, error=error)
    restarts = list(history.restarts)
    if restarts and status.checkpoint:
        restarts[-1] = msgspec.structs.replace(restarts[-1], step=status.checkpoint.resumed_from)
    lost = (end for record in replaced if (end := record.end()))
    restarts += [Restart(e.replica, e.message[:MESSAGE_LENGTH], seconds=(e.time or 0) - history.started) for e in lost]
    seconds = max([0.0, *(record.time - history.started for record in records if record.time)])
    return Result.of(outcome, training.metadata.name, status, history.started, seconds, restarts, error)


def _result_of_record(
    outcome: str,
    training: DistributedTraining,
    status: Status,
    told: Events,
    records: Sequence[PodRecord],
    error: Failure | None,
) -> Result:
    started = min((attempt.started for attempt in told.attempts), default=0.0)
    last = told.incidents[-1] if told.incidents else None
    current = max((attempt.number for attempt in told.attempts), default=0)
    if outcome in ("Unknown", "Interrupted") and last and (last.action, last.attempt) == (RESTARTED, current):
        outcome = "Restarted"  # The next attempt has stored nothing yet.
    if outcome == "Failed" and error is None and told.message:  # For example, it has exceeded its deadline.
        culprit = last.replica if last and last.action == FAILED else "paceline"
        error = Failure(
            culprit, told.message, explanation=Explanation(FailureCause.UNKNOWN, told.message[:TEXT_LENGTH])
        )
    restarts = [
        Restart(each.replica, each.message[:MESSAGE_LENGTH], each.action == REPLACED, None, each.time - started)
        for each in told.incidents
        if each.action != FAILED
    ]
    full = [index for index, restart in enumerate(restarts) if not restart.alone]
    if full and status.checkpoint:
        restarts[full[-1]] = msgspec.structs.replace(restarts[full[-1]], step=status.checkpoint.resumed_from)
    last_end = max((record.time for record in records if record.time), default=None)
    ended = told.ended or (last_end if outcome in ("Succeeded", "Failed", "Ended", "Interrupted") else None)
    seconds = None if ended is None else max(0.0, ended - started)
    return Result.of(outcome, training.metadata.name, status, started, seconds, restarts, error)


def events_in(files: Mapping[str, bytes]) -> Events:
    """Return the events in a report's files, which are empty if it has none. Raises SpecError."""
    try:
        return msgspec.json.decode(files.get(EVENTS, b"{}"), type=Events)
    except msgspec.DecodeError as error:
        raise SpecError([f"{EVENTS} of the record is corrupt: {error}"]) from None


def _records(files: Mapping[str, bytes]) -> tuple[list[PodRecord], list[PodRecord]]:
    """Return the records of the latest pods, and those of the failed pods that they have replaced."""
    pods = [pod for pod in _pods(_training(files).spec) if f"{pod}.json" in files]
    replaced = [pod for pod in pods if files.get(f"{pod}.failed.json") not in (None, files[f"{pod}.json"])]
    return [_record(files, pod) for pod in pods], [_record(files, f"{pod}.failed") for pod in replaced]


def _history(files: Mapping[str, bytes]) -> SavedHistory | None:
    with suppress(KeyError, msgspec.DecodeError):
        return msgspec.json.decode(files[HISTORY], type=SavedHistory)
    return None


def _logs(record: PodRecord, suffix: str) -> dict[str, bytes]:
    return {f"logs/{name}.{suffix}": text.encode() for name, text in record.logs.items() if PROCESS.fullmatch(name)}


def storing_pods(spec: TrainingSpec) -> int:
    """Return the number of pods that store their ends. The coordinator of a command stores nothing."""
    return spec.workers.replicas if spec.runs_command else len(pods_of(spec))


def outcome_of(records: Sequence[PodRecord], pods: int) -> str:
    """Return the outcome of a training that has this many pods, none of which has failed."""
    if any(record.terminated for record in records):
        return "Interrupted"
    codes = [record.code for record in records]
    if codes and all(code == 0 for code in codes):
        # Without a record, a worker may still have failed after its last step.
        return "Succeeded" if len(codes) == pods else "Ended"
    return "Unknown"


def _training(files: Mapping[str, bytes]) -> DistributedTraining:
    return manifest.one(
        manifest.decoded(files.get(MANIFEST, b"")[: manifest.MAX_BYTES], Path(MANIFEST)), Path(MANIFEST)
    )


def _pods(spec: TrainingSpec) -> list[str]:
    return [f"{role}-{n}" for role, n in pods_of(spec)]


def _record(files: Mapping[str, bytes], pod: str) -> PodRecord:
    try:
        return PodRecord.model_validate(bounded_reading.json_value(files[f"{pod}.json"]))
    except (ValueError, ValidationError):
        raise SpecError([f"{pod}.json: is corrupt; remove it from the saved report"]) from None


def _read_file(location: str, name: str) -> bytes | None:
    try:
        return storage.of(location, storage.CLIENT_SECONDS).read(name, MAX_BYTES)
    except OSError as error:
        raise SpecError([f"{location}/{name}: cannot be read: {error.strerror}"]) from None


def _none_in(location: str) -> SpecError:
    fix = "give the storage location followed by the training's name, or by an ID that `paceline list` shows"
    if run_ids.GIVEN.fullmatch(location.rpartition("/")[2]):
        fix = "no run in that storage has this ID, and `paceline list` with the storage's address shows the IDs"
    return SpecError([f"{location}: {NO_REPORT}; {fix}"])
