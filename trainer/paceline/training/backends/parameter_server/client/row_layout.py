"""The traffic of one optimizer's embedding tables: pull rows from the servers, and divide gradients among them."""

import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Protocol

import numpy
import torch

from paceline.base._torch.device import upload
from paceline.base.terminal.text import size_text
from paceline.training.backends.parameter_server import row_codec
from paceline.training.backends.parameter_server.row_codec import RowPush, Rows
from paceline.training.model import row_updates, table_layout
from paceline.training.model.finite_gradients import all_finite
from paceline.training.model.signature import Signature
from paceline.training.model.table_layout import STRIPE, Ids
from paceline.training.model.tensor_bytes import memory
from paceline_core.errors import UsageError

PIECE_BYTES = 16 << 20  # A whole table travels in pieces of this size.


@dataclass
class PullJob:
    """A request to one server for embedding rows.

    Its connection receives the rows into `targets`, and sets `answer`.
    """

    version: int
    payload: list[memoryview]
    targets: list[memoryview]
    answer: "Future[tuple[float, float]]" = field(default_factory=Future)  # The server's seconds, and when it ended.


class RowSource(Protocol):
    """The connection that carries a server's rows."""

    def pull(self, job: PullJob) -> None:
        """Queue a request."""


@dataclass(eq=False)
class Pull:
    """A request for embedding rows at `version`, and its result: the distinct rows of each bank, ordered by `keys`."""

    version: int
    keys: Sequence[Ids]
    rows: Sequence[torch.Tensor]
    jobs: Mapping[int, PullJob]  # By server.
    began: float  # time.perf_counter
    is_measured: bool = False  # Its latency is recorded.
    _on_device: dict[tuple[int, torch.device], torch.Tensor] = field(default_factory=dict)

    def wait(self) -> tuple[dict[int, float], float]:
        """Wait for the rows. Return each server's seconds, and the latency. Raises PeerLost."""
        answers = {server: job.answer.result() for server, job in self.jobs.items()}
        last = max((ended for _, ended in answers.values()), default=self.began)
        return {server: seconds for server, (seconds, _) in answers.items()}, last - self.began

    def find(self, bank: int, keys: Ids) -> Ids | None:
        """Return the positions of these rows, or None if one of them was not requested."""
        own = self.keys[bank]
        positions = own.searchsorted(keys)
        return positions if len(own) and (own.take(positions, mode="clip") == keys).all() else None

    def on(self, bank: int, device: torch.device) -> torch.Tensor:
        """Return a bank's rows on a device. Call this after `wait`."""
        if (bank, device) not in self._on_device:
            self._on_device[bank, device] = upload(self.rows[bank], device)
        return self._on_device[bank, device]


