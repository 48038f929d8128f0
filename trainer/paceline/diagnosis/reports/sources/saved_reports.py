"""Read the report that a training's pods save beside its checkpoints, and turn it into a local run folder.

Under `checkpoint.to`, NAME/reports/ID has the files of one attempt, and NAME/reports/latest holds the newest ID. Each
pod writes REPLICA.json, and if it fails also REPLICA.failed.json, which its replacement leaves alone. The control
server adds the manifest, the final status, the sampled stacks and the most recent steps.
"""

import hashlib
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

from pydantic import Field, PlainValidator, ValidationError

from paceline.base import json_text, manifest, storage
from paceline.base.files import bounded_reading, private_writing
from paceline.diagnosis.reports import code_profile, steps_csv
from paceline.diagnosis.reports.sources import run_folders
from paceline.diagnosis.reports.sources.run_folders import MANIFEST, RESULT, STATUS, Run
from paceline.diagnosis.reports.status_answer import Answer, read_part
from paceline_core.errors import SpecError, StoreRefused, StoreUnreachable
from paceline_core.failures import symptoms
from paceline_core.failures.explanation import explain
from paceline_core.failures.process import Process
from paceline_core.failures.states import Explanation
from paceline_core.lifecycle.launch import Role, replicas
from paceline_core.result import Failure, Result
from paceline_core.spec import DistributedTraining, TrainingSpec
from paceline_core.status import Status

FOLDER = "reports"
LATEST = "latest"
ATTEMPT = re.compile(r"[0-9a-f]{32}")
PROCESS = re.compile(r"[a-z]{1,20}-[0-9]{1,6}")
SHARED_FILES = (MANIFEST, STATUS, steps_csv.FILE, code_profile.FILE)
MAX_BYTES = 64 << 20  # Per file.


def _failure(value: object) -> Failure | None:
    return None if value is None else read_part(Failure, value)


class PodRecord(Answer):
    """One pod's last log lines by process and, once it has exited, how."""

    logs: dict[str, str] = Field(default_factory=dict, max_length=64)
    code: int | None = None
    terminated: bool = False  # It was asked to exit, so even the code 0 does not mean that it finished.
    failure: Annotated[Failure | None, PlainValidator(_failure)] = None
    victim: bool = False  # It failed because another process had.
    details: dict[str, str] = Field(default_factory=dict, max_length=16)  # More fields of its failure record.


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


def to_run(files: Mapping[str, bytes], phase: str | None = None) -> Run:
    """Write a report's files as a folder in ./runs. `phase` is the operator's result, if known. Raises SpecError."""
    training = _training(files)
    pods = _pods(training.spec)
    records = {pod: _record(files[f"{pod}.json"], pod) for pod in pods if f"{pod}.json" in files}
    failed = sorted((r for r in records.values() if r.failure and not r.terminated), key=lambda record: record.victim)
    result = Result(result=phase or _result(records, len(pods), bool(failed)), training=training.metadata.name)
    if failed and phase != "Succeeded":
        result.error = failed[0].failure
        result.explanation = _explanation(failed[0], files.get(STATUS, b""))
    contents = {name: files[name] for name in SHARED_FILES if name in files}
    contents[RESULT] = json_text.dumps(result.to_json()).encode()
    for pod, record in records.items():
        contents |= _logs(record, "log")
        replaced = files.get(f"{pod}.failed.json")
        if replaced is not None and replaced != files[f"{pod}.json"]:
            contents |= _logs(_record(replaced, f"{pod}.failed"), "failed.log")
    # The same report always gets the same folder, and another one never inherits its files.
    digest = hashlib.sha256(b"".join(contents.values())).hexdigest()[:8]
    folder = run_folders.RUNS / f"{training.metadata.name}-{digest}"
    try:
        run_folders.RUNS.mkdir(exist_ok=True)
        for path in (folder, folder / "logs"):
            path.mkdir(mode=private_writing.FOLDER, exist_ok=True)
        for name, data in contents.items():
            private_writing.replace(folder / name, data)
    except OSError as error:
        raise SpecError([f"{folder}: cannot be written: {error.strerror}; run the command elsewhere"]) from None
    return Run(folder)


def _explanation(first: PodRecord, status: bytes) -> Explanation:
    """Explain the first failed pod, with any stall that preceded it."""
    assert first.failure is not None, "it has failed"
    try:
        stall = Status.from_json(bounded_reading.json_value(status)).explanation
    except ValueError:  # The control server has left no status.
        stall = None
    replica, message = first.failure.replica, first.failure.message
    kind, _, text = message.partition(":")
    record = {"kind": kind, "message": text, "victim": first.victim} if text else {}
    end = symptoms.of_record(first.code or 1, {**record, **first.details})
    return explain([Process(None, end=end, report=f"{replica}: {message}")], stall)


def _logs(record: PodRecord, suffix: str) -> dict[str, bytes]:
    return {f"logs/{name}.{suffix}": text.encode() for name, text in record.logs.items() if PROCESS.fullmatch(name)}


def _result(records: Mapping[str, PodRecord], pods: int, has_failure: bool) -> str:
    if has_failure:
        return "Failed"
    if any(record.terminated for record in records.values()):
        return "Interrupted"
    codes = [record.code for record in records.values()]
    if codes and all(code == 0 for code in codes):
        # Without a record, a worker may still have failed after its last step.
        return "Succeeded" if len(codes) == pods else "Ended"
    return "Unknown"


def _training(files: Mapping[str, bytes]) -> DistributedTraining:
    return manifest.one(
        manifest.decoded(files.get(MANIFEST, b"")[: manifest.MAX_BYTES], Path(MANIFEST)), Path(MANIFEST)
    )


def _pods(spec: TrainingSpec) -> list[str]:
    return [f"{role}-{n}" for role, n in replicas(spec) if role is not Role.WORKER or n < spec.workers.replicas]


def _record(data: bytes, pod: str) -> PodRecord:
    try:
        return PodRecord.model_validate(bounded_reading.json_value(data))
    except (ValueError, ValidationError):
        raise SpecError([f"{pod}.json: is corrupt; remove it from the saved report"]) from None


def _read_file(location: str, name: str) -> bytes | None:
    try:
        return storage.of(location, storage.CLIENT_SECONDS).read(name, MAX_BYTES)
    except OSError as error:
        raise SpecError([f"{location}/{name}: cannot be read: {error.strerror}"]) from None


def _none_in(location: str) -> SpecError:
    return SpecError([f"{location}: has no saved report; give `checkpoint.to` followed by the training's name"])
