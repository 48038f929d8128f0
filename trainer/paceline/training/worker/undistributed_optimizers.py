"""Detect an optimizer that trains part of a distributed model on each worker's own gradients."""

import zlib
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from paceline.base._torch.tensors import uncompiled
from paceline.base.parameters import checksums, trained_parameters
from paceline.training.data.datasets import CommonStore
from paceline.training.data.sampling import fingerprint
from paceline.training.model.description import is_sharded
from paceline_core.errors import WeightsDiffer

NAMED = 3  # Parameters that the error message names.
DRIFTED = (
    "worker-{rank} and worker-{other} trained {names} with different gradients after step {step}, because their "
    "{optimizer} was not passed to paceline.distribute(), so the weights drift apart; call "
    "paceline.distribute(model, optimizer) for each optimizer, or give one optimizer all parameters. Keep a module "
    "that is meant to differ between workers outside the distributed model"
)


@dataclass(frozen=True)
class _GradientChecksums:
    """The checksums of the gradients in one step of an optimizer that is not distributed."""

    key: str  # The same on every worker that makes this step.
    step: int
    optimizer: str
    parameters: list[torch.Tensor]
    sums: torch.Tensor


class UndistributedOptimizers:
    """A checker for optimizers that update a distributed model's parameters without being distributed themselves.

    Such an optimizer must have the same gradients on all workers. Its steps 1, 2, 4, 8 and so on are compared at the
    next distributed step, so that the script can still distribute it before then. `live_step` returns the number of
    distributed steps so far, or None while a resumed script repeats earlier work.
    """

    def __init__(self, store: CommonStore, live_step: Callable[[], int | None]) -> None:
        self._store = store
        self._live_step = live_step
        self._distributed: list[torch.optim.Optimizer] = []
        self._names: dict[torch.Tensor, str] = {}  # The watched parameters.
        # The steps of each optimizer, by the name of its first watched parameter: in all, and since a distributed one.
        self._steps = Counter[str]()
        self._recent_steps = Counter[str]()
        self._samples: list[_GradientChecksums] = []
        self._hook = register_optimizer_step_post_hook(self._stepped)

    def add(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        """Record a call of paceline.distribute()."""
        self._distributed.append(optimizer)
        if not is_sharded(model):  # torch averages a sharded model's gradients for any optimizer.
            self._names |= {parameter: name for name, parameter in uncompiled(model).named_parameters()}
        self._forget_distributed()

    def compare(self) -> None:
        """Compare the sampled steps with the other workers', without waiting for them. Raises WeightsDiffer."""
        samples = self._samples
        self._samples = []
        self._forget_distributed()
        for sample in samples:
            names = [self._names[parameter] for parameter in sample.parameters if parameter in self._names]
            if not names:
                continue
            other = self._store.differs_from(sample.key, fingerprint(sample.sums.tolist()))
            if other is not None and other != self._store.rank:  # A replacement may be compared with its predecessor.
                more = f" and {len(names) - NAMED} more" if len(names) > NAMED else ""
                raise WeightsDiffer(
                    DRIFTED.format(
                        rank=self._store.rank,
                        other=other,
                        names=", ".join(names[:NAMED]) + more,
                        step=sample.step,
                        optimizer=sample.optimizer,
                    )
                )

    def close(self) -> None:
        """Stop watching."""
        self._hook.remove()

    def _forget_distributed(self) -> None:
        """Stop watching the parameters of distributed optimizers, which may have gained a parameter group."""
        for optimizer in self._distributed:
            for parameter in trained_parameters(optimizer):
                self._names.pop(parameter, None)

    def _stepped(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if not self._names or self._store.world_size == 1:
            return
        if optimizer not in self._distributed:
            self._sample(optimizer)
        elif self._recent_steps:
            self._recent_steps.clear()
            if self._samples:
                self.compare()

    def _sample(self, optimizer: torch.optim.Optimizer) -> None:
        watched = [parameter for parameter in trained_parameters(optimizer) if parameter in self._names]
        if not watched or (step := self._live_step()) is None:
            return
        name = self._names[watched[0]]
        self._steps[name] += 1
        self._recent_steps[name] += 1
        if self._steps[name].bit_count() > 1:
            return
        gradients = {parameter: parameter.grad for parameter in watched if parameter.grad is not None}
        if gradients:
            sums = checksums([g.coalesce().values() if g.is_sparse else g for g in gradients.values()])
            key = f"gradients/{step}/{self._recent_steps[name]}/{zlib.crc32(name.encode())}"
            self._samples.append(_GradientChecksums(key, step, type(optimizer).__name__, [*gradients], sums))
