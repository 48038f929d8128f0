"""Read one pod's log from a record, across its attempts and replacements.

The log is returned in its stored form, in which each line begins with its time and its process. The reader adds lines
of its own, under the name `paceline`, where lines are missing and where another attempt or pod begins.
"""

import gzip
import io
import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, takewhile

import msgspec
from msgspec import Struct

from paceline.launch.record import layout
from paceline.launch.record.layout import TIME_LENGTH, BlockHeader, Writer
from paceline.launch.record.stored_record import CORRUPT, Piece, StoredRecord, StoredWriter, in_parallel
from paceline_core.errors import SpecError
from paceline_core.manifest.record_policy import WITNESSES
from paceline_core.reporting.number_ranges import ranges

POLL_SECONDS = 3.0
NOTE = b"paceline"  # The name of the process in the reader's own lines.
SHOWN_PODS = 6


class LogQuery(Struct, frozen=True):
    """The part of a pod's log to read. By default, it is the whole log of all attempts."""

    pod: str
    attempt: int | None = None
    previous: bool = False  # Only the run of its processes before the current one.
    current_attempt: int = 0  # The training's attempt if it is known, because the record may not have that one yet.
    tail: int | None = None
    since: float | None = None  # Unix time.
    follow: bool = False


def read(record: StoredRecord, query: LogQuery) -> Iterator[bytes]:
    """Yield a log in chunks of whole lines. With `follow`, continue until the record has the end of the training."""
    writers = _writers(record, query)
    if not writers:
        raise _no_log(record, query)
    selection = _Selection(record, writers, query)
    if not selection.pieces and not record.state(writers[-1]).has_logs:
        raise SpecError([f"{record.url}: has no logs, because the training has run with `record.logs: false`"])
    reader = _Reader(record, query.since, selection.surplus)
    yield from reader.chunks(selection.pieces)
    if query.follow and not query.previous:
        yield from _followed(record, query, reader, writers[-1].writer, selection.newest)


def last_lines(record: StoredRecord, stored: StoredWriter, count: int) -> list[bytes]:
    """Return the last lines of one writer in their stored form, without their ends."""
    selection = _Selection(record, [stored], LogQuery(stored.writer.pod, tail=count))
    return b"".join(_Reader(record, None, selection.surplus).chunks(selection.pieces)).split(b"\n")[:-1]


def _writers(record: StoredRecord, query: LogQuery, first_attempt: int = 0) -> list[StoredWriter]:
    """Return the writers that a query asks for, oldest first."""
    attempts = [each for each in record.attempts() if each >= first_attempt and query.attempt in (None, each)]
    writers = list(chain.from_iterable(in_parallel(lambda attempt: record.writers(attempt, query.pod), attempts)))
    if not query.previous:
        return writers
    has_current = bool(writers) and writers[-1].writer.attempt >= query.current_attempt
    return writers[-2:-1] if has_current else writers[-1:]


def _no_log(record: StoredRecord, query: LogQuery) -> SpecError:
    attempts = record.attempts()
    if query.attempt is not None and query.attempt not in attempts:
        return SpecError([f"{record.url}: has no attempt {query.attempt}; it has {ranges(attempts)}"])
    pods = record.pods(attempts[-1] if query.attempt is None else query.attempt)
    if query.previous and query.pod in pods:
        return SpecError([f"{query.pod} has not been restarted, so it has no previous log; remove --previous"])
    known = ", ".join(pods[:SHOWN_PODS]) + (", ..." if len(pods) > SHOWN_PODS else "")
    return SpecError([f"{record.url}: has no log of {query.pod}; name one of its pods: {known}"])


class _Selection:
    """The pieces that hold a query's lines, oldest first. They are chosen from the end, by their names alone."""

    def __init__(self, record: StoredRecord, writers: Sequence[StoredWriter], query: LogQuery) -> None:
        self.pieces: list[Piece] = []
        self.surplus = 0  # The lines of the first piece that precede the tail.
        self.newest = -1  # The number of the last writer's last piece.
        lines = 0
        for piece in chain.from_iterable(map(record.newest_pieces, reversed(writers))):
            if piece.writer == writers[-1].writer:
                self.newest = max(self.newest, piece.number)
            is_too_old = query.since is not None and piece.time + 1 < query.since
            if is_too_old or (query.tail is not None and lines >= query.tail):
                break
            if piece.lines:
                self.pieces.append(piece)
                lines += piece.lines
        self.pieces.reverse()
        self.surplus = 0 if query.tail is None else max(0, lines - query.tail)


