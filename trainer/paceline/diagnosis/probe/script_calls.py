"""Count a script's calls of models, optimizers and collectives by line in sampled steps, and note each collective."""

from __future__ import annotations

from collections.abc import Callable

from paceline.base._torch.fail_safe import fail_safe
from paceline.diagnosis._torch import collective_calls, thread_stacks
from paceline.diagnosis._torch.collective_calls import Site
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline_core.diagnosis.evidence import CollectiveCall

MAX_CALLS = 200  # Different ones in a step.
NAME_LENGTH = 80
DDP_BACKWARD = "DDP's backward pass"
Counts = dict[tuple[str, str], int]  # By line and call.
Note = Callable[[Site, int, int], object]  # It also gets the call's number, and the steps before it.


class ScriptCalls:
    """The calls of one process. `steps` returns the number of steps that it has made."""

    def __init__(self, clock: PhaseClock, steps: Callable[[], int]) -> None:
        self._clock = clock
        self._steps = steps
        self._note: Note = lambda *_: None
        self._counts: Counts = {}
        self._sampled: Counts = {}  # Those of the latest sampled step.
        self._last: tuple[Site, int, int] | None = None
        self._taken: tuple[Site, int, int] | None = None
        self._is_settled = False  # The taken one has been reported as the last.

    def observe(self, note: Note | None) -> None:
        """Start observing the collectives. `note` gets each one before it begins, because it may abort the process."""
        self._note = note or self._note
        collective_calls.observers().called = self._collective_called

    def remove(self) -> None:
        """Stop observing the collectives."""
        collective_calls.observers().called = None
        self._last = None

    def count(self, owner: object, suffix: str = "") -> None:
        """Count a call of a model or an optimizer at the user's line that makes it, if this step is sampled."""
        if self._clock.is_sampled:
            self._count_at(thread_stacks.calling_line(), type(owner).__name__[:NAME_LENGTH] + suffix)

    @fail_safe("the last collective")
    def backward_called(self, exchanges: bool) -> None:
        """Count a backward pass. If DDP `exchanges` gradients in it, it is also the last collective."""
        if self._clock.is_sampled:
            self._count_at(thread_stacks.calling_line(), "backward")
        if exchanges:
            self._collective_called((DDP_BACKWARD, "", thread_stacks.calling_line(), None))

    def take_counts(self, was_sampled: bool) -> Counts:
        """Return the counts of the step that has ended. The latest sampled step stands in for an ordinary one."""
        if was_sampled:
            self._sampled = self._counts
            self._counts = {}
        return self._sampled

    @property
    def has_news(self) -> bool:
        """Return True if `take_last` would return a collective."""
        return self._last is not None and not (self._last is self._taken and self._is_settled)

    def take_last(self, has_ended: bool) -> CollectiveCall | None:
        """Return the last collective if it is new, and once more when no other has followed it for a while."""
        last = self._last
        if last is None or not self.has_news:
            return None
        self._is_settled = has_ended or last is self._taken
        self._taken = last
        (operation, shape, line, group_size), number, step = last
        return CollectiveCall(operation, shape, line, number, step, group_size, self._is_settled)

    def _count_at(self, line: str, call: str) -> None:
        counts = self._counts
        if len(counts) < MAX_CALLS or (line, call) in counts:
            counts[line, call] = counts.get((line, call), 0) + 1

    def _collective_called(self, site: Site) -> None:
        operation, _, line, _ = site
        if self._clock.is_sampled and operation != DDP_BACKWARD:
            self._count_at(line, operation)
        self._last = site, self._last[1] + 1 if self._last else 1, self._steps()
        self._note(*self._last)
