"""Recover the modules passed to paceline.state(), which are mostly weight averages and equal on all workers.

A replacement replays steps without their updates, and would average other weights, so it receives the others' modules.
A module that differs between the workers is treated as each worker's own, and left alone.
"""

import hashlib
from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch

from paceline._torch.tensor_watcher import TensorWatcher
from paceline.model import state_values


class RegisteredModules:
    """One worker's registered modules, which `find` returns by name."""

    def __init__(self, find: Callable[[], Mapping[str, torch.nn.Module]]) -> None:
        self._find = find
        self._noted: dict[str, TensorWatcher] = {}
        self._received: Mapping[str, Any] = {}

    def batch_requested(self) -> None:
        """Take the modules' state at a batch request as the baseline."""
        for name, module in self._find().items():
            watcher = self._noted.get(name)
            if watcher is None:
                self._noted[name] = TensorWatcher.quick([*module.parameters(), *module.buffers()])
            else:
                watcher.reset()

    def changed(self) -> bool:
        """Return True if a module has changed since the last batch request."""
        return any(watcher.has_changed() for watcher in self._noted.values())

    def digests(self) -> dict[str, str]:
        """Return the SHA-256 of each module's state."""
        states = {name: state_values.encode(module.state_dict()) for name, module in self._find().items()}
        return {name: hashlib.sha256(data).hexdigest() for name, data in states.items()}

    def content(self, names: Collection[str]) -> dict[str, Any]:
        """Return the states of the named modules."""
        return {name: module.state_dict() for name, module in self._find().items() if name in names}

    def receive_state(self, states: Mapping[str, Any]) -> None:
        """Keep the states that another worker sent."""
        self._received = states

    def take(self) -> None:
        """Load those states into the modules that this script has."""
        received = self._received
        self._received = {}
        for name, module in self._find().items():
            if name in received:
                module.load_state_dict(received[name])
