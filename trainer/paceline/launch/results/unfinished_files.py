"""Tell whether a file is half-written: by its format, or else by whether a process has it open. Linux only."""

import json
import os
import pickletools
import stat
import threading
import time
import zipfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

LOG_SECONDS = 60.0  # A file that stays open for longer is a log or a database, and not a save in progress.
EXIT_SECONDS = 20.0  # The processes of a pod end within this time of each other.
TICK_NANOSECONDS = 20_000_000  # File times advance in steps of up to 10 ms.
ZIP = b"PK\x03\x04"  # The start of what torch.save and numpy.savez write.
HEADER_BYTES = 16 << 20  # The largest safetensors header or list of tensors that is parsed.


def is_whole(file: BinaryIO, name: str, size: int) -> bool | None:
    """Return whether a zip or safetensors file is completely written, or None for any other format."""
    file.seek(0)
    start = file.read(9)
    if start.startswith(ZIP):
        return zipfile.is_zipfile(file) and _has_all_tensors(file)
    length = int.from_bytes(start[:8], "little")
    if not name.endswith(".safetensors") or start[8:] != b"{" or length > HEADER_BYTES:
        return None
    file.seek(8)
    try:
        tensors = json.loads(file.read(length))
        ends = [tensor["data_offsets"][1] for key, tensor in tensors.items() if key != "__metadata__"]
        return bool(size >= 8 + length + max(ends, default=0))
    except (ValueError, LookupError, TypeError):
        return False


def _has_all_tensors(file: BinaryIO) -> bool:
    """Return False if a torch.save archive lacks tensors, as after an exception. This unpickles nothing."""
    try:
        with zipfile.ZipFile(file) as archive:
            records = {each.filename.partition("/")[2]: each for each in archive.infolist()}
            if "data.pkl" not in records:
                return records.keys() != {"version", ".data/serialization_id", *records.keys() & {"byteorder"}}
            pickled = archive.read(records["data.pkl"]) if records["data.pkl"].file_size <= HEADER_BYTES else b"."
        key = ""
        for operation, value, _ in pickletools.genops(pickled):
            # A tensor's storage is a tuple, whose only string of digits is the name of its record.
            if operation.name == "MARK" or (isinstance(value, str) and value.isdecimal()):
                key = value or ""
            elif operation.name == "BINPERSID" and key and f"data/{key}" not in records:
                return False
    except (zipfile.BadZipFile, ValueError, RuntimeError, EOFError):
        pass  # torch has not written this, or has written it without checksums.
    return True


class OpenFiles:
    """The files under a folder that processes have open for writing, except for appending. Thread-safe."""

    def __init__(self, folder: Path) -> None:
        self._prefix = os.path.join(folder, "")
        self._lock = threading.Lock()
        self._opened: dict[tuple[str, str], float] = {}  # When each was first seen, by process ID and name.
        self._abandoned: dict[str, tuple[float, float]] = {}  # When it was first seen, and when its process ended.
        self._polled_at = 0  # Unix time in nanoseconds.
        self._has_ended = False

    def poll(self) -> None:
        """Scan /proc to update which files are open for writing."""
        with self._lock:
            if self._has_ended:
                return
            self._polled_at = time.time_ns()
            now = time.monotonic()
            found = {(pid, name) for pid in os.listdir("/proc") if pid.isdigit() for name in self._written_by(pid)}
            self._abandoned = {name: times for name, times in self._abandoned.items() if times[1] > now - EXIT_SECONDS}
            for (pid, name), since in self._opened.items():
                if not os.path.exists(f"/proc/{pid}/exe"):
                    self._abandoned[name] = since, now
            self._opened = {key: self._opened.get(key, now) for key in found}

    def end(self, were_killed: bool) -> None:
        """Record that the script's processes have exited.

        If they were killed, the files that they last had open still count as open, because those may be half-written.
        """
        self.poll()
        with self._lock:
            self._has_ended = True
            self._opened = {}
            self._abandoned = self._abandoned if were_killed else {}

    def seconds_open(self, name: str, status: os.stat_result) -> float | None:
        """Return how long the file with this status has been open, or None if it is closed."""
        if status.st_ctime_ns > self._polled_at - TICK_NANOSECONDS:
            self.poll()
        with self._lock:
            times = [since for (_, opened), since in self._opened.items() if opened == name]
            times += self._abandoned.get(name, ())[:1]
        return time.monotonic() - max(times) if times else None

    def _written_by(self, pid: str) -> Iterator[str]:
        with suppress(OSError):  # The process has ended, or is another user's.
            for number in os.listdir(f"/proc/{pid}/fd"):
                with suppress(OSError):
                    link = f"/proc/{pid}/fd/{number}"
                    if (path := os.readlink(link)).startswith(self._prefix) and os.lstat(link).st_mode & stat.S_IWUSR:
                        words = Path(f"/proc/{pid}/fdinfo/{number}").read_text().split()
                        if not int(words[words.index("flags:") + 1], 8) & os.O_APPEND:
                            yield path.removeprefix(self._prefix)
