"""Shard each kind of loader: by index, by batch, or not at all if the script has sharded it."""

import hashlib
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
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

from paceline._torch.introspection import copy_loader
from paceline.data.datasets import DataSet, DataSets
from paceline.data.drawn_items import DrawnItems
from paceline.data.random_state import owners_of
from paceline.data.remainder import WHOLE, Remainder
from paceline.data.sampling import fingerprint
from paceline_core.errors import UsageError


def nothing() -> None:
    """Do nothing."""


HASHED_BYTES = 1 << 16  # Hashed per tensor in a stream's first batch.
READ_ONCE = (
    "paceline.shard() was given an iterator, which can be read only once, even if only to peek at a batch; pass an "
    "object whose __iter__ starts from the beginning"
)
EMPTY_AGAIN = (
    "a stream yielded no batches when it was read again; make its __iter__ start from the beginning, for example by "
    "opening its file there"
)


class BatchSource(Protocol):
    """A loader's batches for one worker."""

    data_set: DataSet
    is_rereadable: bool  # It can be read more than once.

    @property
    def items(self) -> int | None:
        """Return the number of sharded items per batch, or None if the script shards the data itself."""

    def __len__(self) -> int:
        """Return the number of batches per epoch. Raises TypeError if that is unknown."""

    def passes(self, epoch: int) -> None:
        """Advance the sampler through an epoch that a resume skips."""

    def batches(
        self, epoch: int, before: int = 0, on_start: Callable[[], None] = nothing, rest: Remainder = WHOLE
    ) -> Generator[Any]:
        """Yield this worker's batches of the `rest` of an epoch, skipping the first `before`.

        `on_start` is called just before the first of them is read.
        """


def batch_source(loader: Any, sets: DataSets, rank: int, world_size: int) -> BatchSource:
    """Choose how to shard a loader. Raises UsageError if it cannot be sharded."""
    if not isinstance(loader, DataLoader):
        _check_yields_batches(loader)
        return Stream(
            loader, sets.get(loader, _name(loader), None, None if _is_weakly_referenceable(loader) else loader)
        )
    if isinstance(loader.dataset, IterDataPipe | MapDataPipe):
        raise UsageError(
            "paceline.shard() cannot shard a torch data pipe, because DataLoader shards it too in some modes; make "
            "it a Dataset or an IterableDataset"
        )
    samplers = owners_of(_drawn_by(loader))
    divided = next((s for s in samplers if hasattr(s, "num_replicas") and hasattr(s, "rank")), None)
    apart = (
        None if isinstance(loader.sampler, SequentialSampler) and _is_weakly_referenceable(loader.dataset) else loader
    )
    data_set = sets.get(loader.dataset, _about(loader), loader.generator, apart)
    if divided is not None:
        _check_division(divided, rank, world_size)
        return Divided(loader, data_set)
    if isinstance(loader.dataset, IterableDataset) or type(loader).__iter__ is not DataLoader.__iter__:
        return Stream(loader, data_set)
    return Indexed(loader, data_set)


class Indexed:
    """A DataLoader over a map-style dataset. Only this worker's samples are read."""

    def __init__(self, loader: DataLoader[Any], data_set: DataSet) -> None:
        self.data_set = data_set
        self.is_rereadable = True
        self._drawn = DrawnItems(_drawn_by(loader), data_set)
        self._loader = copy_loader(
            loader, **{"sampler" if loader.batch_sampler is None else "batch_sampler": self._drawn}
        )
        self._open = 0
        self._refuse_epochs_without_a_batch(loader)

    @property
    def items(self) -> int | None:
        """Return the number of sampled items per batch."""
        return self._drawn.size

    def __len__(self) -> int:
        return len(self._drawn)

    def passes(self, epoch: int) -> None:
        """Advance the sampler through a skipped epoch."""
        self._drawn.passes(epoch)

    def batches(
        self, epoch: int, before: int = 0, on_start: Callable[[], None] = nothing, rest: Remainder = WHOLE
    ) -> Generator[Any]:
        """Yield an epoch's batches. A nested iteration cannot share the persistent worker processes."""
        self._drawn.epoch = epoch
        self._drawn.before = before
        self._drawn.rest = rest
        loader = copy_loader(self._loader, persistent_workers=False) if self._open else self._loader
        self._open += 1
        try:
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


class Divided:
    """A loader that the script has sharded itself. Its sampler, seed and `set_epoch` are left alone."""

    def __init__(self, loader: Any, data_set: DataSet) -> None:
        self._loader = loader
        self.data_set = data_set
        self.is_rereadable = True

    @property
    def items(self) -> int | None:
        """Return None, because the script shards the data."""
        return None

    def __len__(self) -> int:
        return len(self._loader)

    def passes(self, epoch: int) -> None:
        """Do nothing, because the script sets the sampler's epoch."""

    def batches(
        self, epoch: int, before: int = 0, on_start: Callable[[], None] = nothing, rest: Remainder = WHOLE
    ) -> Generator[Any]:
        """Yield the loader's batches. Skipped ones are still read."""
        del epoch, rest  # The sampler has its own epoch.
        source = iter(self._loader)
        for _ in islice(source, before):
            pass
        on_start()
        yield from source


