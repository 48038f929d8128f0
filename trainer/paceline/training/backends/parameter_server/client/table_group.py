"""The embedding tables of one optimizer, and the batching of lookups in all tables of a worker.

A lookup returns at once. The first operator that needs the values of one pulls the rows of all that are pending, so
a model that looks up all its tables before it combines them makes one request per server and optimizer.
"""

import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import torch

from paceline.base._torch.device import Readbacks
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.worker_telemetry import WorkerTelemetry
from paceline.training.backends.parameter_server.client.lookups import Lookup
from paceline.training.backends.parameter_server.client.row_layout import Pull, RowLayout, RowSource
from paceline.training.backends.parameter_server.client.table import Table
from paceline.training.model import table_layout
from paceline.training.model.embeddings import Embedding, SeededTable
from paceline.training.model.signature import Signature
from paceline.training.model.table_layout import Ids
from paceline_core.errors import UsageError

MAX_PENDING_VALUES = 16 << 20  # Lookups with more elements than this in their rows are completed without waiting.
MAX_PREFETCHES = 32  # For one step. An evaluation that shares the training's code makes no steps.
LOADED_STATE = (
    "the optimizer has a state for {name}, which the servers cannot take over; create a new optimizer, and resume "
    "with spec.checkpoint"
)


class RowGradients(NamedTuple):
    """A step's payload for each server, and the first table with a non-finite gradient."""

    payloads: Sequence[list[memoryview]]
    not_finite: int | None


class PendingLookups:
    """The lookups of one worker that have no values yet. The training thread and autograd's use it, never at once."""

    def __init__(self, telemetry: WorkerTelemetry) -> None:
        self._clock = telemetry.clock
        self._pending = defaultdict[TableGroup, list[Lookup]](list)
        self._values = 0
        self.readbacks = Readbacks()

    def add(self, group: "TableGroup", lookup: Lookup, count: int) -> None:
        """Defer a lookup of `count` ids."""
        values = count * lookup.shape[-1]
        if self._values + values > MAX_PENDING_VALUES:
            self.fetch()
        self._pending[group].append(lookup)
        self._values += values

    @torch.inference_mode(mode=False)  # An evaluation may complete the lookups of a training step.
    def fetch(self) -> None:
        """Pull the rows of all pending lookups, and complete them. Raises PeerLost."""
        if not self._pending:
            return
        started = [(group, group.start(lookups)) for group, lookups in self._pending.items()]
        began = time.perf_counter()
        for group, found in started:
            group.wait(found)
        self._clock.add_wait(time.perf_counter() - began)
        self._pending.clear()
        self._values = 0
        with torch.no_grad():
            for _, found in started:
                for lookup, pull, bank, positions in found:
                    lookup.complete(pull.on(bank, lookup.device), positions)


class PulledLookup(NamedTuple):
    """A lookup, the pull that has its rows, and their positions in that pull."""

    lookup: Lookup
    pull: Pull
    bank: int
    positions: Ids


