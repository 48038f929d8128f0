"""Upload one writer's part of the record: its pieces, details, end and summary. `layout.py` describes the files."""

import gzip
import io
import tarfile
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from typing import NamedTuple

import msgspec

from paceline.base import storage
from paceline.base.storage import Store
from paceline.launch.record.layout import State, StoredSummary, Writer
from paceline.launch.record.log_buffer import LogBuffer
from paceline_core.errors import StoreRefused, StoreUnreachable

TRIM_PIECES = 8  # Pieces beyond the limit are removed this many at a time, in one request.


class PendingPiece(NamedTuple):
    """A piece that is ready for its upload."""

    path: str
    data: bytes
    text_bytes: int
    time: float  # Of the oldest news in it.
    state: State


class Uploads:
    """The uploads of one writer. One thread calls the methods, which raise the store's errors and can be called again.

    Any thread may add lines to `log`. Once they exceed `limit` bytes, the pieces in their middle are removed.
    """

    def __init__(self, location: str, writer: Writer, limit: int) -> None:
        self.log = LogBuffer()
        self.writer = writer
        self._location = location
        self._limit = limit
        self._number = 0
        self._pending: PendingPiece | None = None
        self._stored_state: State | None = None
        self._beginning_bytes = 0  # Of the first pieces, which are always kept.
        self._later = deque[tuple[str, int]]()  # The other pieces, with their bytes before compression.
        self._later_bytes = 0
        self._surplus: list[str] = []  # Files to remove.
        self._surplus_bytes = 0
        self._details = 0  # The number of versions that were stored.

    @cached_property
    def _store(self) -> Store:
        """Return the store, which does not retry. Opening it can fail, so that is left to the first upload."""
        return storage.of(self._location, timeout=0)

    @property
    def oldest(self) -> float | None:
        """Return the Unix time of the oldest line or state that is not stored yet, or None. Any thread may ask."""
        pending = self._pending
        return pending.time if pending else self.log.oldest

    def store_piece(self, state: State, now: float) -> None:
        """Upload one piece, unless there are no new lines and the state has not changed."""
        if self._pending is None:
            blocks = self.log.take()
            if not blocks and state == self._stored_state:
                return
            path = self.writer.piece(self._number, sum(block.lines for block in blocks), now)
            data = gzip.compress(msgspec.json.encode(state) + b"\n") + b"".join(block.data for block in blocks)
            text_bytes = sum(block.text_bytes for block in blocks)
            self._pending = PendingPiece(path, data, text_bytes, blocks[0].time if blocks else now, state)
        # An upload that has timed out may have arrived, so a retry sends the same bytes to the same path.
        piece = self._pending
        self._store.write(piece.path, piece.data)
        self._pending = None
        self._stored_state = piece.state
        self._number += 1
        self._note_stored(piece)

    def is_stored(self, state: State) -> bool:
        """Return True if all lines and this state are in the storage."""
        return self.oldest is None and state == self._stored_state

    def store_details(self, files: Mapping[str, bytes]) -> None:
        """Upload a new version of the details, and remove the one before."""
        self._store.write(self.writer.details(self._details), gzip.compress(packed(files), compresslevel=1))
        self._details += 1
        if self._details > 1:
            self._surplus.append(self.writer.details(self._details - 2))
            self._remove_surplus()

    def store_end(self, outcome: str, data: bytes) -> None:
        """Upload the file that says how the processes have ended."""
        self._store.write(self.writer.end(outcome), data)

    def store_summary(self, summary: StoredSummary) -> None:
        """Upload the summary, in place of this writer's earlier one."""
        folder, _, uid = self._location.rpartition("/")
        store = storage.of(folder, timeout=0)
        name = self.writer.summary(uid)
        try:
            store.write(name, msgspec.json.encode(summary))
        except StoreRefused:
            if store.size(name) is None:
                raise  # Otherwise the credentials may only add files, and a reader finds the rest in the pieces.

    def _note_stored(self, piece: PendingPiece) -> None:
        if not piece.text_bytes:
            return
        if self._beginning_bytes < self._limit // 2:
            self._beginning_bytes += piece.text_bytes
            return
        self._later.append((piece.path, piece.text_bytes))
        self._later_bytes += piece.text_bytes
        while self._later_bytes - self._later[0][1] >= self._limit // 2:
            path, size = self._later.popleft()
            self._later_bytes -= size
            self._surplus.append(path)
            self._surplus_bytes += size
        if len(self._surplus) >= TRIM_PIECES or self._surplus_bytes > self._limit:
            self._remove_surplus()

    def _remove_surplus(self) -> None:
        surplus = self._surplus
        self._surplus = []
        self._surplus_bytes = 0
        # Credentials that may only add files are common for logs. The record is then larger, but complete.
        with suppress(OSError, StoreRefused, StoreUnreachable):
            self._store.remove(surplus)


def packed(files: Mapping[str, bytes]) -> bytes:
    """Return files as a tar."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            tar.addfile(member, io.BytesIO(data))
    return archive.getvalue()
