"""The content of a file that is written and read in pieces, so that it is never in memory twice."""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

PIECE = 4 << 20  # Bytes.
Piece = bytes | memoryview


class Content(NamedTuple):
    """A file's size, and a function that yields its bytes. A write that is retried calls the function again."""

    nbytes: int
    pieces: Callable[[], Iterable[Piece]]

    @classmethod
    def of(cls, data: Piece) -> "Content":
        """Create a `Content` from bytes that are already in memory."""
        view = memoryview(data)
        return cls(len(view), lambda: (view[start : start + PIECE] for start in range(0, len(view), PIECE)))


class PieceReader:
    """A sequential reader over an iterator of byte chunks of any size. Reading past the end raises ValueError."""

    def __init__(self, pieces: Iterator[Piece], nbytes: int) -> None:
        self._pieces = pieces
        self._rest = memoryview(b"")
        self.nbytes = nbytes
        self.position = 0

    def read(self, count: int) -> bytes:
        """Return the next bytes."""
        return b"".join(self._take(count))

    def read_into(self, buffer: memoryview) -> None:
        """Fill a buffer with the next bytes."""
        for piece in self._take(len(buffer)):
            buffer[: len(piece)] = piece
            buffer = buffer[len(piece) :]

    def skip_to(self, position: int) -> None:
        """Pass over the bytes before this position."""
        for _ in self._take(position - self.position):
            pass

    def _take(self, count: int) -> Iterator[memoryview]:
        while count:
            self._rest = self._rest or memoryview(next(self._pieces, b""))
            if not self._rest:
                raise ValueError("the file ends too early")
            piece = self._rest[:count]
            self._rest = self._rest[count:]
            self.position += len(piece)
            count -= len(piece)
            yield piece
