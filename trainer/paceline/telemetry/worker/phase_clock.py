"""Divide a step's wall time into phases. Every moment belongs to exactly one, so they add up to the whole."""

import time
from collections.abc import Sequence
from typing import NamedTuple


class Step(NamedTuple):
    """A finished step: each phase with its start (time.perf_counter), in order, and the step's end."""

    marks: Sequence[tuple[str, float]]
    end: float

    @property
    def wall(self) -> float:
        """Return the seconds since the previous step ended."""
        return self.end - self.marks[0][1]

    def phases(self) -> dict[str, float]:
        """Return the seconds in each phase."""
        out: dict[str, float] = {}
        for (phase, begin), (_, end) in zip(self.marks, [*self.marks[1:], ("", self.end)], strict=True):
            out[phase] = out.get(phase, 0.0) + end - begin
        return out


class PhaseClock:
    """A clock that charges time to the current phase. `other` is the script's own work."""

    def __init__(self) -> None:
        self.phase = "other"
        self._since = time.perf_counter()
        self._marks = [(self.phase, self._since)]
        self.last_gradient: float | None = None  # When the newest gradient of this step was ready.
        self.last_forward: float | None = None  # When a model was last called with gradients enabled.
        # Seconds of the current phase that were spent in collectives. They become one `wait` at its end.
        self.waited = 0.0

    @property
    def since(self) -> float:
        """Return when the current phase started."""
        return self._since

    def enter(self, phase: str, at: float | None = None) -> None:
        """Start a phase, now or at an earlier time.perf_counter value within the current phase."""
        now = time.perf_counter()
        if self.waited:
            self._marks.append(("wait", max(self._since, now - self.waited)))
            self.waited = 0.0
            at = None
        self._since = now if at is None else min(now, max(at, self._since))
        self.phase = phase
        self._marks.append((phase, self._since))

    def end_step(self) -> Step:
        """End the step, and start the next."""
        self.enter("other")
        step = Step(self._marks[:-1], self._since)
        self._marks = [("other", self._since)]
        return step
