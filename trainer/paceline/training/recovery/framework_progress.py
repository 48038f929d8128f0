"""The progress of a framework that owns the training loop, as snapshots store it."""

from collections.abc import Callable, Mapping
from typing import Any, Protocol

NAME = "paceline.framework"  # Its name among a snapshot's objects.


class Structure(Protocol):
    """The changes that a framework's callbacks have made to the model's tensors and its optimizers' groups."""

    def state_dict(self) -> dict[str, Any]:
        """Return the changes."""

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Apply the saved changes that the model does not have yet."""

    def is_complete(self) -> bool:
        """Return True if `load_state_dict` would rebuild the current tensors and groups."""


class FrameworkProgress:
    """One framework's position in its loop. `capture` returns the framework's own state between two steps."""

    def __init__(
        self, framework: str, capture: Callable[[], Mapping[str, Any]], structure: Structure | None = None
    ) -> None:
        self.framework = framework
        self.steps = 0  # The steps that the framework has started, in this process and before it.
        self._capture = capture
        self._structure = structure

    def step_started(self) -> None:
        """Count a step."""
        self.steps += 1

    def state_dict(self) -> dict[str, Any]:
        """Return the progress."""
        structure = self._structure.state_dict() if self._structure is not None else None
        return {"framework": self.framework, "steps": self.steps, "state": self._capture(), "structure": structure}

    def restores_structure(self) -> bool:
        """Return True if a resumed run would get the model's current tensors and groups from `restore_structure`."""
        return self._structure is not None and self._structure.is_complete()

    def restore_structure(self, objects: Mapping[str, Any]) -> None:
        """Give the model the structure that it had in a snapshot with these objects. This can be repeated."""
        saved = objects.get(NAME, {}).get("structure")
        if self._structure is not None and saved is not None:
            self._structure.load_state_dict(saved)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue the count of steps. The framework has read its own state earlier, to position its loop."""
        self.steps = state["steps"]
