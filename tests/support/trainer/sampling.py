"""Helpers for trainer/training/data/test_sampling.py and the tests that build on it."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import pytest
import torch
from torch.utils.data import (
    DataLoader,
    TensorDataset,
)

from paceline.diagnosis.probe.step_rows import LastStep
from paceline.training.data.datasets import DataSet, DataSets
from paceline.training.data.loader_kinds import batch_source
from paceline.training.data.policy import DataPolicy
from paceline.training.data.sharded_loader import ShardedLoader

SAVES = DataPolicy(saves_checkpoints=True)


class Told:
    """An in-memory store that the workers of one process share."""

    def __init__(self, rank: int, world_size: int, store: dict[str, Any]) -> None:
        self.rank, self.world_size, self._said = rank, world_size, store

    def first(self, name: str, value: str, waits_for: str) -> str:
        assert self.rank == 0 or name in self._said, "worker-0 would be waited for"
        return self._said.setdefault(name, value)

    def differs_from(self, name: str, text: str) -> int | None:
        first, first_text = self._said.setdefault(f"agree/{name}", (self.rank, text))
        return None if first_text == text else first


class Nothing:
    """A no-op training, which is also its own clock and injected delay."""

    recomputes = needs_dry_runs = False

    def __init__(self) -> None:
        self.clock = self.injected_delay = self
        self.samples, self.accepted = 0, 0
        self._last: LastStep | None = None
        self.sets: Any = None

    def enter(self, phase: str) -> None: ...

    def pause(self, part: object) -> None: ...

    def is_over(self) -> bool:
        return False

    def counts_steps(self) -> bool:
        return False

    def count_samples(self, count: int) -> None:
        self.samples += count

    def first_epoch(self, data_set: DataSet, count: int) -> int:
        return self.sets.first_epoch(data_set, count)

    def dry_run(self) -> AbstractContextManager[None]:
        return nullcontext()

    @property
    def last(self) -> LastStep | None:
        return self._last

    @last.setter
    def last(self, step: LastStep) -> None:
        self._last, self.accepted = step, self.accepted + step.accepted

    def last_step(self) -> LastStep | None:
        return self.last

    def accepted_steps(self) -> int:
        return self.accepted

    def batch_requested(self, data_set: object, iteration: object) -> None: ...

    def iteration_ended(self, data_set: object, iteration: object) -> None: ...


class Worker:
    """One worker's view of its script."""

    def __init__(self, rank: int, world_size: int, store: dict[str, Any], on_position_reached=lambda: None) -> None:
        self.rank, self.world_size = rank, world_size
        self.sets, self.training = DataSets(Told(rank, world_size, store), on_position_reached, SAVES), Nothing()
        self.training.sets = self.sets

    def shard(self, loader: Any, presharded: bool | None = None, lengths: Any = None) -> ShardedLoader:
        source = batch_source(loader, self.sets, self.rank, self.world_size, presharded, lengths)
        return ShardedLoader(loader, source, self.training)

    def step(self) -> None:
        self.sets._stepped()

    def epoch(
        self, batches: ShardedLoader, most: int = 1 << 30, during: Callable[[int], None] = lambda _: None
    ) -> list[Any]:
        """Train for an epoch, or for some steps of it."""
        given = []
        for number, batch in enumerate(batches):
            during(number)
            given.append(batch)
            self.step()
            if number + 1 == most:
                break
        return given


@pytest.fixture(autouse=True)
def no_counting_for_others() -> Iterator[None]:
    yield
    from torch.optim import optimizer

    optimizer._global_optimizer_post_hooks.clear()


def workers(count: int) -> list[Worker]:
    store: dict[str, Any] = {}
    return [Worker(rank, count, store) for rank in range(count)]


def numbers(count: int) -> TensorDataset:
    return TensorDataset(torch.arange(count))


def flat(batches: list[Any]) -> list[int]:
    return [int(i) for (batch,) in batches for i in batch]


def loader(count: int = 40, size: int = 4, **more: Any) -> DataLoader[Any]:
    return DataLoader(numbers(count), size, **({"shuffle": True} | more))
