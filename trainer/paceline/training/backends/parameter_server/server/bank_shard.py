"""One server's rows of one bank of embedding tables, and their optimizer state. Both are always in host memory."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy
import torch
from numpy.typing import NDArray

from paceline.training.backends.parameter_server.row_codec import Rows
from paceline.training.model import row_updates, table_files, table_layout
from paceline.training.model.embeddings import SeededTable
from paceline.training.model.row_updates import RowOptimizer
from paceline.training.model.table_layout import STRIPE, Bank, Ids

# Rows are updated in batches whose temporary tensors stay in the CPU's cache, and are too small for malloc to map.
BATCH_BYTES = 192 << 10
Records = NDArray[numpy.void]  # Rows as opaque elements, which NumPy gathers and scatters with one copy each.


class Column:
    """The rows of one tensor of a bank: either the weights, or one tensor of the optimizer's state."""

    def __init__(self, rows: int, width: int, dtype: torch.dtype) -> None:
        self._record = numpy.dtype((numpy.void, width * dtype.itemsize))
        # NumPy asks the kernel for huge pages, which keep random access to a large table fast.
        self.records: Records = numpy.zeros(rows, self._record)
        self._dtype = dtype
        self._width = width
        self.values = self.as_tensor(self.records)

    def as_tensor(self, records: Records) -> torch.Tensor:
        """Return a tensor that views `records`, which must hold at least one row."""
        return torch.frombuffer(records, dtype=self._dtype).view(-1, self._width)

    def gather(self, ids: Ids, out: Records | None = None) -> Records:
        """Return a copy of some rows. The ids are valid, and with `clip` NumPy writes to `out` without a buffer."""
        return self.records.take(ids, out=out, mode="clip")

    def scatter(self, ids: Ids, records: Records) -> None:
        """Overwrite some rows."""
        self.records[ids] = records


class BankShard:
    """The part of a bank of embedding tables that server `ordinal` of `servers` holds, with its optimizer state."""

    def __init__(
        self, bank: Bank, ordinal: int, servers: int, optimizer: RowOptimizer, settings: Mapping[str, Any]
    ) -> None:
        self.bank = bank
        self._ordinal = ordinal
        self._servers = servers
        self._optimizer = optimizer
        dtype = getattr(torch, bank.dtype)
        self.wide = row_updates.wide(dtype)
        rows = bank.shard_rows(servers)
        self.weights = Column(rows, bank.width, dtype)
        self._state = [Column(rows, optimizer.state_width(bank.width), self.wide) for _ in optimizer.state]
        if initial := settings.get("initial_accumulator_value"):
            self._state[0].values.fill_(initial)
        self.steps = numpy.zeros(len(bank.tables), numpy.int64)  # The updates in which each table had a gradient.
        self.batch_rows = max(1, BATCH_BYTES // (bank.width * self.wide.itemsize))
        starts = (table_layout.held(bank.stripes_of(table), ordinal, servers).start for table in bank.tables)
        self._first_rows = numpy.array([stripe // servers * STRIPE for stripe in starts])

    def columns(self) -> dict[str, Column]:
        """Return the weights and the state, by their names in a file."""
        return {table_files.WEIGHT: self.weights, **dict(zip(self._optimizer.state, self._state, strict=True))}

    def generate(self, table: int, seeded: SeededTable) -> None:
        """Fill this server's rows of a table with their initial values."""
        stripes = self.bank.stripes_of(table)
        own = self.weights.values.view(-1, STRIPE, self.bank.width)
        generator = torch.Generator("cpu")
        for stripe in table_layout.held(stripes, self._ordinal, self._servers):
            seeded.fill(own[stripe // self._servers], stripe - stripes.start, generator)

    def assign(self, rows: Rows) -> None:
        """Overwrite the weights of some rows."""
        self.weights.values[torch.from_numpy(rows.ids)] = rows.values

    def positions(self, ids: Ids) -> Ids:
        """Return, for each row, the position of its table in the bank."""
        return numpy.maximum(self._first_rows.searchsorted(ids, side="right") - 1, 0)

    def count_step(self, has_gradient: NDArray[numpy.bool_], settings: Mapping[str, Any]) -> list[float]:
        """Count an update of each table that has a gradient, and return each of the bank's tables' learning rates.

        `has_gradient` is indexed by the tables' numbers in the signature.
        """
        self.steps += has_gradient[list(self.bank.tables)]
        return [self._optimizer.rate(settings, max(1, step)) for step in self.steps.tolist()]

    def update(self, rows: Rows, settings: Mapping[str, Any], rates: Sequence[float], before: Records | None) -> None:
        """Apply a gradient, and copy the previous weights to `before`. Calls with other rows may run concurrently."""
        is_uniform = len(set(rates)) == 1
        for start in range(0, len(rows.ids), self.batch_rows):
            batch = slice(start, start + self.batch_rows)
            ids = rows.ids[batch]
            weights = self.weights.gather(ids)
            if before is not None:
                before[batch] = weights
            state = [column.gather(ids) for column in self._state]
            tensors = [column.as_tensor(records) for column, records in zip(self._state, state, strict=True)]
            direction = self._optimizer.direction(settings, rows.values[batch], tensors)
            if is_uniform:
                direction.mul_(rates[0])
            else:
                direction.mul_(torch.from_numpy(numpy.array(rates)[self.positions(ids), None]).to(self.wide))
            self.weights.as_tensor(weights).sub_(direction)
            for column, records in zip((self.weights, *self._state), (weights, *state), strict=True):
                column.scatter(ids, records)
