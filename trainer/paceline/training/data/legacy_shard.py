"""Shard a loader exactly as release f05779f did, so that its runs replay to the same weights."""

from collections.abc import Iterator
from itertools import islice
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, SequentialSampler

from paceline.training.data.datasets import DataSets
from paceline.training.data.loader_kinds import BatchSource, Divided

LOADER_OPTIONS = (
    "batch_size",
    "collate_fn",
    "drop_last",
    "generator",
    "multiprocessing_context",
    "num_workers",
    "persistent_workers",
    "pin_memory",
    "prefetch_factor",
    "timeout",
    "worker_init_fn",
)


def legacy_batch_source(loader: Any, sets: DataSets, rank: int, world_size: int) -> BatchSource:
    """Return this worker's part of the loader in the legacy order."""
    shard = (_ByIndex if _has_default_samplers(loader) else _ByBatch)(loader, rank, world_size)
    return Divided(shard, sets.get(shard, type(loader).__qualname__, None))


class _ByIndex:
    """One worker's samples, drawn by a DistributedSampler with seed 0. Every iteration is a new epoch."""

    def __init__(self, loader: DataLoader[Any], rank: int, world_size: int) -> None:
        shuffle = isinstance(loader.sampler, RandomSampler)
        self._sampler = DistributedSampler[Any](loader.dataset, world_size, rank, shuffle, drop_last=loader.drop_last)
        options = {name: getattr(loader, name) for name in LOADER_OPTIONS}
        self._loader = DataLoader(loader.dataset, sampler=self._sampler, **options)
        self._epoch = 0

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        self._sampler.set_epoch(self._epoch)
        self._epoch += 1
        return iter(self._loader)


class _ByBatch:
    """Every `world_size`-th batch of a loader, without an uneven rest."""

    def __init__(self, loader: Any, rank: int, world_size: int) -> None:
        self._loader = loader
        self._rank = rank
        self._world_size = world_size

    def __len__(self) -> int:
        return len(self._loader) // self._world_size

    def __iter__(self) -> Iterator[Any]:
        batches = iter(self._loader)
        while len(group := list(islice(batches, self._world_size))) == self._world_size:
            yield group[self._rank]


def _has_default_samplers(loader: Any) -> bool:
    return (
        type(loader) is DataLoader
        and type(loader.batch_sampler) is BatchSampler
        and type(loader.sampler) in (RandomSampler, SequentialSampler)
        and not getattr(loader.sampler, "replacement", False)
        and hasattr(loader.dataset, "__len__")
    )
