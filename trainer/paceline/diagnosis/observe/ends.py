"""Record how the processes and the command of one observer have ended.

A Python process that dies of an exception appends a note to a local file, which needs neither torch nor the run folder.
A launcher's exception holds the exit codes of its ranks. The observer's analysis then writes all of it to
`attempts/ends/OBSERVER.json`.
"""

import os
import platform
import signal
from collections.abc import Iterator, Set
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from paceline.base.files import bounded_reading, private_writing
from paceline.diagnosis.observe.settings import Settings
from paceline.diagnosis.probe import failure
from paceline_core.bounds import Count
from paceline_core.errors import SpecError
from paceline_core.failures.states import End, Text

FOLDER = "attempts/ends"
MAX_BYTES = 1 << 20
STOP_SECONDS = 5  # A rank that ends this long after the first one on its machine was killed by torchrun.
INTERRUPTS = (signal.SIGINT, signal.SIGTERM)


class Note(msgspec.Struct):
    """The end of one rank, according to itself or to its launcher."""

    rank: Count
    end: End
    restart: str | None = None  # torchrun's count of restarts. It is None in a launcher's note.


class CommandEnd(msgspec.Struct):
    """The end of one observer's command."""

    exit_code: int
    signal: int = 0  # That the observer has received.
    node: Text = ""
    ranks: dict[Count, End] = {}

    @property
    def is_interrupted(self) -> bool:
        """Return True if a user or a scheduler has ended the command."""
        return self.signal in INTERRUPTS or self.exit_code - 128 in INTERRUPTS


def note(error: BaseException, settings: Settings) -> None:
    """Note the exception that ends this process. Raises OSError."""
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW
    with os.fdopen(os.open(settings.notes, flags, private_writing.FILE), "wb") as file:
        file.write(msgspec.json.Encoder().encode_lines(_notes(error)))


def _notes(error: Any) -> Iterator[Note]:
    if not type(error).__module__.startswith(("torch.distributed.elastic", "torch.multiprocessing")):
        rank = os.environ.get("RANK") or os.environ.get("SLURM_PROCID") or "0"
        yield Note(int(rank), failure.end_of(error), os.environ.get("TORCHELASTIC_RESTART_COUNT", ""))
    elif hasattr(error, "get_first_failure"):
        _, first = error.get_first_failure()
        for rank, each in error.failures.items():
            is_late = each.exitcode == -signal.SIGTERM or each.timestamp > first.timestamp + STOP_SECONDS
            yield Note(rank, End(each.exitcode, is_stopped=is_late and each is not first))


def of_command(settings: Settings, exit_code: int, received: int) -> CommandEnd:
    """Return the end of this observer's command."""
    notes: list[Note] = []
    path = Path(settings.notes)
    with suppress(OSError, SpecError, msgspec.DecodeError):
        data = bounded_reading.read_regular(path.parent, path.name, MAX_BYTES) if settings.notes else None
        notes = msgspec.json.Decoder(Note).decode_lines(data or b"") if exit_code else []
    latest = next((each.restart for each in reversed(notes) if each.restart), "")
    # A rank may have started a Python process that failed earlier, and a launcher has no rank of its own.
    codes = {each.rank: each.end for each in notes if each.restart is None}
    ranks = {each.rank: each.end for each in notes if each.restart == latest and (latest or not codes)}
    for rank, end in codes.items():
        ranks[rank] = merged(ranks.get(rank), end)
    return CommandEnd(exit_code, received, platform.node(), ranks)


def merged(own: End | None, seen: End) -> End:
    """Combine a process's own account of its end with its parent's. It may be stopped while it exits."""
    if own is None or not (own.error or seen.is_stopped):
        return seen
    return own if own.error or own.code == 0 else replace(own, is_stopped=True)


def write(root: Path, observer: str, end: CommandEnd) -> None:
    """Store a command's end. Raises OSError."""
    for folder in ((root / FOLDER).parent, root / FOLDER):
        folder.mkdir(private_writing.FOLDER, parents=True, exist_ok=True)
    private_writing.replace(root / FOLDER / f"{observer}.json", msgspec.json.encode(end))


def observers(root: Path) -> set[str]:
    """Return the observers whose commands have ended, in this job or an earlier one."""
    with suppress(OSError):
        return {path.stem for path in (root / FOLDER).glob("*.json")}
    return set()


def read(root: Path, names: Set[str]) -> dict[str, CommandEnd]:
    """Return the readable ends of these observers."""
    found = {}
    for name in sorted(names):
        with suppress(SpecError, msgspec.DecodeError):
            data = bounded_reading.whole(root, f"{FOLDER}/{name}.json", MAX_BYTES)
            found[name] = msgspec.json.decode(data or b"", type=CommandEnd)
    return found
