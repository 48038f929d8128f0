"""The folder in which Paceline keeps the saves of one training. Nothing in it is renamed, so it may be on a bucket.

CALL/                     One call of a training loop: its identity, and how many equal calls came before it.
    began-START           The launches of the ranks that have begun this call.
    failed-STEP-START     The launches that have ended with an error after this step.
    STEP-TOKEN-NUMBER/    One save.
        checkpoint...     The framework's checkpoint, unless the record names one of the script's own.
        rank-N.pt         Each rank's fingerprints, and the state that the framework leaves out.
        record.json       Rank 0 writes it last. A save without a whole record does not count.
        rejected          Why no attempt may resume from this save.
succeeded-ATTEMPT-WORKER  The workers that have finished. The last one deletes Paceline's own saves.

The save of a checkpoint of the script's own stays as long as that checkpoint, so that a new run can branch from it.
"""

from __future__ import annotations

import json
import os
import random
import shutil
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass
from itertools import count, islice
from pathlib import Path
from typing import Any, NamedTuple

from paceline.base import json_text
from paceline.base.files import mounts
from paceline.keep_progress import checkpoint_files

POD_FOLDER = "_paceline"  # Trainer uploads nothing to the Hub whose name begins with an underscore.
OWN_MOUNT = Path("/mnt/paceline-progress")  # Pods with `--shared-dir` have it, because they mount no whole volume.
RECORD = "record.json"
REJECTED = "rejected"
FORMAT = 2  # Format 1 is that of `released_checkpoints.py`.
KEPT_SAVES = 2  # Of each call.
KEPT_CALLS = 16
# A script may keep thousands of checkpoints, so a save examines only this many of the newest and as many others.
EXAMINED_SAVES = 12


@dataclass(frozen=True)
class SaveRecord:
    """The record of one complete save."""

    step: int
    checkpoint: str  # The path of the framework's checkpoint. That of one of Paceline's own is relative to the save.
    # `checkpoint_files.describe` of that checkpoint, and of those that the training may load later, by such paths.
    files: dict[str, dict[str, Any]]
    is_last: bool  # The call has no step left.
    is_extra: bool = False  # Paceline has made it in case of a crash.
    format: int = FORMAT


class Save(NamedTuple):
    """A save's folder and its record."""

    folder: Path
    record: SaveRecord

    @property
    def checkpoint(self) -> Path:
        """Return the path of the framework's checkpoint."""
        return self.folder / self.record.checkpoint

    @property
    def is_of_script(self) -> bool:
        """Return True if its checkpoint is one of the script's own, and still exists."""
        return os.path.isabs(self.record.checkpoint) and os.path.exists(self.record.checkpoint)

    def problem(self) -> str:
        """Return why no attempt may resume from this save, or "" if one may. Raises OSError."""
        files = self.record.files.items()
        changed = (path for path, each in files if not checkpoint_files.is_intact(self.folder / path, each))
        return rejection(self.folder) or next((f"{self.folder / path} was changed or deleted" for path in changed), "")


def folder_in_pod(output: Path, run: str) -> Path:
    """Return the training's folder, on the volume to which the script saves, or else in the working directory.

    It is in the topmost folder that can be written, so every attempt finds it, whatever the script calls its own.
    """
    if os.access(OWN_MOUNT, os.W_OK):
        return OWN_MOUNT / run
    output = Path(os.path.realpath(output))
    top = mounts.volume_of(output) or Path.cwd()
    folders = [each for each in (*reversed(output.parents), output) if each.is_relative_to(top)]
    return next((each for each in folders if os.access(each, os.W_OK)), top) / POD_FOLDER / run


def begin_call(folder: Path, identity: str, start: str) -> Path:
    """Return the folder of the next call with this identity in one launch of the ranks. Raises OSError."""
    calls = (folder / f"{identity}-{number}" for number in count())
    call = next(each for each in calls if not (each / f"began-{start}").exists())
    call.mkdir(parents=True, exist_ok=True)
    for earlier in call.glob("began-*"):
        earlier.unlink(missing_ok=True)
    (call / f"began-{start}").touch()
    # A call that this launch has not reached yet may have the save that it will resume from.
    marks = sorted(folder.glob(f"*/began-{start}"), key=lambda each: each.stat().st_mtime_ns)
    passed = [each.parent for each in marks if each.parent != call]
    for old in passed[: max(0, len(calls_in(folder)) - KEPT_CALLS)]:
        shutil.rmtree(old, ignore_errors=True)
    return call