class Stream:
    """An iterable of batches. Every worker reads all of them, and takes every `world_size`-th.

    A remainder is dropped, so that all workers make the same number of steps.
    """

    def __init__(self, loader: Any, data_set: DataSet) -> None:
        if getattr(loader, "num_workers", 0) > 1 and not getattr(loader, "in_order", True):
            raise UsageError(
                "paceline.shard() cannot shard a stream from a DataLoader with in_order=False, because each worker "
                "would see a different order; set in_order=True"
            )
        plain = isinstance(loader, DataLoader) and type(loader).__iter__ is DataLoader.__iter__
        # Persistent worker processes would keep the random state of the previous iteration.
        self._loader = copy_loader(loader, persistent_workers=False) if plain else loader
        # A custom object may restart in __iter__ and return itself, but a built-in iterator cannot.
        is_iterator = type(loader).__module__ in ("builtins", "itertools") and iter(loader) is loader
        self._once = is_iterator
        self._used = False
        self._owners = [loader, *(owners_of(loader.dataset) if hasattr(loader, "dataset") else ())]
        self.data_set = data_set
        self.is_rereadable = not self._once

    @property
    def items(self) -> int | None:
        """Return 1, because whole batches are sharded."""
        return 1

    def __len__(self) -> int:
        return len(self._loader) // self.data_set.world_size

    def passes(self, epoch: int) -> None:
        """Do nothing, because a stream is not read in a skipped epoch."""

    def batches(
        self, epoch: int, before: int = 0, on_start: Callable[[], None] = nothing, rest: Remainder = WHOLE
    ) -> Generator[Any]:
        """Yield an epoch's batches. Skipped ones are still read.

        Raises UsageError if there are too few batches, or the stream cannot be read again.
        """
        if self._once and self._used:
            raise UsageError(READ_ONCE)
        again = self._used
        self._used = True
        division = self.data_set.division
        rank = division.index
        world_size = division.workers
        given = 0
        source = enumerate(rest.of(self._read(epoch)))
        if before:
            given = sum(1 for _ in islice(source, before * world_size)) // world_size
        on_start()
        for number, batch in source:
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

    def _read(self, epoch: int) -> Iterator[Any]:
        common = self.data_set.random(epoch, self._owners)
        end = object()
        set_epoch = getattr(self._loader, "set_epoch", None)
        if set_epoch is not None:  # It would otherwise count its own iterations, which a replacement has not made.
            set_epoch(epoch)
        with common.drawing():
            source = iter(self._loader)
            batch = next(source, end)
        self.data_set.check_stream(epoch, _digest(batch))
        while batch is not end:
            yield batch
            with common.drawing():
                batch = next(source, end)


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
            f"this is worker {rank} of {world_size}; pass it paceline.rank() and paceline.world_size(), or remove it "
            "and let paceline.shard() shard the samples"
        )


def _drawn_by(loader: DataLoader[Any]) -> Any:
    """Return the sampler that yields one item per batch."""
    return loader.sampler if loader.batch_sampler is None else loader.batch_sampler


def _about(loader: DataLoader[Any]) -> str:
    """Describe what must be equal on all workers; the batch size may differ. Checkpoints store this text."""
    sampler = loader.sampler if type(loader.batch_sampler) is BatchSampler else _drawn_by(loader)
    count = "" if isinstance(loader.dataset, IterableDataset) else f" by {_name(sampler)}{_size(sampler)}"
    part = f" ({fingerprint(loader.dataset.indices)[:8]})" if isinstance(loader.dataset, Subset) else ""
    return f"{_name(loader.dataset)}{_size(loader.dataset)}{part}{count}"


def _name(value: object) -> str:
    return type(value).__qualname__


def _size(value: Any) -> str:
    try:
        return f" of {len(value)}"
    except (TypeError, NotImplementedError):
        return ""


def _digest(batch: Any) -> str:
    """Hash a batch. Of values that are not tensors, numbers or strings, only the type counts."""
    digest = hashlib.blake2b(digest_size=16)
    for part in _parts(batch):
        digest.update(part)
    return digest.hexdigest()


def _parts(batch: Any) -> Iterator[bytes]:
    if isinstance(batch, torch.Tensor) and batch.layout == torch.strided:
        part = batch.detach().flatten()[: HASHED_BYTES // batch.element_size()].cpu()
        yield f"{batch.dtype}{tuple(batch.shape)}{part.tolist()}".encode()
    elif isinstance(batch, Mapping):
        yield from chain.from_iterable(_parts(v) for v in batch.values())
    elif isinstance(batch, Sequence) and not isinstance(batch, str | bytes):
        yield from chain.from_iterable(_parts(v) for v in batch)
    elif isinstance(batch, int | float | str | bytes):
        yield repr(batch).encode()
    else:
        yield _name(batch).encode()