class _Reader:
    """A reader of consecutive pieces, which notices the gaps between their lines."""

    def __init__(self, record: StoredRecord, since: float | None, surplus: int) -> None:
        self._record = record
        self._since = b"" if since is None else layout.timestamp(since)
        self._surplus = surplus
        self._writer: Writer | None = None
        self._next_line: int | None = None  # None before the first block, which need not be its writer's first.

    def chunks(self, pieces: Sequence[Piece]) -> Iterator[bytes]:
        """Yield the lines of these pieces."""
        for piece, data in zip(pieces, in_parallel(self._record.read, pieces), strict=True):
            try:
                blocks = list(_blocks(data or b""))
            except CORRUPT:
                yield _note(layout.timestamp(piece.time), f"{piece.path} is corrupt")
                continue
            for first_line, text in blocks:
                yield from self._block(piece.writer, first_line, text)

    def _block(self, writer: Writer, first_line: int, text: bytes) -> Iterator[bytes]:
        at = text[:TIME_LENGTH]
        if self._writer not in (None, writer):
            yield from self._transition(writer, at)
        if self._next_line is not None and first_line > self._next_line:
            why = "the log has exceeded record.logLimitMiB, or the storage has failed for long"
            yield _note(at, f"{first_line - self._next_line:,} lines are missing here, because {why}")
        count = text.count(b"\n")
        self._writer = writer
        self._next_line = first_line + count
        if self._surplus:
            text = text.split(b"\n", min(count, self._surplus))[-1]
            self._surplus -= min(count, self._surplus)
        if at < self._since:
            text = b"".join(line + b"\n" for line in text.split(b"\n")[:-1] if line[:TIME_LENGTH] >= self._since)
        yield text

    def _transition(self, writer: Writer, at: bytes) -> Iterator[bytes]:
        before = self._writer
        assert before is not None, "a transition follows a writer"
        if before not in self._record.outcomes(before.attempt):
            yield _note(at, f"{before.pod} has not stored its end, so its last lines may be missing")
        is_restart = writer.attempt != before.attempt
        yield _note(at, f"attempt {writer.attempt} begins" if is_restart else f"a replacement of {writer.pod} begins")
        self._next_line = 0


def _blocks(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the number of each block's first line, and its lines."""
    with gzip.GzipFile(fileobj=io.BytesIO(data)) as file:
        text = file.read(layout.PIECE_TEXT_BYTES)
    # A log line begins with a digit. The piece's first line is its state.
    for block in text.split(b"\n{")[1:]:
        header, _, lines = block.partition(b"\n")
        if lines:
            yield msgspec.json.decode(b"{" + header, type=BlockHeader).first_line, lines.removesuffix(b"\n") + b"\n"


def _note(at: bytes, text: str) -> bytes:
    return b"%s %s paceline: %s\n" % (at, NOTE, text.encode())


def _followed(record: StoredRecord, query: LogQuery, reader: _Reader, writer: Writer, number: int) -> Iterator[bytes]:
    """Yield the lines of all pieces after this writer's piece with this number, as they arrive."""
    while True:
        has_ended = _has_ended(record, query, writer)  # The listing comes afterwards, so it is then complete.
        for stored in _writers(record, query, first_attempt=writer.attempt):
            if stored.writer > writer:
                writer = stored.writer
                number = -1
                has_ended = False
            if stored.writer == writer:
                pieces = list(_after(record.newest_pieces(stored), number))
                number = pieces[0].number if pieces else number
                yield from reader.chunks([piece for piece in reversed(pieces) if piece.lines])
        if has_ended:
            return
        yield b""  # This lets the caller flush its output.
        time.sleep(POLL_SECONDS)


def _after(newest_first: Iterable[Piece], number: int) -> Iterator[Piece]:
    return takewhile(lambda piece: piece.number > number, newest_first)


def _has_ended(record: StoredRecord, query: LogQuery, writer: Writer) -> bool:
    """Return True if no more lines will follow those that this writer has stored."""
    outcome = record.outcomes(writer.attempt).get(writer)
    last = record.attempts()[-1]
    if query.attempt is not None and last > query.attempt:
        return True
    if outcome is None or (outcome == layout.SUCCEEDED and writer.attempt == last):
        return outcome is not None
    witnesses = (stored for pod in WITNESSES for stored in record.writers(last, pod)[-1:])
    return any(record.state(stored).events.result for stored in witnesses)
