"""Keep a process's latest state as one line of a local file, so that it survives a kill or an abort."""

from __future__ import annotations

import mmap
import os
from contextlib import suppress

from paceline.base.files import private_writing

FLAGS = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW


class OverwrittenLine:
    """A line that is appended to a file which several processes share, and is then replaced in place.

    A replacement may be up to `room` bytes longer than the first text. It is written through shared memory, which takes
    no system call. Nothing happens if the file is not writable.
    """

    def __init__(self, path: str, text: bytes, room: int) -> None:
        self._memory: mmap.mmap | None = None
        self._width = len(text) + room
        with suppress(OSError, ValueError), open(os.open(path, FLAGS, private_writing.FILE), "ab", 0) as file:
            if file.write(text.ljust(self._width) + b"\n") > self._width:
                pages, self._start = divmod(file.tell() - self._width - 1, mmap.ALLOCATIONGRANULARITY)
                offset = pages * mmap.ALLOCATIONGRANULARITY
                self._memory = mmap.mmap(file.fileno(), self._start + self._width, offset=offset)

    def set(self, text: bytes) -> None:
        """Replace the line. A text that does not fit empties it."""
        if self._memory is not None:
            self._memory[self._start :] = (text if len(text) <= self._width else b"").ljust(self._width)
