"""Shard each kind of loader: by index, by batch, or not at all if the script has sharded it."""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Protocol

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    IterableDataset,
    IterDataPipe,
    MapDataPipe,
    SequentialSampler,
    Subset,
)

from paceline.base._torch.introspection import copy_loader
from paceline.base.terminal import script_warnings
from paceline.training.data import digests, hugging_face
from paceline.training.data.datasets import DataSet, DataSets
from paceline.training.data.drawn_items import DrawnItems
from paceline.training.data.lengths import ARGUMENT, Lengths
from paceline.training.data.loader_processes import surviving_sigterm
from paceline.training.data.loader_state import LoaderStates, is_stateful
from paceline.training.data.policy import DataPolicy
from paceline.training.data.random_state import owners_of
from paceline.training.data.remainder import WHOLE, Remainder
from paceline.training.data.sampling import fingerprint, length_of
from paceline_core.errors import UsageError


def nothing() -> None:
    """Do nothing."""


READ_ONCE = (
    "paceline.shard() was given an iterator, which can be read only once, even if only to peek at a batch; pass an "
    "object whose __iter__ starts from the beginning"
)
EMPTY_AGAIN = (
    "a stream yielded no batches when it was read again; make its __iter__ start from the beginning, for example by "
    "opening its file there"
)
EMPTY_SHARE = (
    "worker-{rank}'s share of a stream has no batches in epoch {epoch}, but each step needs all workers; give every "
    "worker data, and make the stream's __iter__ start from the beginning"
)
CANNOT_PAD = (
    "worker-{rank}'s share of a stream is shorter than another worker's and cannot be read again, but each step needs "
    "all workers; make the stream's __iter__ start from the beginning, or give all workers equally many batches"
)
EVALUATED_TWICE = (
    "worker-%d's share of a stream is shorter than another worker's, but each forward pass of a sharded model needs "
    "all workers, so it repeats batches, which count twice in an evaluation; give all workers equally many batches, or "
    "evaluate the whole stream on every worker, without paceline.shard()"
)
NOTHING_TO_EVALUATE = (
    "worker-%d's share of a stream has no batches, so the others will wait in vain if they evaluate a sharded model on "
    "theirs; give every worker data"
)
CollectiveCount = Callable[[], int | None]  # See TrainingBackend.collective_count.


class BatchSource(Protocol):
    """A loader's batches for one worker."""

    data_set: DataSet
    is_rereadable: bool  # It can be read more than once.

    @property
    def items(self) -> int | None:
        """Return the number of sharded items per batch, or None if the script shards the data itself."""

    def __len__(self) -> int:
        """Return the number of batches per epoch. Raises TypeError if that is unknown."""

    def batches(
        self, epoch: int, before: int = 0, on_start: Callable[[], None] = nothing, rest: Remainder = WHOLE
    ) -> Generator[Any]:
        """Yield this worker's batches of `rest`, the remaining part of an epoch, skipping the first `before`.

        `on_start` is called just before the first of them is read.
        """


def batch_source(
    loader: Any,
    sets: DataSets,
    rank: int,
    world_size: int,
    presharded: bool | None = None,
    lengths: Any = None,
    collectives: CollectiveCount = nothing,
) -> BatchSource:
    """Choose how to shard a loader; see paceline.shard for the options. Raises UsageError if it cannot be sharded."""
    if presharded not in (None, True, False):
        raise UsageError(f"paceline.shard(presharded=...) takes True, False or None, not {presharded!r}")
    if lengths is not None and (problem := _why_not_by_length(loader, presharded)):
        raise UsageError(f"{ARGUMENT} {problem}, or remove lengths")
    if is_stateful(loader):
        sets.add_stateful_loader(loader)
    if not isinstance(loader, DataLoader):
        _check_yields_batches(loader)
        data_set = sets.get(loader, _name(loader), None, None if _is_weakly_referenceable(loader) else loader)
        return _stream_source(loader, data_set, sets.policy, presharded, collectives)
    if isinstance(loader.dataset, IterDataPipe | MapDataPipe):
        raise UsageError(
            "paceline.shard() cannot shard a torch data pipe, because DataLoader shards it too in some modes; make "
            "it a Dataset or an IterableDataset"
        )
    divided = _distributed_sampler(loader)
    apart = (
        None if isinstance(loader.sampler, SequentialSampler) and _is_weakly_referenceable(loader.dataset) else loader
    )
    data_set = sets.get(loader.dataset, _about(loader), loader.generator, apart)
    if divided is not None:
        _check_division(divided, rank, world_size)
        return Divided(loader, data_set, compares=presharded is None)
    if presharded or _is_custom(loader) or isinstance(loader.dataset, IterableDataset):
        return _stream_source(loader, data_set, sets.policy, presharded, collectives)
    checked = None if lengths is None else Lengths(lengths, loader.dataset)
    return Indexed(loader, data_set, compares=presharded is None, lengths=checked)


