"""Read a training's record, or the report that an earlier release has saved: its report's files and its logs."""

import errno
import io
import os
import re
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from paceline.base import json_text
from paceline.client import pod_settings, storage
from paceline.client.api import Api
from paceline.client.results import Stored
from paceline.client.storage import Location, Storage
from paceline.client.training_info import TrainingInfo
from paceline.diagnosis.reports.sources import saved_reports
from paceline.diagnosis.reports.sources.run_folders import STATUS, Run
from paceline.diagnosis.reports.story.run_story import EVENTS
from paceline.launch.record import layout, stored_record
from paceline.launch.record.stored_logs import LogQuery
from paceline.launch.record.stored_runs import StoredRun
from paceline.launch.results import result_files
from paceline_core.errors import SpecError
from paceline_core.manifest import record_policy, role_templates, validation
from paceline_core.manifest.volume_path import VOLUME_SCHEME
from paceline_core.status import Status
from paceline_core.story import description, events, run_ids
from paceline_core.story.description import Description
from paceline_core.story.events import Events

PREFIX = re.compile(rb"^(\S+ )\S+ ", re.MULTILINE)  # A stored line's time, and its process.
NO_RECORD = "it has no record, which needs --storage, or `record.to`, `results.to` or `checkpoint.to` in its spec"


@dataclass(frozen=True)
class RecordAddress:
    """The folder of one record, or that of a training's name, which stands for its newest record.

    `fallback` is the folder of the checkpoints, beside which releases up to 0.4.0 have saved a report.
    `training` is None if it has been deleted, or is known only by this address.
    """

    location: Location
    fallback: Location | None = None
    training: TrainingInfo | None = None

    @classmethod
    def of_training(cls, training: TrainingInfo) -> "RecordAddress | None":
        """Return the record of a training, or None if it has none. Raises SpecError."""
        checkpoints = (training.resource["spec"].get("checkpoint") or {}).get("to")
        folder = training.status.get("record", {}).get("location")
        if not folder and checkpoints:  # The status of a training that ended under 0.4.0 does not have it.
            folder = record_policy.location(checkpoints, training.name, training.uid)
        if not folder:
            return None
        fallback = None
        with suppress(SpecError):  # The checkpoints may be on a volume that only the training's pods can reach.
            fallback = Location.of_policy(training.resource, "checkpoint")
        return cls(Location.of_folder(training.resource, folder), fallback, training)

    @classmethod
    def of_address(cls, address: str, user: int | None = None) -> "RecordAddress":
        """Return the record at a URL, or in a folder of this machine. Raises SpecError.

        A volume is read by a pod, which runs with this user ID, or by default as the trainer image's user.
        """
        url = pod_settings.check_storage_url(address, "the address") if "://" in address else os.path.abspath(address)
        like = Location.of_url(url).like
        return cls(Location(url, like if user is None else like | {"securityContext": {"runAsUser": user}}))

    @property
    def needs_cluster(self) -> bool:
        """Return True if it is on a volume, which only a pod can read."""
        return self.location.url.startswith(VOLUME_SCHEME)

    def download(self, api: Api | None, parent: Path, status: Status | None = None) -> Run:
        """Download the story, the curves and the last lines into a new run folder in `parent`. Raises SpecError.

        The current `status` of a running training replaces the stored one, which may be minutes old.
        """
        known = None if self.training is None else events.of_status(self.training.status)
        phase = None if self.training is None else self.training.phase
        try:
            files = _files(api, self.location, "record", msgspec.json.encode(known).decode())
        except SpecError as error:
            if saved_reports.NO_REPORT not in str(error) or self.fallback is None:
                raise
            files = _files(api, self.fallback, "report")
            if known is not None and known.incidents:
                files[EVENTS] = msgspec.json.encode(known)
        if known is not None and EVENTS in files:  # The status may have a newer account than the record.
            account = Events(ledger=known.ledger, attempt_count=known.attempt_count, started=known.started)
            files[EVENTS] = msgspec.json.encode(events.merged(saved_reports.events_in(files), account))
        stored = saved_reports.description_in(files)
        files[description.FILE] = msgspec.json.encode(description.merged(described(self.training), stored))
        if status is not None:
            files[STATUS] = json_text.dumps(status.to_json()).encode()
        return saved_reports.to_run(files, phase, parent)

    def runs(self, api: Api | None, has_namespaces: bool) -> list[StoredRun]:
        """Return the runs under this location, which may be a whole storage. Raises SpecError."""
        with _opened(api, self.location) as store:
            data = store.run("list-runs", "", "namespaces" if has_namespaces else "trainings")
        return result_files.decode(data, list[StoredRun], self.location.url)

    def exact_address(self, api: Api | None) -> str | None:
        """Return the address of the record's own folder, or None if there is no record. Raises SpecError."""
        with _opened(api, self.location) as store:
            rest = store.run("find-run").decode(errors="replace")
        return self.location.url.rpartition("/")[0] + rest if rest else None

    def log(self, api: Api | None, query: LogQuery) -> Iterator[bytes]:
        """Yield a pod's log in its stored form, in chunks of whole lines. Raises SpecError."""
        rest = b""
        with _opened(api, self.location) as store:
            for data in store.stream("record-log", "", msgspec.json.encode(query).decode()):
                lines, end, rest = (rest + data).rpartition(b"\n")
                yield lines + end


