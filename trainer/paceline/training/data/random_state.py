"""Give all workers the same random state while they draw the order of the data."""

import random
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.utils.data import Sampler

from paceline.training.data.sampling import mix

NESTED = 8  # The depth to which samplers within samplers are searched.


@dataclass(frozen=True)
class RandomGenerator:
    """Functions that get and set one generator's state, and compute the state for a seed."""

    get: Callable[[], Any]
    set: Callable[[Any], Any]
    seeded: Callable[[int], Any]


class CommonRandom:
    """Random states that depend only on `seed`, for the global generators and those in the attributes of `owners`."""

    def __init__(self, seed: int, owners: Iterable[object]) -> None:
        self._generators = [*_global_generators(), *_generators_in(owners)]
        self._states = [g.seeded(mix(seed, number)) for number, g in enumerate(self._generators)]

    @contextmanager
    def drawing(self) -> Iterator[None]:
        """Swap in the common states. Afterwards the script's own are back, as if nothing had been drawn."""
        own = [g.get() for g in self._generators]
        self._put(self._states)
        try:
            yield
        finally:
            self._states = [g.get() for g in self._generators]
            self._put(own)

    def kept(self) -> Callable[[], None]:
        """Return a function that resets the generators to the states that they have now."""
        return partial(self._put, [g.get() for g in self._generators])

    def state(self) -> list[Any]:
        """Return the common states, outside `drawing`."""
        return list(self._states)

    def load_state(self, states: list[Any]) -> None:
        """Continue from the result of `state`, unless it is for other generators."""
        if len(states) == len(self._states):
            self._states = list(states)

    def _put(self, states: list[Any]) -> None:
        for generator, state in zip(self._generators, states, strict=True):
            generator.set(state)


def kept() -> Callable[[], None]:
    """Return a function that resets the global generators to the states that they have now."""
    saved = [(generator, generator.get()) for generator in _global_generators()]

    def put_back() -> None:
        for generator, state in saved:
            generator.set(state)

    return put_back


def owners_of(sampler: Any, depth: int = NESTED) -> list[object]:
    """Return a sampler and the samplers in its attributes, each of which may own a generator."""
    inner = [v for v in _attributes(sampler) if isinstance(v, Sampler)] if depth else []
    return [sampler, *(owner for each in inner for owner in owners_of(each, depth - 1))]


def _global_generators() -> list[RandomGenerator]:
    found = [
        RandomGenerator(
            torch.get_rng_state, torch.set_rng_state, lambda seed: torch.Generator().manual_seed(seed).get_state()
        ),
        RandomGenerator(random.getstate, random.setstate, lambda seed: random.Random(seed).getstate()),
    ]
    numpy: Any = sys.modules.get("numpy")
    if numpy is not None:
        module = numpy.random
        found.append(
            RandomGenerator(
                module.get_state, module.set_state, lambda seed: module.RandomState(seed % (1 << 32)).get_state()
            )
        )
    return found


def _generators_in(owners: Iterable[object]) -> list[RandomGenerator]:
    generators = {id(v): v for owner in owners for v in _attributes(owner)}
    return [g for g in map(generator_of, generators.values()) if g is not None]


def _attributes(owner: object) -> list[Any]:
    values = list(getattr(owner, "__dict__", {}).values())
    return values + [each for v in values if isinstance(v, list | tuple) and len(v) <= NESTED for each in v]


def generator_of(value: Any) -> RandomGenerator | None:
    """Return the functions of a generator of torch, NumPy or Python, or None for any other value."""
    if isinstance(value, torch.Generator):
        return RandomGenerator(
            value.get_state, value.set_state, lambda seed: torch.Generator(value.device).manual_seed(seed).get_state()
        )
    if type(value) is random.Random:
        return RandomGenerator(value.getstate, value.setstate, lambda seed: random.Random(seed).getstate())
    numpy: Any = sys.modules.get("numpy")
    if numpy is not None and isinstance(value, numpy.random.RandomState):
        return RandomGenerator(
            value.get_state, value.set_state, lambda seed: numpy.random.RandomState(seed % (1 << 32)).get_state()
        )
    if numpy is not None and isinstance(value, numpy.random.Generator):
        bits = value.bit_generator
        return RandomGenerator(
            lambda: bits.state, lambda state: setattr(bits, "state", state), lambda seed: type(bits)(seed).state
        )
    return None
