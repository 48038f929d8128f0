"""Follow the log of one rank, and check its records. `rank_logs` describes the files."""

import os
from dataclasses import replace
from pathlib import Path

import msgspec

from paceline.base.files import bounded_reading
from paceline.base.transport.messages import decode_number
from paceline.diagnosis.analysis.received_facts import received_facts
from paceline.diagnosis.observe import rank_logs
from paceline.diagnosis.observe.rank_logs import LogEntry, LogName
from paceline_core.errors import ProtocolError, SpecError

READ_BYTES = 32 << 10  # From one log at a time, so that no rank gets far ahead of the others in the analysis.
DECODER = msgspec.json.Decoder(LogEntry, dec_hook=decode_number)


class LogReader:
    """A reader that follows one log. `has_more` is True if it stopped before the end, and `is_cut` within a record."""

    def __init__(self, attempt: Path, name: LogName) -> None:
        self.name = name
        self.has_more = False
        self.is_cut = False
        self.has_skipped = False  # The writer removed a segment before it was read.
        self._attempt = attempt
        self._segment = 0
        self._offset = 0

    @property
    def path(self) -> Path:
        """Return the path of the current segment."""
        return self._attempt / self.name.segment(self._segment)

    def read(self, oldest: int) -> list[LogEntry]:
        """Return the next records. `oldest` is the oldest remaining segment. Raises SpecError or OSError."""
        if self._offset >= rank_logs.SEGMENT_BYTES or self._segment < oldest:
            self.has_skipped |= self._offset < rank_logs.SEGMENT_BYTES or self._segment + 1 < oldest
            self._segment = max(self._segment + 1, oldest)
            self._offset = 0
        self.has_more = False
        file = bounded_reading.open_regular(self._attempt, self.name.segment(self._segment))
        if file is None:
            return []
        with file:
            if os.fstat(file.fileno()).st_size < self._offset:
                raise SpecError([f"{self.path}: has been truncated"])
            file.seek(self._offset)
            data = file.read(READ_BYTES) + file.readline(rank_logs.RECORD_BYTES)
        # NFS shows zeros in place of data that has not arrived yet.
        whole = data[: data.partition(b"\0")[0].rfind(b"\n") + 1]
        self.is_cut = len(whole) < len(data)
        self._offset += len(whole)
        self.has_more = len(whole) >= READ_BYTES or self._offset >= rank_logs.SEGMENT_BYTES
        try:
            return [checked(record) for record in DECODER.decode_lines(whole)]
        except (ValueError, ProtocolError, msgspec.DecodeError) as error:
            raise SpecError([f"{self.path}: is damaged, or is not a log of this Paceline version ({error})"]) from None


def checked(record: LogEntry) -> LogEntry:
    """Return a decoded record of any release in the current format, with printable texts. Raises ProtocolError."""
    steps = [step.sanitized() for step in record.steps]
    return replace(record, steps=steps, facts=received_facts(record.facts, record.worker), worker=None)