class RowLayout:
    """A converter between an optimizer's embedding rows and each server's frames.

    Tables are numbered as in the signature.
    """

    def __init__(self, signature: Signature, servers: int) -> None:
        self._servers = servers
        self.banks = table_layout.banks(signature)
        self._places = {
            table: (number, bank.stripes_of(table).start * STRIPE)
            for number, bank in enumerate(self.banks)
            for table in bank.tables
        }
        self._no_rows = [Rows(numpy.empty(0, numpy.int64), self._empty(number, 0)) for number in range(len(self.banks))]

    def bank_of(self, table: int) -> int:
        """Return the index of the bank, a group of tables with the same width and dtype, that holds this table."""
        return self._places[table][0]

    def keys(self, bank: int, ids: Sequence[tuple[int, Ids]]) -> Ids:
        """Return the keys (`Bank.keys`) for pairs of a table in this bank and some of its ids."""
        rows = numpy.concatenate([own + self._places[table][1] for table, own in ids])
        return self.banks[bank].keys(rows, self._servers)

    def piece_rows(self, table: int) -> int:
        """Return how many rows go into each chunk when a whole table is transferred."""
        return max(1, PIECE_BYTES // self.banks[self.bank_of(table)].row_bytes)

    def pull(self, wanted: Mapping[int, Ids], version: int, sources: Sequence[RowSource]) -> Pull:
        """Request rows, given as ascending and distinct keys by bank, with at most one frame for each server."""
        keys = [wanted.get(number, empty.ids) for number, empty in enumerate(self._no_rows)]
        rows = [Rows(own, self._empty(number, len(own))) for number, own in enumerate(keys)]
        began = time.perf_counter()
        jobs = {}
        for server, (source, own) in enumerate(zip(sources, self._divided(rows), strict=True)):
            if any(len(each.ids) for each in own):
                payload = row_codec.encode_pull([each.ids for each in own])
                jobs[server] = PullJob(version, payload, [memory(each.values) for each in own])
                source.pull(jobs[server])
        return Pull(version, keys, [each.values for each in rows], jobs, began)

    def gradients(self, parts: Sequence[Sequence[Rows]], checks: bool) -> tuple[list[list[memoryview]], int | None]:
        """Sum each table's gradients by row. Return each server's payload, and the first non-finite table or None."""
        sums = list(self._no_rows)
        not_finite = []
        for number, bank in enumerate(self.banks):
            own = [(table, rows) for table in bank.tables for rows in parts[table]]
            if not own:
                continue
            groups = table_layout.grouped(self.keys(number, [(table, rows.ids) for table, rows in own]))
            sums[number] = Rows(groups.unique, row_updates.summed(torch.cat([rows.values for _, rows in own]), groups))
            if checks and not all_finite([sums[number].values]):
                not_finite.append(next((table for table, rows in own if not all_finite([rows.values])), own[0][0]))
        has_gradient = numpy.array([bool(own) for own in parts])
        payloads = [row_codec.encode_push(RowPush(own, has_gradient)) for own in self._divided(sums)]
        return payloads, min(not_finite, default=None)

    def assignments(
        self, table: int, values: torch.Tensor, ordinal: int, only: Ids | None = None
    ) -> Iterator[list[memoryview]]:
        """Yield the payloads that assign a table's rows to the server `ordinal`.

        If `only` is given, include only those rows. It must be in ascending order.
        """
        bank = self.bank_of(table)
        count = self.piece_rows(table)
        total = len(values if only is None else only)
        for start in range(0, total, count):
            ids = numpy.arange(start, min(total, start + count)) if only is None else only[start : start + count]
            servers, local = numpy.divmod(self.keys(bank, [(table, ids)]), self.banks[bank].shard_rows(self._servers))
            rows = list(self._no_rows)
            rows[bank] = Rows(
                local[servers == ordinal], values[torch.from_numpy(ids[servers == ordinal])].cpu().contiguous()
            )
            yield row_codec.encode_push(RowPush(rows, numpy.zeros(len(self._places), bool)))

    def _empty(self, bank: int, count: int) -> torch.Tensor:
        return torch.empty(count, self.banks[bank].width, dtype=getattr(torch, self.banks[bank].dtype), device="cpu")

    def _divided(self, rows: Sequence[Rows]) -> list[list[Rows]]:
        """Split each bank's rows, which have keys as their ids, by server. Raises UsageError if there are too many."""
        divided: list[list[Rows]] = [[] for _ in range(self._servers)]
        for bank, (keys, values) in zip(self.banks, rows, strict=True):
            size = bank.shard_rows(self._servers)
            bounds = keys.searchsorted(numpy.arange(self._servers + 1) * size).tolist()
            for server, own in enumerate(divided):
                share = slice(bounds[server], bounds[server + 1])
                own.append(Rows(keys[share] - server * size, values[share]))
        overhead = row_codec.WORD * (2 * len(self.banks) + len(self._places))
        largest = overhead + max(sum(each.ids.nbytes + each.values.nbytes for each in own) for own in divided)
        if largest > row_codec.MAX_BYTES:
            raise UsageError(
                f"one request has {size_text(largest)} of rows for a server, and the limit is "
                f"{size_text(row_codec.MAX_BYTES)}; use smaller batches, or raise parameterServer.replicas"
            )
        return divided
