"""Find the checkpoints that release 0.6.0 has recorded, so that a training which it has stopped resumes.

Its records, of format 1, are in the folder `_paceline` beside the checkpoints. They identify a call by the script's
arguments, its position and a few settings, and have no fingerprints, so only the files can be checked.
"""

from __future__ import annotations

import hashlib
import json
import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from paceline.keep_progress import checkpoint_files


class ReleasedCheckpoint(NamedTuple):
    """A checkpoint with a record of format 1. `is_last` means that its call has no step left."""

    step: int
    is_last: bool
    path: str


def newest(folders: Iterable[Path], run: str, position: int, settings: object) -> ReleasedCheckpoint | None:
    """Return the newest intact checkpoint of the script's call at this position, counted from 1. Raises OSError."""
    program = os.path.basename(sys.argv[0]), sys.argv[1:]
    call = hashlib.sha256(repr((program, position, settings)).encode()).hexdigest()[:16]
    found = []
    for file in (each for folder in folders for each in folder.glob("_paceline/*.json")):
        with suppress(ValueError, LookupError, TypeError):
            record = json.loads(file.read_text())
            path = file.parents[1] / file.stem
            is_own = (record["format"], record["run"], record["call"]) == (1, run, call)
            if is_own and record["is_resumable"] and checkpoint_files.is_intact(path, record):
                found.append(ReleasedCheckpoint(record["step"], record["is_last"], str(path)))
    return max(found, default=None)
