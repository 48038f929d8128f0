"""Adapters that give state_dict() and load_state_dict() to the dicts, dataclasses and generators of paceline.state."""

import dataclasses
from collections.abc import Mapping, MutableMapping
from typing import Any

from paceline.training.data.random_state import RandomGenerator, generator_of
from paceline.training.model import state_values
from paceline_core.errors import UsageError


class PlainState:
    """An adapter that saves a script's dict or dataclass.

    Loading replaces its values, which may share memory with the model.
    """

    def __init__(self, values: Any) -> None:
        self._values = values

    def state_dict(self) -> dict[Any, Any]:
        """Return the entries or fields."""
        if isinstance(self._values, Mapping):
            return {name: state_values.detached(value) for name, value in self._values.items()}
        names = (field.name for field in dataclasses.fields(self._values))
        return {
            name: state_values.detached(getattr(self._values, name)) for name in names if hasattr(self._values, name)
        }

    def load_state_dict(self, state: Mapping[Any, Any]) -> None:
        """Set the saved entries or fields. Others keep their values, so a script can gain one before it resumes."""
        for name, value in state.items():
            if isinstance(self._values, MutableMapping):
                self._values[name] = value
            elif name in {field.name for field in dataclasses.fields(self._values)}:
                setattr(self._values, name, value)


class GeneratorState:
    """An adapter that saves the state of a script's random generator."""

    def __init__(self, generator: RandomGenerator) -> None:
        self._generator = generator

    def state_dict(self) -> dict[str, Any]:
        """Return the generator's state."""
        return {"state": self._generator.get()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Set the generator's state."""
        self._generator.set(state["state"])


def adapt(name: str, value: Any) -> PlainState | GeneratorState:
    """Wrap a value that has no state_dict(). Raises UsageError if it cannot be restored in place."""
    if (generator := generator_of(value)) is not None:
        return GeneratorState(generator)
    is_dataclass = dataclasses.is_dataclass(value) and not isinstance(value, type)
    if is_dataclass and value.__dataclass_params__.frozen:
        raise UsageError(f"paceline.state({name}=...): a frozen dataclass cannot be restored; remove frozen=True")
    if not is_dataclass and not isinstance(value, MutableMapping):
        raise UsageError(
            f"paceline.state({name}=...): a {type(value).__qualname__} has no state_dict() and load_state_dict(); keep "
            "the value in a dict or a dataclass, and pass that"
        )
    return PlainState(value)