def _why_not_by_length(loader: Any, presharded: bool | None) -> str | None:
    """Return why a loader's samples cannot be grouped by length and how to fix that, or None if they can."""
    if not isinstance(loader, DataLoader) or _is_custom(loader):
        return f"cannot choose the samples that a {_name(loader)} reads; pass a plain DataLoader"
    if isinstance(loader.dataset, IterableDataset):
        return "cannot reorder an iterable dataset; use a map-style dataset"
    if presharded:
        return "cannot move samples between workers with presharded=True; give every worker the whole dataset"
    if (sampler := _distributed_sampler(loader)) is not None:
        return f"cannot move samples between the shares of a {_name(sampler)}; replace it with shuffle=True"
    if loader.batch_sampler is not None and type(loader.batch_sampler) is not BatchSampler:
        return f"cannot regroup the batches of a {_name(loader.batch_sampler)}; give the loader a batch_size instead"
    return None


def _distributed_sampler(loader: DataLoader[Any]) -> Any:
    """Return the sampler with which the script shards the data itself, or None."""
    return next((s for s in owners_of(_drawn_by(loader)) if hasattr(s, "num_replicas") and hasattr(s, "rank")), None)


def _is_custom(loader: DataLoader[Any]) -> bool:
    """Return True if a loader overrides `__iter__`, or has its own state_dict() and load_state_dict()."""
    return type(loader).__iter__ is not DataLoader.__iter__ or is_stateful(loader)


def _stream_source(
    loader: Any, data_set: DataSet, policy: DataPolicy, presharded: bool | None, collectives: CollectiveCount
) -> BatchSource:
    if presharded:
        return Divided(loader, data_set, pads=policy.pads_streams, collectives=collectives)
    if presharded is None and policy.splits_by_shards and hugging_face.can_split(loader, data_set.world_size):
        return SplitByShards(loader, data_set, pads=policy.pads_streams, collectives=collectives)
    return Stream(loader, data_set, compares=presharded is None)


class Indexed:
    """A DataLoader over a map-style dataset. Only this worker's samples are read.

    If `compares` is True, the dataset is compared between workers.
    """

    def __init__(
        self, loader: DataLoader[Any], data_set: DataSet, compares: bool = True, lengths: Lengths | None = None
    ) -> None:
        self._compares = compares
        self.data_set = data_set
        self.is_rereadable = True
        self._drawn = DrawnItems(_drawn_by(loader), data_set, lengths)
        self.items = self._drawn.size
        self._loader = copy_loader(
            loader, **{"sampler" if loader.batch_sampler is None else "batch_sampler": self._drawn}
        )
        self._open = 0
        self._refuse_epochs_without_a_batch(loader)

    def __len__(self) -> int:
        return len(self._drawn)

    def passes(self, epoch: int) -> None:
        """Advance the sampler through a skipped epoch."""
        self._drawn.passes(epoch)

    def batches(
        self, epoch: int, before: int = 0, on_start: Callable[[], None] = nothing, rest: Remainder = WHOLE
    ) -> Generator[Any]:
        """Yield an epoch's batches. A nested iteration cannot share the persistent worker processes."""
        if self._compares:
            self.data_set.check_samples(partial(digests.of_dataset, self._loader.dataset))
        self._drawn.select(epoch, before, rest)
        loader = copy_loader(self._loader, persistent_workers=False) if self._open else self._loader
        self._open += 1
        try:
            with surviving_sigterm(loader):
                source = iter(loader)
            on_start()
            yield from source
        finally:
            self._open -= 1

    def _refuse_epochs_without_a_batch(self, loader: DataLoader[Any]) -> None:
        try:
            ours = len(self)
            whole = len(loader)
        except TypeError:
            return  # It is infinite.
        if whole and not ours:
            raise UsageError(
                f"{_about(loader)} gives each of {self.data_set.world_size} workers less than one batch, which "
                "drop_last=True discards; the batch size is per worker, so make it smaller"
            )


