"""Typed models of /code and code.json, which hold a run's sampled lines and stacks. Both are untrusted."""

from typing import Annotated

from pydantic import Field, PlainValidator

from paceline.diagnosis.reports.status_answer import Answer, Clean, Count, read_part
from paceline_core.bounds import GREATEST
from paceline_core.diagnosis.findings import SourceLocation
from paceline_core.diagnosis.samples import MAX_DEPTH, MAX_ENTRIES

FILE = "code.json"
PATH = "/code"
Seconds = Annotated[float, Field(ge=0, le=GREATEST)]  # Per step.


class SampledLine(Answer):
    """A line of code, with the library function and the part of a step in which it spends the most time."""

    location: Annotated[SourceLocation, PlainValidator(lambda data: read_part(SourceLocation, data))]
    call: Clean = ""
    part: Clean = ""
    seconds: Seconds


class SampledStack(Answer):
    """A stack, outermost frame first."""

    frames: tuple[Clean, ...] = Field(max_length=MAX_DEPTH)
    seconds: Seconds


class CodeView(Answer):
    """The time per step spent in each line and stack of the script, for one worker or a group of workers.

    If `worker` is None, the view is of the workers that are not slow.
    """

    worker: Count | None = None
    step_seconds: Seconds
    lines: tuple[SampledLine, ...] = Field(max_length=MAX_ENTRIES)  # The most costly first.
    stacks: tuple[SampledStack, ...] = Field(max_length=MAX_ENTRIES)


class CodeProfile(Answer):
    """A run's sampled code, with one `CodeView` of all workers, or one of the slowest worker and one of the others.

    A run without samples has no views.
    """

    views: tuple[CodeView, ...] = Field(default=(), max_length=2)
