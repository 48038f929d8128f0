"""Save and restore a server's embedding tables without a second copy in memory."""

import threading
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import numpy

from paceline.backends.parameter_server.server.bank_shard import Column
from paceline.backends.parameter_server.server.table_shard import TableShard
from paceline.checkpoint.manifest import StoredFile
from paceline.checkpoint.part_report import TABLES_KIND
from paceline.checkpoint.part_writer import Part
from paceline.checkpoint.restore import Restored
from paceline.checkpoint.storage.location import CheckpointLocation
from paceline.model import safetensors_files, table_files
from paceline.model.safetensors_files import StoredTensor
from paceline.model.table_layout import STRIPE
from paceline_core import finiteness
from paceline_core.errors import CheckpointDamaged


class TableWriter:
    """The write of one server's live tables, in a thread of its own so that it waits for no other part's upload."""

    def __init__(self, tables: TableShard, where: CheckpointLocation, group: int) -> None:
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
            return self._where.write(self._name, self._fill)
        finally:
            self.is_read.set()

    def _fill(self, path: Path) -> None:
        self._tables.save(path, with_state=True)
        self.is_read.set()


@dataclass
class PartWithTables:
    """A copy of the dense shard for a PartWriter, and the tables' file that is being written."""

    step: int
    pair: int
    pairs: int
    version: int
    dense: Part
    tables: Future[StoredFile]

    def write(self, where: CheckpointLocation, ordinal: int) -> list[StoredFile]:
        """Wait for the tables, and write the other files."""
        return [self.tables.result(), *self.dense.write(where, ordinal)]


def restore(tables: TableShard, restored: Restored, group: int) -> None:
    """Fill the tables from the files of any number of servers. Raises CheckpointDamaged."""
    names = restored.files(group, TABLES_KIND)
    common = numpy.gcd(len(names), tables.servers)
    for writer, name in enumerate(names):
        if writer % common != tables.ordinal % common:  # The two servers have no stripe in common.
            continue
        with restored.local(name) as path:
            try:
                stored = safetensors_files.contents(path)[0]
                for number, part in enumerate(tables.parts):
                    part.steps[:] = numpy.frombuffer(stored[table_files.key(number, table_files.STEP)].read(), "<i8")
                    for column_name, column in part.columns().items():
                        saved = stored[table_files.key(number, column_name)]
                        _fill(column, tables, saved, range(writer, part.bank.first_stripes[-1], len(names)))
            except (OSError, KeyError, ValueError) as error:
                raise CheckpointDamaged(f"{restored.inside(name)}: cannot be read: {error}") from error


def _fill(column: Column, tables: TableShard, saved: StoredTensor, stripes: range) -> None:
    """Copy those of the saved `stripes` that this server holds."""
    own = column.records.view(numpy.uint8).reshape(-1, STRIPE * column.records.itemsize)
    count = max(1, table_files.PIECE_BYTES // table_files.stripe_bytes(saved))
    for start in range(0, len(stripes), count):
        positions, holders = numpy.divmod(numpy.array(stripes[start : start + count]), tables.servers)
        is_own = holders == tables.ordinal
        own[positions[is_own]] = table_files.read_stripes(saved, start, len(positions))[is_own]