@dataclass(eq=False, repr=False)
class Divided:
    """A loader that the script has sharded itself. Its sampler, seed and `set_epoch` are left alone.

    If `pads` is True, the workers' shares may differ in length. Once an iteration has made a step, they agree before
    each batch on whether the epoch continues, and a worker whose share has ended reads it again. They also do so after
    a batch that took `collectives`, as a sharded model's forward pass does. If `compares` is True, the loader's sampler
    shards a dataset that is compared between workers.
    """

    items = None  # The script shards the data.

    loader: Any
    data_set: DataSet
    pads: bool = False
    compares: bool = False
    collectives: CollectiveCount = nothing

    def __post_init__(self) -> None:
        self._used = False
        self.is_rereadable = not _is_iterator(self.loader)

    def __len__(self) -> int:
        return len(self.loader)

    def batches(
        self, epoch: int, before: int = 0, on_start: Callable[[], None] = nothing, rest: Remainder = WHOLE
    ) -> Generator[Any]:
        """Yield the loader's batches. Skipped ones are still read, unless the loader has a state to resume from."""
        del rest  # Only the script could reshard them.
        if self._used and not self.is_rereadable:
            raise UsageError(READ_ONCE)
        self._used = True
        if self.compares:
            self.data_set.check_samples(partial(digests.of_dataset, self.loader.dataset))
        states = self.data_set.loader_states
        with closing(states.read(self.loader, epoch, before, share=self.data_set.division)) as source:
            on_start()
            yield from self._padded(source, epoch, before) if self.pads else source

    def _padded(self, source: Iterator[Any], epoch: int, given: int) -> Iterator[Any]:
        """Yield the rest of this worker's batches after `given`, and more for as long as another worker has any."""
        epochs = self.data_set.epochs
        iteration = next(iter(epochs.open()))
        count = self.collectives()

        def needs_all() -> bool:
            nonlocal count
            before = count
            count = self.collectives()
            # Otherwise one worker alone may evaluate or peek.
            return (iteration.steps > 0 or before not in (None, count)) and not epochs.is_seeking()

        for batch in source:
            if needs_all():
                self.data_set.any_worker_has_data(True)
            given += 1
            yield batch
        if not given and not iteration.steps and torch.is_grad_enabled():
            raise UsageError(EMPTY_SHARE.format(rank=self.data_set.rank, epoch=epoch))
        if not given and not iteration.steps and count is not None:
            script_warnings.warn(NOTHING_TO_EVALUATE, self.data_set.rank)
        warn_once = script_warnings.WarnOnce()
        padding = islice(self._repeated(), max(0, given - self.data_set.loader_states.last_length), None)
        while needs_all() and self.data_set.any_worker_has_data(False):
            if not iteration.steps:
                warn_once(EVALUATED_TWICE, self.data_set.rank)
            yield next(padding)

    def _repeated(self) -> Iterator[Any]:
        while True:
            is_empty = True
            for batch in LoaderStates(is_enabled=False).read(self.loader, 0, 0):
                is_empty = False
                yield batch
            if is_empty:
                raise UsageError(CANNOT_PAD.format(rank=self.data_set.rank))


