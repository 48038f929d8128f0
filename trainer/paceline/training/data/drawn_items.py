"""Run a sampler identically on all workers, and take this worker's share of its items."""

from collections import deque
from collections.abc import Iterator
from itertools import chain, islice
from typing import Any

from torch.utils.data import BatchSampler, Sampler

from paceline.base.terminal import script_warnings
from paceline.training.data.datasets import DataSet
from paceline.training.data.lengths import Lengths
from paceline.training.data.random_state import owners_of
from paceline.training.data.remainder import WHOLE, Remainder
from paceline.training.data.sampling import batched, batches_length, fingerprint, share, share_length

AHEAD = 256  # Items that are drawn at a time.
LEFT_OUT = 1 << 16  # The same for items that are skipped: swapping the random state costs as much as hundreds of draws.
# The number of recent parts that are kept.
KEPT_PARTS = 1024
KEPT_PARTS_OF_BATCHES = 4
KEEPS_ORDER = (
    "epoch %d was started without lengths, or with another batch size or number of workers; it keeps its order so that "
    "no sample is repeated or lost, and paceline.shard(lengths=...) takes full effect in the next epoch"
)
LENGTHS_REMOVED = (
    "epoch %d was started with paceline.shard(lengths=...), so without them some of its samples are repeated and "
    "others skipped; pass the same lengths until this epoch ends"
)


class SampleOrder:
    """The order of one epoch's samples, which all workers share. It is drawn lazily, because a sampler may be infinite.

    The newest items are kept, so that resharding does not have to draw the order again. Shuffling a million indices
    takes a quarter of a second, and workers on one machine would all do it at once.
    """

    def __init__(self, epoch: int, parts: Iterator[list[Any]]) -> None:
        self.epoch = epoch
        self._parts = parts
        # `first` is the index of the first item that is kept.
        self._kept = deque[list[Any]]()
        self.first = 0

    def __iter__(self) -> Iterator[Any]:
        """Yield the items from index `first` on."""
        yield from chain.from_iterable([*self._kept])
        for part in self._parts:
            self._kept.append(part)
            if len(self._kept) > (KEPT_PARTS if isinstance(part[0], int) else KEPT_PARTS_OF_BATCHES):
                self.first += len(self._kept.popleft())
            yield from part


class DrawnItems(Sampler[Any]):
    """A sampler that yields this worker's share of another, for the epoch that is set when iteration starts.

    The indices of a torch BatchSampler are sharded and then batched. For any other sampler, its items are sharded,
    whether they are indices or whole batches. If a resharded epoch ends with a batch of one sample, which BatchNorm
    refuses, the sample is repeated. With `lengths`, the indices are grouped by length before they are sharded.
    """

    def __init__(self, drawn: Any, data_set: DataSet, lengths: Lengths | None = None) -> None:
        batch = drawn if type(drawn) is BatchSampler else None
        self._source = drawn if batch is None else batch.sampler
        self._size = None if batch is None else batch.batch_size
        self._drop = bool(getattr(drawn, "drop_last", False))
        self._data_set = data_set
        self._owners = owners_of(drawn)
        self._lengths = lengths
        self._wanted_group_size = 0 if lengths is None else self.size * data_set.world_size
        self._group_size = 0  # That of the selected epoch.
        self.epoch = 0
        self.before = 0  # Items to skip at the start.
        self.rest = WHOLE  # The part of the order that is sharded.
        # The order and remainder of the newest iteration.
        self._order = SampleOrder(-1, iter(()))
        self._started_with = WHOLE

    def select(self, epoch: int, before: int, rest: Remainder) -> None:
        """Set the epoch and the position at which the next iteration starts.

        `rest` is the part of the epoch's order to divide among the workers, and `before` is the number of items to
        skip.
        """
        self.epoch = epoch
        self.before = before
        self.rest = rest
        self._group_size = self._data_set.epochs.choose_group_size(self._wanted_group_size)
        if self._group_size != self._wanted_group_size and self._data_set.rank == 0:
            script_warnings.warn(LENGTHS_REMOVED if self._lengths is None else KEEPS_ORDER, epoch)

    @property
    def size(self) -> int:
        """Return the number of drawn items per batch."""
        return self._size or 1

    def passes(self, epoch: int) -> None:
        """Advance a custom sampler through a skipped epoch, because it may keep state between epochs."""
        if type(self._source).__module__.startswith("torch."):
            return
        try:
            count = len(self._source)  # type: ignore[arg-type]
        except (TypeError, NotImplementedError):
            return  # It may be infinite.
        with self._data_set.random(epoch, self._owners).drawing():
            deque(islice(self._source, count), maxlen=0)

    def __len__(self) -> int:
        count = share_length(len(self._source), self._data_set.world_size, self._drop)  # type: ignore[arg-type]
        return batches_length(count, self._size, self._drop) if self._size else count

    def __iter__(self) -> Iterator[Any]:
        is_resharded = self._order.epoch == self.epoch and self.rest != self._started_with
        if not is_resharded or self.rest.first < self._order.first:
            self._order = SampleOrder(self.epoch, self._grouped(self._draw(self.epoch, self.rest.first)))
        self._started_with = self.rest
        rest = self.rest.of(self._order, self._order.first)
        division = self._data_set.division
        own = share(rest, division.index, division.workers, self._drop)
        if not self._size:
            return islice(own, self.before, None)
        batches = batched(own, self._size, self._drop)
        if self.rest and self._size > 1:  # The script's author expects only the last batch of a whole epoch.
            batches = (batch if len(batch) > 1 else batch * 2 for batch in batches)
        return islice(batches, self.before, None)

    def _grouped(self, parts: Iterator[list[Any]]) -> Iterator[list[Any]]:
        """Return the parts of an order after grouping its samples by length, if this epoch does that."""
        if self._lengths is None or not self._group_size:
            return parts
        return batched(self._lengths.grouped(chain.from_iterable(parts), self._group_size), AHEAD, drop_last=False)

    def _draw(self, epoch: int, left_out: int) -> Iterator[list[Any]]:
        """Yield the order in parts. The first `left_out` items are only skipped."""
        common = self._data_set.random(epoch, self._owners)
        with common.drawing():
            source = iter(self._source)
            part = list(islice(source, AHEAD))
        grouping = [] if self._lengths is None else [self._lengths.digest, self._wanted_group_size]
        self._data_set.check_order(epoch, fingerprint([*part, *grouping]), has_lengths=bool(grouping))
        # Other items are whole batches.
        drawn = 0
        most = LEFT_OUT if part and isinstance(part[0], int) else AHEAD
        while part:
            yield from (part[at : at + AHEAD] for at in range(0, len(part), AHEAD))
            drawn += len(part)
            with common.drawing():
                part = list(islice(source, min(most, max(AHEAD, left_out - drawn))))