class TableGroup:
    """The tables of one optimizer. `modules` are their embeddings by name, and `signature` describes them.

    Its exchange sets `sources` when it has connected, and calls `set_version` after each answer from the servers.
    """

    def __init__(
        self,
        signature: Signature,
        modules: Mapping[str, Embedding],
        device: torch.device,
        servers: int,
        pending: PendingLookups,
        telemetry: WorkerTelemetry,
        on_gradient: Callable[[torch.Tensor], None],
    ) -> None:
        self._layout = RowLayout(signature, servers)
        self._pending = pending
        self.readbacks = pending.readbacks
        self._metrics = telemetry.metrics
        self.tables = [
            Table(info.name, modules[info.name], device, number, self, on_gradient)
            for number, info in enumerate(signature.tables)
        ]
        self.sources: Sequence[RowSource] = ()
        self._version = 0
        self.oldest_version = 0  # Of the rows that this step's gradients come from.
        self.server_seconds = Counter[int]()  # The time that each server has spent on this step's pulls.
        self._prefetched: list[Pull] = []  # For this step.
        self._prefetching = deque[Pull](maxlen=MAX_PREFETCHES)  # For the next step.

    # Joining.

    def seeded(self) -> tuple[SeededTable | None, ...]:
        """Return how the servers initialize each table; None for one whose rows worker 0 sends."""
        return tuple(table.seeded for table in self.tables)

    def initial_rows(self, ordinal: int) -> Iterator[list[memoryview]]:
        """Yield the payloads of one server's initial rows."""
        for number, table in enumerate(self.tables):
            if table.initial is not None:
                yield from self._layout.assignments(number, table.initial, ordinal)

    def drop_initial_rows(self) -> None:
        """Free the rows that the script has created."""
        for table in self.tables:
            table.initial = None

    # Lookups.

    def defer(self, lookup: Lookup, count: int) -> None:
        """Add a lookup of `count` ids to the next pull."""
        self._pending.add(self, lookup, count)

    def fetch(self) -> None:
        """Complete all deferred lookups."""
        self._pending.fetch()

    def piece_rows(self, table: int) -> int:
        """Return how many rows go into each chunk when a whole table is transferred."""
        return self._layout.piece_rows(table)

    def start(self, lookups: Sequence[Lookup]) -> list[PulledLookup]:
        """Request the rows that were not prefetched."""
        found = []
        by_bank = defaultdict[int, list[Lookup]](list)
        for lookup in lookups:
            bank = self._layout.bank_of(lookup.table)
            if lookup.is_trained and (prefetched := self._find_prefetched(lookup, bank)):
                found.append(prefetched)
            else:
                by_bank[bank].append(lookup)
        if not by_bank:
            return found
        pull, groups = self._pull({bank: [(each.table, each.ids) for each in own] for bank, own in by_bank.items()})
        for bank, own in by_bank.items():
            positions = groups[bank].inverse()
            start = 0
            for lookup in own:
                found.append(PulledLookup(lookup, pull, bank, positions[start : start + len(lookup.ids)]))
                start += len(lookup.ids)
        return found

    def wait(self, found: Sequence[PulledLookup]) -> None:
        """Wait for the rows that `start` has requested. Raises PeerLost."""
        for pull in {each.pull for each in found}:
            seconds, latency = pull.wait()
            self.oldest_version = min(self.oldest_version, pull.version)
            if not pull.is_measured:
                pull.is_measured = True
                self._metrics.observe(metrics.PULL_LATENCY, latency)
                if pull.version == self._version:
                    self.server_seconds.update(seconds)

    def prefetch(self, wanted: Mapping[Table, torch.Tensor]) -> None:
        """Start pulling rows for the lookups of the next step."""
        by_bank = defaultdict[int, list[tuple[int, Ids]]](list)
        started = {table: table.start_reading(ids) for table, ids in wanted.items()}
        for table, read_ids in started.items():
            number = self.tables.index(table)
            by_bank[self._layout.bank_of(number)].append((number, read_ids()))
        self._prefetching.append(self._pull(by_bank)[0])

    # Steps.

    def begin_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Complete all lookups. Raises UsageError if the script has replaced a table or its state."""
        self.fetch()  # A lookup that is first used after the step must have the rows from before it.
        for table in self.tables:
            table.check_not_replaced()
            if optimizer.state.get(table.weight):
                raise UsageError(LOADED_STATE.format(name=table.name))

    def gradients(self, checks: bool) -> RowGradients:
        """Return this step's gradients."""
        return RowGradients(*self._layout.gradients([table.gradient_rows() for table in self.tables], checks))

    def changes(self) -> dict[int, Ids]:
        """Return the rows that the script has changed since the last step, by the number of their table."""
        return {number: ids for number, table in enumerate(self.tables) if len(ids := table.changed_ids())}

    def changed_rows(self, changes: Mapping[int, Ids | None], ordinal: int) -> Iterator[list[memoryview]]:
        """Yield the payloads of one server's part of the changes. None stands for all rows of a table."""
        for number, ids in changes.items():
            yield from self._layout.assignments(number, self.tables[number].whole(), ordinal, ids)

    def set_version(self, version: int, keeps_prefetched: bool) -> None:
        """Set the parameter version for the next step.

        After a rejected step, prefetched rows are dropped, because they might make the next step stale too.
        """
        self._version = self.oldest_version = version
        self.server_seconds.clear()
        self._prefetched = list(self._prefetching) if keeps_prefetched else []
        self._prefetching.clear()
        for table in self.tables:
            table.release()

    def _find_prefetched(self, lookup: Lookup, bank: int) -> PulledLookup | None:
        for pull in self._prefetched:
            if (positions := pull.find(bank, self._layout.keys(bank, [(lookup.table, lookup.ids)]))) is not None:
                return PulledLookup(lookup, pull, bank, positions)
        return None

    def _pull(self, ids: Mapping[int, Sequence[tuple[int, Ids]]]) -> tuple[Pull, dict[int, table_layout.Groups]]:
        groups = {bank: table_layout.grouped(self._layout.keys(bank, own)) for bank, own in ids.items()}
        pull = self._layout.pull({bank: own.unique for bank, own in groups.items()}, self._version, self.sources)
        return pull, groups