class SplitByShards:
    """A Hugging Face iterable dataset, or a loader of one, of which each worker reads only its own shards.

    A run whose checkpoint counts batches of the whole stream continues to shard it as a Stream.
    """

    is_rereadable = True

    def __init__(self, loader: Any, data_set: DataSet, pads: bool, collectives: CollectiveCount) -> None:
        self._collectives = collectives
        self._loader = loader
        self._pads = pads
        self._stream: Stream | None = None
        self._has_compared = False
        self.data_set = data_set

    @property
    def items(self) -> int | None:
        """Return None, because the dataset shards itself, or 1 if it is read as a Stream."""
        saved = self.data_set.epochs.goal
        if self._stream is None and saved is not None and saved.size is not None:
            self._stream = Stream(self._loader, self.data_set)
        return None if self._stream is None else self._stream.items

    def __len__(self) -> int:
        return len(self._loader) // self.data_set.world_size

    def batches(
        self, epoch: int, before: int = 0, on_start: Callable[[], None] = nothing, rest: Remainder = WHOLE
    ) -> Generator[Any]:
        """Yield the batches of this worker's shards, with a warning if the script has already split the dataset."""
        if self._stream is not None:
            return self._stream.batches(epoch, before, on_start, rest)
        set_epoch_of(self._loader, epoch)
        if not self._has_compared:
            self._has_compared = True
            self.data_set.check_stream(epoch, self._first_digest(epoch))
        own = hugging_face.split(self._loader, self.data_set.index, self.data_set.world_size)
        return Divided(own, self.data_set, self._pads, collectives=self._collectives).batches(epoch, before, on_start)

    def _first_digest(self, epoch: int) -> str:
        with self.data_set.random(epoch, ()).drawing():
            return digests.of_batch(next(iter(hugging_face.dataset_of(self._loader)), None))


class Stream:
    """An iterable of batches. Every worker reads all of them, and takes every `world_size`-th.

    A remainder is dropped, so that all workers make the same number of steps. If `compares` is True, the first batch
    is compared between workers.
    """

    items = 1  # Whole batches are sharded.

    def __init__(self, loader: Any, data_set: DataSet, compares: bool = True) -> None:
        if getattr(loader, "num_workers", 0) > 1 and not getattr(loader, "in_order", True):
            raise UsageError(
                "paceline.shard() cannot shard a stream from a DataLoader with in_order=False, because each worker "
                "would see a different order; set in_order=True"
            )
        plain = isinstance(loader, DataLoader) and not _is_custom(loader)
        # Persistent worker processes would keep the random state of the previous iteration.
        self._loader = copy_loader(loader, persistent_workers=False) if plain else loader
        self._used = False
        self._compares = compares
        self._owners = [self._loader, *(owners_of(loader.dataset) if hasattr(loader, "dataset") else ())]
        if isinstance(loader, DataLoader):
            self._owners += owners_of(_drawn_by(loader))
        self.data_set = data_set
        self.is_rereadable = not _is_iterator(loader)

    def __len__(self) -> int:
        return len(self._loader) // self.data_set.world_size

    def batches(
        self, epoch: int, before: int = 0, on_start: Callable[[], None] = nothing, rest: Remainder = WHOLE
    ) -> Generator[Any]:
        """Yield an epoch's batches. Skipped ones are still read, unless the loader has a state to resume from.

        Raises UsageError if there are too few batches, or the stream cannot be read again.
        """
        if self._used and not self.is_rereadable:
            raise UsageError(READ_ONCE)
        again = self._used
        self._used = True
        division = self.data_set.division
        rank = division.index
        world_size = division.workers
        given = before
        is_contiguous = not rest.missed and rest.uneven is None
        with closing(self._read(epoch, rest.base + before * world_size if is_contiguous else 0)) as stream:
            source = stream if is_contiguous else rest.of(stream)
            if not is_contiguous:
                deque(islice(source, before * world_size), maxlen=0)
            on_start()
            for number, batch in enumerate(source):
                if number % world_size == rank:
                    own = batch
                if number % world_size == world_size - 1:
                    given += 1
                    yield own
        if again and not given and not rest and iter(self._loader) is self._loader:
            raise UsageError(READ_ONCE)
        if not given and not rest and world_size > 1:
            if again or epoch:
                raise UsageError(EMPTY_AGAIN)
            raise UsageError(
                f"a stream yielded fewer batches than there are workers ({world_size}); use smaller batches"
            )

    def _read(self, epoch: int, skip: int) -> Generator[Any]:
        def compare(batch: Any) -> None:
            if self._compares:
                self.data_set.check_stream(epoch, digests.of_batch(batch))

        common = self.data_set.random(epoch, self._owners)
        set_epoch_of(self._loader, epoch)
        return self.data_set.loader_states.read(self._loader, epoch, skip, common, on_first_batch=compare)