def described(training: TrainingInfo | None) -> Description:
    """Return what a training's resource says about what it runs."""
    if training is None:
        return Description()
    try:
        resource = training.resource | {"spec": role_templates.without_nulls(training.resource["spec"])}
        return description.of_resource(resource, validation.training(resource).spec)
    except (SpecError, TypeError):
        return Description(uid=training.uid)


def may_have_logs(training: TrainingInfo) -> bool:
    """Return True if a training has a record, and is past the wait for its first pods."""
    return "record" in training.status and (training.phase != "Pending" or training.attempt > 0)


def of_deleted(api: Api, name: str) -> RecordAddress:
    """Return the record of a deleted training. Raises SpecError unless it was submitted with --storage."""
    stored = Stored.recorded(api, name)
    if stored is None:
        fix = f"`paceline list STORAGE` also shows deleted ones, which are read from their folder, such as s3://BUCKET/{name}"
        raise SpecError([f"there is no training {name} in namespace {api.namespace}; {fix}"])
    return RecordAddress(stored.location)


def without_prefixes(chunk: bytes, keeps_times: bool) -> bytes:
    """Return stored lines as their processes have printed them, or with their times before them."""
    return PREFIX.sub(rb"\1" if keeps_times else b"", chunk)


def is_address(text: str) -> bool:
    """Return True for a URL, and for a folder of this machine that holds a report or is followed by an ID."""
    has_record = os.path.isfile(os.path.join(text, record_policy.FOLDER, layout.LATEST))
    is_record = stored_record.is_record_folder(os.path.abspath(text))
    folder, last = os.path.split(text)
    has_id = os.path.isdir(folder) and run_ids.GIVEN.fullmatch(last) is not None and not os.path.exists(text)
    return "://" in text or has_record or is_record or has_id or saved_reports.is_saved_in(text)


@contextmanager
def _opened(api: Api | None, location: Location) -> Iterator[Storage]:
    """Open a location, and name the option that helps if a pod may not read it."""
    try:
        with storage.opened(api, location) as store:
            yield store
    except SpecError as error:
        if location.url.startswith(VOLUME_SCHEME) and os.strerror(errno.EACCES) in str(error):
            fix = "pass the training's user as --run-as-user, which is 0 for root"
            raise SpecError([f"{location.url}: the pod that reads it was denied access; {fix}"]) from None
        raise


def _files(api: Api | None, location: Location, command: str, *arguments: str) -> dict[str, bytes]:
    with _opened(api, location) as store:
        data = store.run(command, "", *arguments)
    try:
        with tarfile.open(fileobj=io.BytesIO(data), mode="r:") as tar:
            return {member.name: file.read() for member in tar if member.isreg() and (file := tar.extractfile(member))}
    except tarfile.TarError:
        raise SpecError([f"{location.url}: the download was interrupted; try again"]) from None
