"""What a sampler draws in an epoch, alike on all workers, and this worker's part of it."""

from collections import deque
from collections.abc import Iterator
from itertools import chain, islice
from typing import Any

from torch.utils.data import BatchSampler, Sampler

from paceline.data.datasets import DataSet
from paceline.data.random_state import owners_of
from paceline.data.remainder import WHOLE
from paceline.data.sampling import batched, batches_length, fingerprint, share, share_length

AHEAD = 256  # indices, or batches of them, that are drawn at a time,
LEFT_OUT = 1 << 16  # and of those that are left out, because setting the generators takes as long as to draw hundreds
KEPT_PARTS, KEPT_PARTS_OF_BATCHES = 1024, 4  # of so many, the newest


class Order:
    """What all workers draw alike in one epoch; a sampler without an end is never read to its end.

    The newest items are kept: when what is left of an epoch is divided anew, the others need not all draw it again. To
    shuffle a million indices takes a quarter of a second, and where workers share a machine they do it at once.
    """

    def __init__(self, epoch: int, parts: Iterator[list[Any]]) -> None:
        self.epoch, self._parts = epoch, parts
        self._kept, self.first = deque[list[Any]](), 0  # the number of the first item that is kept

    def __iter__(self) -> Iterator[Any]:
        """Items from number `first` on."""
        yield from chain.from_iterable([*self._kept])
        for part in self._parts:
            self._kept.append(part)
            if len(self._kept) > (KEPT_PARTS if isinstance(part[0], int) else KEPT_PARTS_OF_BATCHES):
                self.first += len(self._kept.popleft())
            yield from part


class DrawnItems(Sampler[Any]):
    """The part of this worker of what a sampler draws, in the epoch that is set when an iteration begins.

    What is left of an epoch that was divided anew may end with a batch of one sample, which BatchNorm refuses: there it
    stands twice.

    A torch BatchSampler's indices are divided, and then put into batches; of any other sampler its items are, be they
    indices or whole batches.
    """

    def __init__(self, drawn: Any, data_set: DataSet) -> None:
        batch = drawn if type(drawn) is BatchSampler else None
        self._source = drawn if batch is None else batch.sampler
        self._size = None if batch is None else batch.batch_size
        self._drop, self._data_set = bool(getattr(drawn, "drop_last", False)), data_set
        self._owners, self.epoch = owners_of(drawn), 0
        self.before = 0  # items to leave out at the beginning
        self.rest = WHOLE  # of what all draw, which is divided
        self._order, self._begun_with = Order(-1, iter(())), WHOLE  # of the newest iteration

    @property
    def size(self) -> int:
        """Of what is drawn, how much makes an item."""
        return self._size or 1

    def passes(self, epoch: int) -> None:
        """Have a sampler draw an epoch that was made before: one that is not torch's own may keep a state."""
        if type(self._source).__module__.startswith("torch."):
            return
        try:
            count = len(self._source)  # type: ignore[arg-type]
        except (TypeError, NotImplementedError):
            return  # it may have no end
        with self._data_set.random(epoch, self._owners).drawing():
            deque(islice(self._source, count), maxlen=0)

    def __len__(self) -> int:
        count = share_length(len(self._source), self._data_set.world_size, self._drop)  # type: ignore[arg-type]
        return batches_length(count, self._size, self._drop) if self._size else count

    def __iter__(self) -> Iterator[Any]:
        is_divided_anew = self._order.epoch == self.epoch and self.rest != self._begun_with
        if not is_divided_anew or self.rest.first < self._order.first:
            self._order = Order(self.epoch, self._draw(self.epoch, self.rest.first))
        self._begun_with = self.rest
        rest = self.rest.of(self._order, self._order.first)
        division = self._data_set.division
        mine = share(rest, division.place, division.workers, self._drop)
        if not self._size:
            return islice(mine, self.before, None)
        batches = batched(mine, self._size, self._drop)
        if self.rest and self._size > 1:  # the whole order ends otherwise, as the script's author knows
            batches = (batch if len(batch) > 1 else batch * 2 for batch in batches)
        return islice(batches, self.before, None)

    def _draw(self, epoch: int, left_out: int) -> Iterator[list[Any]]:
        """In parts of which `Order` keeps the newest; of the first items, so many are `left_out`."""
        common = self._data_set.random(epoch, self._owners)
        with common.drawing():
            source = iter(self._source)
            part = list(islice(source, AHEAD))
        self._data_set.check_order(epoch, fingerprint(part))
        drawn, most = 0, LEFT_OUT if part and isinstance(part[0], int) else AHEAD  # others are whole batches
        while part:
            yield from (part[at : at + AHEAD] for at in range(0, len(part), AHEAD))
            drawn += len(part)
            with common.drawing():
                part = list(islice(source, min(most, max(AHEAD, left_out - drawn))))
