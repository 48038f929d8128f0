"""A worker's sampled stacks as it reports them. File and function names are untrusted text."""

from __future__ import annotations

from dataclasses import field
from functools import lru_cache
from itertools import chain, repeat
from typing import Annotated

from paceline.base.terminal.text import printable
from paceline_core import lazy_bounds as bounds
from paceline_core.backports import dataclass, zip
from paceline_core.diagnosis.findings import SourceLocation
from paceline_core.diagnosis.measurements import Phase
from paceline_core.diagnosis.samples import MAX_DEPTH, MAX_ENTRIES, Activity, CodeLine, Frames, Samples, Stack, StepPart

NAME_LENGTH = 120  # Characters.
StackState = tuple[Phase, Activity, bool, bool]


@dataclass(frozen=True, slots=True)
class ReportedSamples:
    """The serializable form of `Samples`, as a worker sends it."""

    steps: bounds.LongCount
    seconds: bounds.Seconds
    lines: Annotated[
        list[tuple[StepPart, Activity, tuple[str, bounds.LineNumber, str] | None, str, bounds.Seconds]],
        bounds.Meta(max_length=MAX_ENTRIES),
    ]
    stacks: Annotated[
        list[tuple[Annotated[Frames, bounds.Meta(max_length=MAX_DEPTH)], bounds.Seconds]],
        bounds.Meta(max_length=MAX_ENTRIES),
    ]
    # The rest of each `Stack`.
    states: Annotated[list[StackState], bounds.Meta(max_length=MAX_ENTRIES)] = field(default_factory=list)
    phases: dict[Phase, bounds.Seconds] = field(default_factory=dict)
    is_on_device: bool = False

    @classmethod
    def of(cls, samples: Samples) -> ReportedSamples:
        """Return the message for these samples."""
        lines = [
            (part, activity, (_name(at.file), at.line, _name(at.function)) if at else None, _name(call), seconds)
            for (part, activity, at, call), seconds in samples.lines.items()
        ]
        stacks = [(tuple(map(_name, stack.frames)), seconds) for stack, seconds in samples.stacks.items()]
        states = [stack[1:5] for stack in samples.stacks]
        return cls(samples.steps, samples.seconds, lines, stacks, states, dict(samples.phases), samples.is_on_device)

    def samples(self) -> Samples:
        """Return the samples, with short, printable names."""
        lines = {
            CodeLine(part, activity, at and SourceLocation(_name(at[0]), at[1], _name(at[2])), _name(call)): seconds
            for part, activity, at, call, seconds in self.lines
        }
        states = chain(self.states, repeat(Stack(())[1:5]))  # Earlier releases report none.
        stacks = {
            Stack(tuple(map(_name, frames)), *state): seconds
            for (frames, seconds), state in zip(self.stacks, states, strict=False)
        }
        return Samples(self.steps, self.seconds, lines, stacks, self.phases, self.is_on_device)


def _name(text: str) -> str:
    return _shared(text[-NAME_LENGTH:])


@lru_cache(maxsize=10_000)
def _shared(text: str) -> str:
    """Return a printable version of a name. The result is cached, so that all workers share one copy."""
    return printable(text)