def calls_in(folder: Path) -> list[Path]:
    """Return the folders of a training's calls."""
    return [Path(each) for each in os.scandir(folder) if each.is_dir()]


def of_call(call: Path) -> list[Save]:
    """Return a call's complete saves, newest first. Raises OSError."""
    return _complete(call.glob("*"))


def part_of(folder: Path, rank: int) -> Path:
    """Return the file of one rank's part of a save."""
    return folder / f"rank-{rank}.pt"


def commit(
    folder: Path, step: int, is_last: bool, checkpoint: Path, later: Iterable[str], is_extra: bool = False
) -> None:
    """Record that all ranks have written a save, and delete those that are no longer needed. Raises OSError.

    `later` are the script's checkpoints that the training may yet load.
    """
    paths = [checkpoint, part_of(folder, 0), *(Path(each).absolute() for each in later if os.path.exists(each))]
    names = [str(each.relative_to(folder) if each.is_relative_to(folder) else each) for each in paths]
    files = {name: checkpoint_files.describe(folder / name, checkpoint_files.names_in(folder / name)) for name in names}
    save = Save(folder, SaveRecord(step, names[0], files, is_last, is_extra))
    (folder / RECORD).write_text(json_text.dumps(asdict(save.record)))
    others = sorted(calls_in(folder.parent), key=lambda each: -int(each.name.split("-")[0]))
    if len(others) > 2 * EXAMINED_SAVES:  # The module's own generator belongs to the script.
        others[EXAMINED_SAVES:] = random.SystemRandom().sample(others[EXAMINED_SAVES:], EXAMINED_SAVES)
    older = _complete(each for each in others if each != folder)
    kept = {folder, *islice((each.folder for each in older if not each.problem()), KEPT_SAVES - 1)}
    # These hold only the ranks' parts. A checkpoint that is written again, such as last.ckpt, has only the new save.
    kept |= {each.folder for each in older if each.is_of_script and each.record.checkpoint != names[0]}
    _, token, number = folder.name.split("-")
    for other in others:
        _, other_token, other_number = other.name.split("-")
        is_later = other_token == token and other_number > number  # Another rank may already be writing it.
        if other not in kept and not is_later:
            shutil.rmtree(other, ignore_errors=True)


def note_failure(call: Path, step: int, start: str) -> None:
    """Note that one launch of the ranks has ended with an error after this step."""
    with suppress(OSError):
        (call / f"failed-{step}-{start}").touch()


def reject_after_failures(call: Path) -> None:
    """Reject the newest save if it is an extra one, and two launches have failed at one step. Raises OSError.

    It may already hold the cause. The only usable save is never rejected.
    """
    marks = list(call.glob("failed-*"))
    for step, failures in Counter(int(each.name.split("-")[1]) for each in marks).most_common(1):
        usable = [each for each in of_call(call) if not each.problem()] if failures > 1 else []
        if len(usable) > 1 and usable[0].record.is_extra and usable[0].record.step <= step:
            reject(usable[0].folder, f"the training has failed twice after step {step}")
            for mark in marks:
                mark.unlink()


def reject(folder: Path, reason: str) -> None:
    """Keep every attempt from resuming from a save. Raises OSError."""
    (folder / REJECTED).write_text(reason)


def rejection(folder: Path) -> str:
    """Return why a save was rejected, or "" if it was not. Raises OSError."""
    with suppress(FileNotFoundError):
        return (folder / REJECTED).read_text(errors="replace") or "it was rejected"
    return ""


def note_success(folder: Path, attempt: str, worker: int, workers: int) -> None:
    """Note that one worker has finished. Once all have in the same attempt, delete all that no branch needs."""
    with suppress(OSError):
        (folder / f"succeeded-{attempt}-{worker}").touch()
        if all((folder / f"succeeded-{attempt}-{each}").exists() for each in range(workers)):
            found = [save for call in calls_in(folder) for save in of_call(call)]
            unneeded = [save.folder for save in found if not save.is_of_script]
            for each in unneeded if len(unneeded) < len(found) else [folder]:
                shutil.rmtree(each, ignore_errors=True)
            folder.parent.rmdir()


def _complete(folders: Iterable[Path]) -> list[Save]:
    found = []
    for folder in folders:
        with suppress(FileNotFoundError, NotADirectoryError, ValueError, TypeError):
            if (record := SaveRecord(**json.loads((folder / RECORD).read_text()))).format == FORMAT:
                found.append(Save(folder, record))
    return sorted(found, key=lambda each: (each.record.step, each.record.is_last, each.folder), reverse=True)
