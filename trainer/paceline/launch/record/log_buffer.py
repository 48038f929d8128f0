"""Hold a pod's output, compressed and in bounded memory, until it is uploaded."""

import gzip
import math
import threading
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from paceline.launch.processes.output_lines import PARTIAL_LINE_SECONDS
from paceline.launch.record import layout
from paceline.launch.record.layout import PIECE_BYTES, PIECE_TEXT_BYTES, BlockHeader

BLOCK_BYTES = 1 << 20  # Lines are compressed once they add up to this.
MEMORY_BYTES = 32 << 20  # Compressed. Beyond this, the middle of what waits is dropped.
ROOM_BYTES = 3 << 20  # A piece leaves this much for its state and for one more block.
CURSOR_UP = b"\x1b[A"  # A nested progress bar ends each redrawn line with it.


class LogBlock(NamedTuple):
    """Consecutive lines, compressed together with their header."""

    data: bytes
    lines: int
    text_bytes: int
    time: float  # Of its first line.


class LogBuffer:
    """The lines that one writer has yet to upload. The threads that read pipes add them, and never wait for storage."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # Guards the rest.
        self._blocks = deque[LogBlock]()
        self._compressed_bytes = 0
        self._compressed_text_bytes = 0
        self._text = bytearray()  # The lines of the next block.
        self._first_line = 0
        self._lines = 0
        self._time = 0.0
        self._bar_at = -math.inf

    def add(self, process: str, lines: Sequence[bytes], now: float) -> None:
        """Add the lines that a process has printed at this Unix time."""
        with self._lock:
            lines = [line for line in lines if not line.endswith(CURSOR_UP) or self._is_bar_due(now)]
            if not lines:
                return
            prefix = b"%s %s " % (layout.timestamp(now), process.encode())
            if not self._text:
                self._time = now
            self._text += prefix + (b"\n" + prefix).join(lines) + b"\n"
            self._lines += len(lines)
            if len(self._text) >= BLOCK_BYTES:
                self._compress()

    @property
    def oldest(self) -> float | None:
        """Return the Unix time of the oldest line that waits, or None if none does."""
        with self._lock:
            return self._blocks[0].time if self._blocks else self._time if self._text else None

    @property
    def has_full_piece(self) -> bool:
        """Return True if waiting for more lines would not make the next piece larger."""
        return _is_full(self._compressed_bytes, self._compressed_text_bytes)

    def take(self) -> list[LogBlock]:
        """Remove and return the oldest blocks, as many as fit in one piece."""
        with self._lock:
            self._compress()
            taken = []
            size = 0
            text_size = 0
            while self._blocks and not _is_full(size, text_size):
                taken.append(self._remove(0))
                size += len(taken[-1].data)
                text_size += taken[-1].text_bytes
            return taken

    def _is_bar_due(self, now: float) -> bool:
        is_due = now >= self._bar_at + PARTIAL_LINE_SECONDS
        if is_due:
            self._bar_at = now
        return is_due

    def _compress(self) -> None:
        if not self._text:
            return
        header = msgspec.json.encode(BlockHeader(self._first_line)) + b"\n"
        block = LogBlock(gzip.compress(header + self._text, compresslevel=1), self._lines, len(self._text), self._time)
        self._blocks.append(block)
        self._compressed_bytes += len(block.data)
        self._compressed_text_bytes += block.text_bytes
        self._first_line += self._lines
        self._lines = 0
        self._text = bytearray()
        while self._compressed_bytes > MEMORY_BYTES:
            self._remove(len(self._blocks) // 2)

    def _remove(self, index: int) -> LogBlock:
        block = self._blocks[index]
        del self._blocks[index]
        self._compressed_bytes -= len(block.data)
        self._compressed_text_bytes -= block.text_bytes
        return block


def _is_full(size: int, text_size: int) -> bool:
    return size >= PIECE_BYTES - ROOM_BYTES or text_size >= PIECE_TEXT_BYTES // 2
