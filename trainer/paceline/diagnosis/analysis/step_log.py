"""The step log in the run folder: one CSV row per step and worker."""

import os
from collections.abc import Sequence
from itertools import repeat
from pathlib import Path

from paceline.base.files import private_writing
from paceline.base.files.buffering_log import BufferingLog
from paceline.diagnosis.analysis.worker_statistics import learning_rates
from paceline.diagnosis.records.reported_step import MAX_OPTIMIZERS, ReportedStep
from paceline_core.diagnosis.attribution import PHASES

COLUMNS = ("worker", "step", "version", "time", "loss", "latency", "wall", "staleness", "accepted", "reason")
# The columns of each optimizer's loss and learning rate, by its number. All but `loss` follow the phases.
OPTIMIZER_COLUMNS = {1: ("loss", "learning_rate")} | {
    number: (f"loss_{number}", f"learning_rate_{number}") for number in range(2, MAX_OPTIMIZERS + 1)
}
LAST_COLUMNS = [column for pair in OPTIMIZER_COLUMNS.values() for column in pair][1:]
FILE = "steps.csv"
LAST_BYTES = 16 << 20  # The size of the file's tail that is searched first for each worker's latest step.
RECENT_BYTES = 16 << 20  # The tail that a bounded log keeps: about 100,000 rows.


class StepLog:
    """A step log that is written as reports arrive. Without a folder, it writes nothing. Raises OSError.

    If `append` is set, it appends to a lost coordinator's log of `workers` workers. `reached` holds each worker's
    latest step in that log. Rows that were written but not acknowledged are sent again, and are skipped. If
    `is_bounded` is set, old rows are dropped, so that the log does not fill a pod's disk.
    """

    def __init__(
        self, folder: str | None, append: bool = False, workers: int = 0, is_bounded: bool = False, waits: bool = True
    ) -> None:
        path = Path(folder, FILE) if folder else None
        self._waits = waits  # For a full disk to get space.
        self._bounded = path if is_bounded else None
        self.reached = _keep_whole_rows(path, workers) if path and append and path.exists() else {}
        self._file = BufferingLog(path, appends=bool(self.reached), waits=waits) if path else None
        if self._file and not self.reached:
            self._file.write_rows([[*COLUMNS, *PHASES, *LAST_COLUMNS]])

    def write(self, worker: int, rows: Sequence[ReportedStep]) -> None:
        """Append the rows that a worker has reported."""
        if self._file:
            self._file.write_rows(_fields(worker, row) for row in rows if row.step > self.reached.get(worker, 0))
            if self._bounded and self._bounded.stat().st_size > 2 * RECENT_BYTES:
                self._file.close()
                private_writing.replace(self._bounded, recent_rows(self._bounded))
                self._file = BufferingLog(self._bounded, appends=True, waits=self._waits)

    def close(self) -> None:
        """Flush and close the log."""
        if self._file:
            self._file.close()


def _fields(worker: int, row: ReportedStep) -> list[object]:
    losses = row.losses()
    rates = learning_rates(row)
    loss, *last = (values.get(number) for number in OPTIMIZER_COLUMNS for values in (losses, rates))
    first = worker, row.step, row.version, row.time, loss, row.latency, row.wall, row.staleness, row.accepted
    return [*first, row.reason, *map(row.phases.get, PHASES, repeat(0.0)), *last]


def recent_rows(path: Path, most: int | None = None) -> bytes:
    """Return a step log's header and the whole rows in its last `most` bytes, by default RECENT_BYTES."""
    with path.open("rb") as file:
        header = file.readline()
        begin = os.fstat(file.fileno()).st_size - (most or RECENT_BYTES)
        if begin > len(header):
            file.seek(begin)
            file.readline()
        rows = file.read()
    return header + rows[: rows.rfind(b"\n") + 1]


def _keep_whole_rows(path: Path, workers: int) -> dict[int, int]:
    """Truncate a partly written last row, and return each worker's latest step.

    Only as much of the tail as necessary is read, because the file grows to gigabytes over weeks.
    """
    window = LAST_BYTES
    nbytes = path.stat().st_size
    while len(reached := _newest_steps(path, max(0, nbytes - window))) < workers and window < nbytes:
        window *= 8
    return reached


def _newest_steps(path: Path, begin: int) -> dict[int, int]:
    reached = dict[int, int]()
    with path.open("rb+") as file:
        file.seek(begin)
        whole = begin + (len(file.readline()) if begin else 0)  # Skip a row that starts before `begin`.
        for line in file:
            if not line.endswith(b"\n"):
                break
            whole += len(line)
            worker, step = line.split(b",", 2)[:2]
            if worker.isdigit():
                reached[int(worker)] = int(step)
        file.truncate(whole)
    return reached
