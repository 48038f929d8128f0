"""Store workers' snapshots in the run folder, for a replacement coordinator."""

import shutil
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from paceline.base.files import private_writing
from paceline.base.transport.frames import SUPERSEDES, FrameKind, Header
from paceline.training.control.snapshot_store import KEPT

FOLDER = "places"
LAYOUT = struct.Struct("!IQIQ")  # Incarnation, step, optimizer count and the size of the snapshot that follows.


class SnapshotFiles:
    """The snapshot files of a run: one per worker, with its newest snapshots.

    Write errors are ignored. If a replacement coordinator then needs the missing snapshot, the whole training restarts.
    """

    def __init__(self, run_folder: str) -> None:
        self._folder = Path(run_folder, FOLDER)
        self._newest: dict[int, list[bytes]] = {}

    def store(self, header: Header, data: bytes) -> None:
        """Store a worker's snapshot. Empty `data` discards its snapshots."""
        record = LAYOUT.pack(header.incarnation, header.step, header.bucket, len(data)) + data
        before = self._newest.get(header.worker, []) if header.flags != SUPERSEDES else []
        self._newest[header.worker] = [*before, record][-KEPT:] if data else []
        with suppress(OSError):
            self._folder.mkdir(mode=private_writing.FOLDER, exist_ok=True)
            private_writing.replace(self._folder / str(header.worker), b"".join(self._newest[header.worker]))

    def left(self, worker: int, _: bytes) -> None:
        """Remove the file of a finished worker, which will not be replaced."""
        with suppress(OSError):
            (self._folder / str(worker)).unlink(missing_ok=True)

    def read(self) -> Iterator[tuple[Header, bytes]]:
        """Yield the stored snapshots with the headers that the workers sent."""
        for file in sorted(self._folder.glob("[0-9]*")):
            data = file.read_bytes()
            offset = 0
            while offset < len(data):
                incarnation, step, optimizers, nbytes = LAYOUT.unpack_from(data, offset)
                offset += LAYOUT.size + nbytes
                header = Header(FrameKind.KEPT, b"", int(file.name), incarnation, step, bucket=optimizers)
                yield header, data[offset - nbytes : offset]

    def remove(self) -> None:
        """Remove all files at the end of the training."""
        shutil.rmtree(self._folder, ignore_errors=True)