def epoch_setters(loader: Any) -> list[Callable[[int], Any]]:
    """Return the `set_epoch` methods of a loader, its dataset and its samplers."""
    batch_sampler = getattr(loader, "batch_sampler", None)
    samplers = (getattr(owner, "sampler", None) for owner in (loader, batch_sampler))
    parts = {id(part): part for part in (loader, getattr(loader, "dataset", None), batch_sampler, *samplers)}
    return [method for part in parts.values() if callable(method := getattr(part, "set_epoch", None))]


def set_epoch_of_parts(loader: Any, epoch: int) -> None:
    """Tell the parts of a loader their epoch, as a script does in a loop over epochs."""
    for set_epoch in epoch_setters(loader):
        set_epoch(epoch)


def set_epoch_of(loader: Any, epoch: int) -> None:
    """Call the loader's `set_epoch`, if it has one.

    The loader would otherwise count its own iterations, and a replacement has not made the earlier ones.
    """
    set_epoch = getattr(loader, "set_epoch", None)
    if set_epoch is not None:
        set_epoch(epoch)


def _is_iterator(loader: Any) -> bool:
    """Return True for a built-in iterator. A custom object may restart in __iter__ and return itself."""
    return type(loader).__module__ in ("builtins", "itertools") and iter(loader) is loader


def _is_weakly_referenceable(data: object) -> bool:
    """Return True if the object can be recognized later by a weak reference, which a list cannot."""
    return type(data).__weakrefoffset__ != 0


def _check_yields_batches(loader: Any) -> None:
    if isinstance(loader, Dataset) and not hasattr(type(loader), "__iter__"):
        raise UsageError(f"paceline.shard() takes a DataLoader; create one for the {type(loader).__qualname__}")
    if not isinstance(loader, Iterable):
        raise UsageError(f"paceline.shard() takes a DataLoader or an iterable of batches, not {_name(loader)}")


def _check_division(sampler: Any, rank: int, world_size: int) -> None:
    if (sampler.rank, sampler.num_replicas) != (rank, world_size):
        raise UsageError(
            f"the loader's {type(sampler).__qualname__} is for rank {sampler.rank} of {sampler.num_replicas}, but "
            f"this is worker {rank} of {world_size}; pass it paceline.data_parallel_rank() and "
            "paceline.data_parallel_size(), or remove it and let paceline.shard() shard the samples"
        )


def _drawn_by(loader: DataLoader[Any]) -> Any:
    """Return the sampler that yields one item per batch."""
    return loader.sampler if loader.batch_sampler is None else loader.batch_sampler


def _about(loader: DataLoader[Any]) -> str:
    """Describe a loader's dataset and sampler in a text that must be equal on all workers.

    The batch size is left out, because it may differ. Checkpoints store this text.
    """
    sampler = loader.sampler if type(loader.batch_sampler) is BatchSampler else _drawn_by(loader)
    count = "" if isinstance(loader.dataset, IterableDataset) else f" by {_name(sampler)}{_size(sampler)}"
    part = f" ({fingerprint(loader.dataset.indices)[:8]})" if isinstance(loader.dataset, Subset) else ""
    return f"{_name(loader.dataset)}{_size(loader.dataset)}{part}{count}"


def _name(value: object) -> str:
    return type(value).__qualname__


def _size(value: Any) -> str:
    length = length_of(value)
    return "" if length is None else f" of {length}"
