"""One server's rows of an optimizer's embedding tables: the counterpart of `Shard` for sparse gradients."""

import logging
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import numpy
import torch

from paceline.base.files.content import Content
from paceline.base.terminal.text import size_text
from paceline.training.backends.parameter_server.row_codec import Buffer, RowPush, Rows, rows_bytes
from paceline.training.backends.parameter_server.server.bank_shard import BankShard, Records
from paceline.training.backends.parameter_server.server.row_history import Overwritten, RowHistory, undo
from paceline.training.backends.parameter_server.server.shard import Push
from paceline.training.model import row_updates, table_files, table_layout, tensor_files
from paceline.training.model.embeddings import SeededTable
from paceline.training.model.finite_gradients import all_finite
from paceline.training.model.signature import Signature
from paceline.training.model.table_layout import Ids

BATCHES_PER_THREAD = 4  # With fewer, threads mostly wait for the GIL.
LOGGED_BYTES = 1 << 30  # Generating a smaller table takes only seconds.
log = logging.getLogger("paceline")


class TableShard:
    """The rows that server `ordinal` of `servers` holds. With a `history`, it also serves earlier versions.

    Worker 0's connection fills it before the first order. From then on only the executor thread changes it, and the
    connections' threads call `read`. Raises UsageError if the optimizer cannot train tables.
    """

    def __init__(
        self, signature: Signature, ordinal: int, servers: int, threads: int = 1, history: RowHistory | None = None
    ) -> None:
        self.signature = signature
        self.ordinal = ordinal
        self.servers = servers
        self.banks = table_layout.banks(signature)
        self._check(signature.settings)
        optimizer = row_updates.ROW_OPTIMIZERS[signature.optimizer]
        self.parts = [BankShard(b, ordinal, servers, optimizer, signature.settings[b.group]) for b in self.banks]
        self._history = history
        self._threads = threads
        self._pool = ThreadPoolExecutor(threads, "rows")
        self._lock = threading.Lock()  # For the weights and the history.

    @property
    def nbytes(self) -> int:
        """Return the size of the weights."""
        return sum(part.weights.records.nbytes for part in self.parts)

    def generate(self, tables: Sequence[SeededTable | None]) -> None:
        """Initialize the tables that no worker holds from their seeds. The entries of the other tables are None."""
        for part in self.parts:
            for index in part.bank.tables:
                if (seeded := tables[index]) is not None:
                    info = self.signature.tables[index]
                    if info.nbytes >= LOGGED_BYTES:
                        log.info("initializing %s of %s", size_text(info.nbytes // self.servers), info.name)
                    part.generate(index, seeded)

    def assign(self, push: RowPush) -> None:
        """Store some of worker 0's initial rows, or rows that a script has changed."""
        with self._lock:
            for part, rows in zip(self.parts, push.banks, strict=True):
                part.assign(rows)

    def read(self, ids: Sequence[Ids], version: int, out: Buffer) -> None:
        """Copy some rows of each bank to `out`, as of `version` if the history has it."""
        targets = []
        start = 0
        for part, size in zip(self.parts, rows_bytes(self.banks, ids), strict=True):
            targets.append(out[start : start + size].view(part.weights.records.dtype))
            start += size
        with self._lock:
            newer = self._history.since(version) if self._history else []
            for part, own, target in zip(self.parts, ids, targets, strict=True):
                part.weights.gather(own, target)
        for bank, (own, target) in enumerate(zip(ids, targets, strict=True)):
            undo(newer, bank, own, target)

    def hold(self, worker: int, version: int) -> None:
        """Keep `version` readable for a worker, until that worker gets another version or is released."""
        if self._history:
            self._history.hold(worker, version)

    def release(self, worker: int) -> None:
        """Forget a worker that will not come back."""
        if self._history:
            self._history.release(worker)

    def average(self, pushes: Mapping[int, Push]) -> RowPush:
        """Return the mean gradient, summed in worker order. It may overwrite the pushed ones."""
        sent = [(push.rows, push.unscale) for _, push in sorted(pushes.items()) if push.rows is not None]
        banks = []
        for number, part in enumerate(self.parts):
            ids = [rows.banks[number].ids for rows, _ in sent]
            values = [_scaled(rows.banks[number].values.to(part.wide), unscale) for rows, unscale in sent]
            if len(sent) == 1:
                banks.append(Rows(ids[0], values[0]))
            else:
                groups = table_layout.grouped(numpy.concatenate(ids))
                banks.append(Rows(groups.unique, row_updates.summed(torch.cat(values), groups).div_(len(sent))))
        return RowPush(banks, numpy.logical_or.reduce([rows.has_gradient for rows, _ in sent]))

    def not_finite(self, mean: RowPush, pushes: Mapping[int, Push]) -> tuple[int, str] | None:
        """Return the worker and the table that have made a mean non-finite, or None."""
        for number, (part, rows) in enumerate(zip(self.parts, mean.banks, strict=True)):
            if not all_finite([rows.values]):
                sent = {worker: push.rows.banks[number].values for worker, push in pushes.items() if push.rows}
                worker = next((worker for worker in sorted(sent) if not all_finite([sent[worker]])), min(sent))
                row = int(rows.values.square().sum(1).argmax())  # NaN counts as the maximum.
                return worker, self.signature.tables[part.bank.tables[part.positions(rows.ids[row : row + 1])[0]]].name
        return None

    def step(
        self, mean: RowPush, version: int, settings: Sequence[Mapping[str, Any]], factor: float, scale: float
    ) -> None:
        """Make the update to `version`. `factor` multiplies the learning rate, and `scale` the gradient."""
        self._check(settings)
        kept = []
        with self._lock:
            for part, rows in zip(self.parts, mean.banks, strict=True):
                own = settings[part.bank.group]
                rates = [factor * rate for rate in part.count_step(mean.has_gradient, own)]
                _scaled(rows.values, -scale if own.get("maximize") else scale)
                before = numpy.empty(len(rows.ids), part.weights.records.dtype) if self._history else None
                self._update(part, rows, own, rates, before)
                kept += [] if before is None else [before]
            if self._history:
                self._history.add(Overwritten(version, [rows.ids for rows in mean.banks], kept))

    def content(self, with_state: bool) -> Content:
        """Return this server's file (model/table_files.py), which is written from the live rows."""
        found: dict[str, torch.Tensor] = {}
        for number, part in enumerate(self.parts):
            own = {name: column.values for name, column in part.columns().items()}
            own[table_files.STEP] = torch.from_numpy(part.steps)
            wanted = own if with_state else [table_files.WEIGHT]
            found |= {table_files.key(number, name): own[name] for name in wanted}
        return tensor_files.content(found, table_files.metadata(self.servers))

    def first_not_finite(self) -> str | None:
        """Return the name of the first table with a non-finite weight on this server, or None."""
        for part in self.parts:
            values = part.weights.values.view(-1, table_layout.STRIPE, part.bank.width)
            for table in part.bank.tables:
                stripes = table_layout.held(part.bank.stripes_of(table), self.ordinal, self.servers)
                own = values[stripes.start // self.servers :][: len(stripes)]
                if stripes and not torch.stack(torch.aminmax(own)).isfinite().all():
                    return self.signature.tables[table].name
        return None

    def _check(self, settings: Sequence[Mapping[str, Any]]) -> None:
        for bank in self.banks:
            row_updates.check(
                self.signature.tables[bank.tables[0]].name, self.signature.optimizer, settings[bank.group]
            )

    def _update(
        self, part: BankShard, rows: Rows, settings: Mapping[str, Any], rates: Sequence[float], before: Records | None
    ) -> None:
        """Update a bank, in several threads if the gradient is large."""
        count = len(rows.ids)
        threads = min(self._threads, count // (BATCHES_PER_THREAD * part.batch_rows))
        if threads < 2:
            part.update(rows, settings, rates, before)
            return
        work = []
        for number in range(threads):
            share = slice(count * number // threads, count * (number + 1) // threads)
            own = Rows(rows.ids[share], rows.values[share])
            work.append(partial(part.update, own, settings, rates, None if before is None else before[share]))
        for future in [self._pool.submit(each) for each in work]:
            future.result()


def squares(mean: RowPush) -> float:
    """Return the squared norm of a gradient."""
    return sum(float(torch.linalg.vector_norm(rows.values, dtype=torch.float64)) ** 2 for rows in mean.banks)


def _scaled(values: torch.Tensor, factor: float) -> torch.Tensor:
    return values if factor == 1.0 else values.mul_(factor)
