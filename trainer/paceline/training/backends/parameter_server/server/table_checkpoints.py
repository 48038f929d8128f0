"""Save and restore a server's embedding tables without a second copy in memory.

Updates pause meanwhile. Copy-on-write would need up to a second copy, for which a server may have no room.
"""

import threading
from concurrent.futures import ThreadPoolExecutor

import numpy
import torch

from paceline.training.backends.parameter_server.server.bank_shard import Column
from paceline.training.backends.parameter_server.server.table_shard import TableShard
from paceline.training.checkpoint import saved_tensors
from paceline.training.checkpoint.manifest import StoredFile
from paceline.training.checkpoint.part_report import TABLES_KIND
from paceline.training.checkpoint.progress import ProgressReporter
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.storage.location import CheckpointLocation
from paceline.training.model import table_files
from paceline.training.model.table_layout import STRIPE
from paceline.training.model.tensor_files import TensorReader
from paceline_core.reporting import finiteness


class TableWriter:
    """A background write of one server's live tables. It has its own thread, so it does not wait for other uploads."""

    def __init__(self, tables: TableShard, where: CheckpointLocation, group: int, progress: ProgressReporter) -> None:
        self._progress = progress
        self._tables = tables
        self._where = where
        self._name = f"ps-{tables.ordinal}.{group}.{TABLES_KIND}.safetensors"
        self.is_read = threading.Event()  # No update may run until then. The checksum and the sync or upload follow.
        pool = ThreadPoolExecutor(1, "checkpoint-tables")
        self.file = pool.submit(self._write)  # Raises ValueError for non-finite weights, or a storage error.
        pool.shutdown(wait=False)

    def _write(self) -> StoredFile:
        try:
            if (name := self._tables.first_not_finite()) is not None:
                raise ValueError(finiteness.of_weights(name))
            self._where.at_once().check_replaceable()  # The training must not wait for a store that is down.
            content = self._tables.content(with_state=True)
            self._progress.expect(content.nbytes)
            return self._where.write(self._name, content, self._progress.advance, on_staged=self.is_read.set)
        finally:
            self.is_read.set()


def restore(tables: TableShard, restored: Restored, group: int, progress: ProgressReporter) -> None:
    """Fill the tables from the files of any number of servers. Raises CheckpointDamaged."""
    names = restored.files(group, TABLES_KIND)
    common = numpy.gcd(len(names), tables.servers)
    wanted = {
        table_files.key(number, column): (part, column)
        for number, part in enumerate(tables.parts)
        for column in (table_files.STEP, *part.columns())
    }
    for writer, name in enumerate(names):
        if writer % common != tables.ordinal % common:  # The two servers have no stripe in common.
            continue
        with saved_tensors.opened(restored, name, progress) as file:
            if missing := wanted.keys() - {info.name for info in file.infos}:
                raise ValueError(f"it lacks {min(missing)}")
            for info in (info for info in file if info.name in wanted):
                part, column = wanted[info.name]
                if column == table_files.STEP:
                    part.steps[:] = file.load(info).numpy()
                else:
                    _fill(part.columns()[column], tables, file, range(writer, part.bank.first_stripes[-1], len(names)))


def _fill(column: Column, tables: TableShard, file: TensorReader, stripes: range) -> None:
    """Copy those of the saved `stripes` that this server holds."""
    size = STRIPE * column.records.itemsize
    own = column.records.view(numpy.uint8).reshape(-1, size)
    buffer = torch.empty(max(1, table_files.PIECE_BYTES // size), size, dtype=torch.uint8, device="cpu")
    for start in range(0, len(stripes), len(buffer)):
        positions, holders = numpy.divmod(numpy.array(stripes[start : start + len(buffer)]), tables.servers)
        is_own = holders == tables.ordinal
        file.fill(saved := buffer[: len(positions)])
        own[positions[is_own]] = saved.numpy()[is_own]
