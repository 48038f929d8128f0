"""Modules that a script gave to paceline.state(): averages of weights, mostly, which follow them on every worker alike.

A newcomer, which repeats steps without their updates, would average other weights: it takes the others' averages. Where
the workers' modules differ, each is taken for a worker's own, and stays as that makes it.
"""

import hashlib
from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch

from paceline._torch.tensor_watcher import TensorWatcher
from paceline.checkpoint import state_values


class RegisteredModules:
    """Those of one worker, by their names; `find` gives them."""

    def __init__(self, find: Callable[[], Mapping[str, torch.nn.Module]]) -> None:
        self._find = find
        self._noted: dict[str, TensorWatcher] = {}
        self._given: Mapping[str, Any] = {}

    def asks(self) -> None:
        """The script asks for a batch."""
        for name, module in self._find().items():
            held = self._noted.get(name)
            if held is None:
                self._noted[name] = TensorWatcher.quick([*module.parameters(), *module.buffers()])
            else:
                held.reset()

    def changed(self) -> bool:
        """Whether one has changed since."""
        return any(watcher.has_changed() for watcher in self._noted.values())

    def digests(self) -> dict[str, str]:
        """A SHA-256 of the state of each."""
        states = {name: state_values.encode(module.state_dict()) for name, module in self._find().items()}
        return {name: hashlib.sha256(data).hexdigest() for name, data in states.items()}

    def content(self, names: Collection[str]) -> dict[str, Any]:
        """The states of these."""
        return {name: module.state_dict() for name, module in self._find().items() if name in names}

    def give(self, states: Mapping[str, Any]) -> None:
        """Hold the others' states."""
        self._given = states

    def take(self) -> None:
        """Take over what was given, if the script has such a module."""
        given, self._given = self._given, {}
        for name, module in self._find().items():
            if name in given:
                module.load_state_dict(given[name])
