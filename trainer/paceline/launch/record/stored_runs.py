"""List the runs in a storage location, with the figures that `paceline list` shows.

A run usually takes two requests, for a witness's summary and for the names of its pods' ends. Where those leave a
doubt, and for a record of 0.5.0, the record is read as `paceline describe` reads it.
"""

from contextlib import suppress

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from paceline.base import storage
from paceline.base.storage import daemon_threads
from paceline.diagnosis.reports.sources import saved_reports
from paceline.diagnosis.reports.sources.saved_reports import PodRecord
from paceline.launch.record import layout, record_folders, report_files
from paceline.launch.record.layout import StoredSummary, Writer
from paceline.launch.record.record_folders import RecordFolder
from paceline.launch.record.stored_record import StoredRecord
from paceline_core.diagnosis.reported import evaluation_loss
from paceline_core.errors import PacelineError, SpecError, StoreUnreachable
from paceline_core.manifest.record_policy import FOLDER, WITNESSES
from paceline_core.story import description
from paceline_core.story.summary import RunSummary

SUMMARY_BYTES = 128 << 10
EARLIER_ATTEMPTS = 5  # So many are searched for an evaluation, if the last attempt has made none.


class StoredRun(Struct, frozen=True):
    """One run in a storage location. If its record cannot be read, it has a `problem` instead of a summary."""

    name: str
    uid: str
    folder: str  # Its record's, relative to the location.
    namespace: str = ""
    summary: RunSummary | None = None
    problem: str = ""


def listed(location: str, has_namespaces: bool) -> list[StoredRun]:
    """Return the runs in a storage location or in one training's folder. Raises OSError or the store's errors."""

    def read(folder: RecordFolder) -> StoredRun:
        name = folder.training_url.rpartition("/")[2]
        run = StoredRun(name, folder.uid, folder.url.removeprefix(location).strip("/"), problem=folder.problem)
        try:
            namespace, summary = ("", None) if folder.problem else _of_summary(folder) or _of_pieces(folder)
        except StoreUnreachable:
            raise  # Every other record would take as long to fail.
        except (PacelineError, OSError, RecursionError) as error:
            return replace(run, problem=str(error))
        return replace(run, namespace=namespace, summary=summary)

    folders = record_folders.under(location, has_namespaces)
    return list(daemon_threads.map_ahead(read, folders, record_folders.REQUESTS))


def _of_summary(folder: RecordFolder) -> tuple[str, RunSummary] | None:
    """Return the namespace and the figures, or None if no summary settles them."""
    witnesses = [writer for writer in folder.summarizers if writer.pod in WITNESSES]
    if not witnesses:
        return None
    # The first of the witnesses has the measurements.
    ranked = sorted(witnesses, key=lambda each: (each.attempt, -WITNESSES.index(each.pod), each.start))
    *earlier, writer = list({each.attempt: each for each in ranked}.values())[-EARLIER_ATTEMPTS - 1 :]
    if (stored := _read_summary(folder, writer)) is None:
        return None
    while earlier and not evaluation_loss(stored.summary.reported) and (before := _read_summary(folder, earlier.pop())):
        reported = before.summary.reported | stored.summary.reported
        stored = replace(stored, summary=replace(stored.summary, reported=reported))
    record = StoredRecord(folder.url)
    if not stored.summary.command:  # Release 0.6.0 has stored it and the labels only in the description.
        own = description.merged(
            *(record.state(each).description for each in record.writers(writer.attempt, writer.pod))
        )
        stored = replace(stored, summary=replace(stored.summary, labels=own.labels, command=own.command))
    if stored.summary.result and stored.has_ended:
        return stored.namespace, stored.summary
    outcomes = record.outcomes(writer.attempt)
    latest = {each.pod: outcomes[each] for each in sorted(outcomes)}.values()
    if stored.summary.result or (latest and not stored.has_ended) or set(latest) - {layout.SUCCEEDED}:
        return None  # After a failure or a stop, another witness may know more.
    ends = [PodRecord(code=0)] * len(latest)
    return stored.namespace, replace(stored.summary, result=saved_reports.outcome_of(ends, stored.pods))


def _read_summary(folder: RecordFolder, writer: Writer) -> StoredSummary | None:
    with suppress(SpecError, msgspec.DecodeError, RecursionError):
        store = storage.of(f"{folder.training_url}/{FOLDER}", storage.CLIENT_SECONDS)
        return msgspec.json.decode(store.read(writer.summary(folder.uid), SUMMARY_BYTES) or b"", type=StoredSummary)
    return None


def _of_pieces(folder: RecordFolder) -> tuple[str, RunSummary]:
    files = report_files.read(folder.url)
    return saved_reports.description_in(files).namespace, saved_reports.summary_of(files)
