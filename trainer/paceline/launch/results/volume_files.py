"""The client's commands on a storage location: `python -m paceline.launcher.volume_files COMMAND LOCATION ...`.

For a volume, the client runs them in a pod that mounts it. For an object store, it calls `run` itself.
"""

import hashlib
import json
import os
import secrets
import shutil
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO

import msgspec

from paceline.launch.record import report_files, stored_logs, stored_record, stored_runs, uploads
from paceline.launch.record.stored_logs import LogQuery
from paceline.launch.results import result_files, stored_trainings
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.storage.lease import Lease
from paceline.training.checkpoint.storage.location import CheckpointLocation, step_of
from paceline_core.errors import PacelineError, SpecError, UsageError
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.story.events import Events


def main(arguments: Sequence[str]) -> int:
    """Run the command with the standard streams, and return its exit code."""
    try:
        for data in run(arguments, sys.stdin.buffer):
            sys.stdout.buffer.write(data)
            sys.stdout.buffer.flush()  # The client may be following a log.
    except PermissionError as error:
        print(f"{error.strerror}: use the same runAsUser as the training", file=sys.stderr)
        return 1
    except (PacelineError, OSError) as error:
        print(error, file=sys.stderr)
        return 1
    return 0


def run(arguments: Sequence[str], source: IO[bytes]) -> Iterator[bytes]:
    """Run a command with `source` as its input, and yield its output."""
    match arguments:
        case ["put", path, sha256]:
            _put(Path(path), sha256, source)
        case ["report", training]:
            yield uploads.packed(report_files.read(training))
        case ["record", folder, events]:
            yield uploads.packed(report_files.read(folder, msgspec.json.decode(events, type=Events | None)))
        case ["record-log", folder, query]:
            yield from _log(folder, msgspec.json.decode(query, type=LogQuery))
        case ["list-runs", folder, depth]:
            yield msgspec.json.encode(stored_runs.listed(folder, has_namespaces=depth == "namespaces"))
        case ["find-run", folder]:
            record = stored_record.find(folder)
            yield record.url.removeprefix(folder.rpartition("/")[0]).encode() if record else b""
        case ["newest-checkpoint", training]:
            location = lookup.place_of(training).at_once()
            location.check_usable()
            yield json.dumps(next((step_of(each.name) for each in location.complete()), None)).encode()
        case ["remove-checkpoints", training]:
            _remove_checkpoints(lookup.place_of(training))
        case _:
            yield from _run_on_results(arguments, source)


def _run_on_results(arguments: Sequence[str], source: IO[bytes]) -> Iterator[bytes]:
    match arguments:
        case ["close-results", training]:
            stored_trainings.close(training)
        case ["prepare-results", training, resumed, *shared]:
            stored_trainings.prepare(training, resumed, shared)
        case ["list-results", training, wanted]:
            yield result_files.encode(stored_trainings.listed(training, wanted))
        case ["find-results", training, *uid]:
            yield result_files.encode(stored_trainings.find(training, *uid))
        case ["read-index", results, pod]:
            yield _held_index(results, pod)
        case ["read-results", results]:
            for path, size in json.load(source).items():
                yield from result_files.contents(results, path, size)
        case ["extend", results, pod]:
            os.utime(Path(results, result_files.index_name(pod)))
        case ["release", results, pod]:
            Path(results, result_files.index_name(pod)).unlink(missing_ok=True)
        case _:
            raise UsageError(f"the image's Paceline has no command {arguments[0]}; rebuild the image")


def _held_index(results: str, pod: str) -> bytes:
    """Return the index of a pod that holds its results, if there is one, and make the pod wait for the download."""
    index = result_files.read_index(results, pod)
    if index is None:
        return b""
    os.utime(Path(results, result_files.index_name(pod)))
    return result_files.encode(index)


def _put(path: Path, sha256: str, source: IO[bytes]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{secrets.token_hex(8)}")
    try:
        with temporary.open("w+b") as file:
            shutil.copyfileobj(source, file)
            file.seek(0)
            if hashlib.file_digest(file, "sha256").hexdigest() != sha256:
                raise UsageError("the upload was interrupted; try again")
            os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


def _log(location: str, query: LogQuery) -> Iterator[bytes]:
    record = stored_record.find(location)
    if record is None:
        fix = "give the storage followed by the training's name or ID; for an older trainer, use `paceline report`"
        why = "no pod has stored anything there yet" if stored_record.is_record_folder(location) else fix
        raise SpecError([f"{location}: has no stored logs; {why}"])
    return stored_logs.read(record, query)


def _remove_checkpoints(training: CheckpointLocation) -> None:
    Lease(training.url, "", Timeouts.from_environment(os.environ).fence).check_free()
    for checkpoint in reversed(training.complete()):  # Oldest first, so that an interruption leaves the newest.
        checkpoint.begin()
    lookup.discard_unfinished(training)
