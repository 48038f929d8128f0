"""Read and set the states of random number generators: torch's, NumPy's and Python's, global or not."""

from __future__ import annotations

import random
import sys
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch.utils.data import Dataset, Sampler

from paceline.base._torch import device as devices

# The attributes through which a DataLoader reaches objects that may have a generator, besides datasets and samplers.
DATA_PARTS = ("base_dataloader", "dataset", "sampler", "batch_sampler", "collate_fn", "transform", "transforms")
MAX_PARTS = 1000  # A longer list holds rows, and not datasets or transforms.


def is_generator(value: object) -> bool:
    """Return True for an object that `state_of` accepts, other than a module."""
    numpy = sys.modules.get("numpy.random")
    kinds = (torch.Generator, random.Random, *((numpy.Generator, numpy.RandomState) if numpy else ()))
    return isinstance(value, kinds) and not isinstance(value, random.SystemRandom)


def state_of(generator: Any) -> Any:
    """Return a generator's state, as a plain value."""
    if hasattr(type(generator), "bit_generator"):
        return generator.bit_generator.state
    names = ("getstate", "get_state", "get_rng_state")
    return next(getattr(generator, name) for name in names if hasattr(generator, name))()


def set_state(generator: Any, state: Any) -> None:
    """Set a generator to a result of `state_of`."""
    if hasattr(type(generator), "bit_generator"):
        generator.bit_generator.state = state
    else:
        names = ("setstate", "set_state", "set_rng_state")
        next(getattr(generator, name) for name in names if hasattr(generator, name))(state)


def of_data(loaders: Iterable[object]) -> list[Any]:
    """Return the generators from which reading a batch may draw: the host's global ones, and the loaders' own."""
    found: dict[int, Any] = {}
    owners = list(loaders)
    seen = set()
    for owner in owners:
        if id(owner) not in seen:
            seen.add(id(owner))
            attributes = getattr(owner, "__dict__", {})
            # Accelerate's sampler creates its generator as it runs, and seeds it by the epoch.
            if "initial_seed" not in attributes:
                found |= {id(each): each for each in attributes.values() if is_generator(each)}
            for name, value in attributes.items():
                items = value if isinstance(value, (list, tuple)) and len(value) <= MAX_PARTS else [value]
                owners += [each for each in items if name in DATA_PARTS or isinstance(each, (Dataset, Sampler))]
    numpy = sys.modules.get("numpy")
    return [random, torch.default_generator, *([numpy.random] if numpy else []), *found.values()]


def of_devices(device: torch.device, is_alone: bool) -> list[Any]:
    """Return the global generator of a rank's accelerator. A process that trains alone may use all accelerators."""
    if device.type == "cpu":
        return []
    module = devices.module(device)
    return (is_alone and list(getattr(module, "default_generators", ()))) or [module]


def states_of(generators: Sequence[Any]) -> list[Any]:
    """Return the state of each generator."""
    return list(map(state_of, generators))


def set_states(generators: Sequence[Any], states: Sequence[Any]) -> None:
    """Set each generator to its state. Raises ValueError if their numbers differ."""
    if len(generators) != len(states):
        raise ValueError(f"the script has {len(generators)} random number generators, but had {len(states)}")
    for index, generator in enumerate(generators):
        set_state(generator, states[index])
