"""A worker's sampled stacks as it reports them. File and function names are untrusted text."""

from functools import lru_cache
from typing import Annotated

import msgspec

from paceline.terminal.text import printable
from paceline.transport.messages import Count, Message
from paceline_core.diagnosis.findings import Location
from paceline_core.diagnosis.samples import MAX_DEPTH, MAX_ENTRIES, Activity, Line, Part, Samples

NAME_LENGTH = 120  # Characters.
Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e9)]
Frames = Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_DEPTH)]
Place = tuple[str, Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)], str]
BOUNDED = msgspec.Meta(max_length=MAX_ENTRIES)


class ReportedSamples(Message, frozen=True):
    """A `Samples` on the wire."""

    steps: Count
    seconds: Seconds
    lines: Annotated[list[tuple[Part, Activity, Place | None, str, Seconds]], BOUNDED]
    stacks: Annotated[list[tuple[Frames, Seconds]], BOUNDED]

    @classmethod
    def of(cls, samples: Samples) -> "ReportedSamples":
        """Return the message for these samples."""
        lines = [
            (part, activity, (_name(at.file), at.line, _name(at.function)) if at else None, _name(call), seconds)
            for (part, activity, at, call), seconds in samples.lines.items()
        ]
        stacks = [(tuple(map(_name, stack)), seconds) for stack, seconds in samples.stacks.items()]
        return cls(samples.steps, samples.seconds, lines, stacks)

    def samples(self) -> Samples:
        """Return the samples, with short, printable names."""
        lines = {
            Line(part, activity, at and Location(_name(at[0]), at[1], _name(at[2])), _name(call)): seconds
            for part, activity, at, call, seconds in self.lines
        }
        stacks = {tuple(map(_name, stack)): seconds for stack, seconds in self.stacks}
        return Samples(self.steps, self.seconds, lines, stacks)


def _name(text: str) -> str:
    return _shared(text[-NAME_LENGTH:])


@lru_cache(maxsize=10_000)
def _shared(text: str) -> str:
    """Return one copy of a name for all workers."""
    return printable(text)
