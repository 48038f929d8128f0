"""List the parameters of a script's models and optimizers. No tensor's value is read."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from paceline.base._torch import sharding
from paceline.base.parameters import trained_parameters
from paceline.base.terminal.text import printable
from paceline.diagnosis._torch.backward_graph import describe
from paceline_core.diagnosis.evidence import Parameter
from paceline_core.text_length import TEXT_LENGTH

MAX_MODELS = 64  # A script may create a module for each step.


class NamedParameter(NamedTuple):
    """A parameter, with its name and the number of its optimizer, which is 0 if none that has stepped holds it."""

    tensor: torch.Tensor
    name: str
    optimizer: int
    is_in_model: bool

    def row(self) -> Parameter:
        """Return the parameter's row, without any sizes."""
        tensor = self.tensor
        is_lazy = isinstance(tensor, torch.nn.UninitializedParameter)
        return Parameter(
            self.name,
            0 if is_lazy else sharding.local(tensor).numel(),
            "" if is_lazy else describe(tensor.shape, tensor.dtype),
            optimizer=self.optimizer,
            is_trainable=tensor.requires_grad,
            is_in_model=self.is_in_model,
            is_sharded=sharding.is_dtensor(tensor),
            is_released=not is_lazy and sharding.is_freed(tensor),
        )


class ModelParameters:
    """The models and optimizers of one process, which it holds only weakly."""

    def __init__(self) -> None:
        self.optimizers = WeakKeyDictionary[Optimizer, int]()  # Numbered from 1, in the order of their first steps.
        self.models_seen = 0
        self._optimizers_seen = 0
        self._seen = WeakSet[torch.nn.Module]()
        self._prefixes = WeakKeyDictionary[torch.nn.Module, str]()
        self._classes = Counter[str]()

    def add_model(self, module: torch.nn.Module) -> None:
        """Register a model, unless its parameters are known. Those of later models are named after their class."""
        if module in self._seen or self.models_seen >= MAX_MODELS:
            return
        self._seen.add(module)
        self.models_seen += 1
        module = module.module if isinstance(module, DistributedDataParallel) else module
        known = {id(parameter) for _, parameter in self._named()}
        if all(id(parameter) in known for parameter in torch.nn.Module.parameters(module)):
            return
        name = type(module).__name__
        self._classes[name] += 1
        number = f"#{self._classes[name]}" if self._classes[name] > 1 else ""
        self._prefixes[module] = f"{name}{number}." if self._prefixes else ""

    def add_optimizer(self, optimizer: Optimizer) -> bool:
        """Register an optimizer that steps, and return True if it is new."""
        if optimizer in self.optimizers:
            return False
        self._optimizers_seen += 1
        self.optimizers[optimizer] = self._optimizers_seen
        return True

    def entries(self) -> dict[int, NamedParameter]:
        """Return the parameters by their ids: first those of the models, and then those that only an optimizer has."""
        held = {
            id(tensor): NamedParameter(tensor, f"tensor {index} of optimizer {number}", number, False)
            for optimizer, number in list(self.optimizers.items())
            for index, tensor in enumerate(trained_parameters(optimizer))
        }
        entries: dict[int, NamedParameter] = {}
        for name, tensor in self._named():
            if id(tensor) not in entries:
                own = held.pop(id(tensor), None)
                entries[id(tensor)] = NamedParameter(tensor, name, own.optimizer if own else 0, True)
        return {**entries, **held}

    def _named(self) -> Iterator[tuple[str, torch.Tensor]]:
        for module, prefix in list(self._prefixes.items()):
            for name, parameter in torch.nn.Module.named_parameters(module):
                yield printable((prefix + sharding.own_name(name))[-TEXT_LENGTH:]), parameter
