"""The progress of a framework that owns the training loop, as snapshots store it."""

from collections.abc import Callable, Mapping
from typing import Any

NAME = "paceline.framework"  # Its name among a snapshot's objects.


class FrameworkProgress:
    """One framework's position in its loop. `capture` returns the framework's own state between two steps."""

    def __init__(self, framework: str, capture: Callable[[], Mapping[str, Any]]) -> None:
        self.framework = framework
        self.steps = 0  # The steps that the framework has started, in this process and before it.
        self._capture = capture

    def state_dict(self) -> dict[str, Any]:
        """Return the progress."""
        return {"framework": self.framework, "steps": self.steps, "state": self._capture()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue the count of steps. The framework has read its own state earlier, to position its loop."""
        self.steps = state["steps"]
