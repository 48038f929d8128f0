"""The timeline that one control server has measured: when the training made steps, its curves, and its stalls.

Its size does not grow with the steps or the workers. It is stored data, like the events. Times are Unix times.
"""

from typing import Annotated

from msgspec import Meta, Struct

from paceline_core.bounds import Count
from paceline_core.diagnosis.reported import ReportedCurves
from paceline_core.story.events import Time

MAX_SPANS = 100
MAX_POINTS = 200  # For each curve.
MAX_WORKERS = 8  # With more workers, the latency has one curve for all of them.
MAX_STALLS = 3  # The latest ones are kept.
ALL_WORKERS = "all workers"

Value = Annotated[float, Meta(ge=-2e100, le=2e100)]
# Each point has the seconds since `Timeline.began`, and the mean, the least and the greatest value around that time.
Points = Annotated[tuple[tuple[Time, Value, Value, Value], ...], Meta(max_length=MAX_POINTS)]


class Span(Struct, frozen=True, array_like=True):
    """A period of steps without a pause, from the end of its first step to the end of its last."""

    start: Time
    end: Time
    first_step: Count
    last_step: Count


class StallStacks(Struct, frozen=True):
    """The workers' stacks during one stall, as text."""

    time: Time
    text: str


class Timeline(Struct, frozen=True):
    """The measurements of one control server. An attempt has several if its coordinator was replaced."""

    attempt: Count
    began: Time  # When the control server started. It identifies the timeline.
    updated: Time
    # False if the step at which the script has resumed is unknown. Its steps are then numbered from 1.
    continues_numbering: bool = False
    spans: Annotated[tuple[Span, ...], Meta(max_length=MAX_SPANS)] = ()
    loss: Points = ()
    latency: Annotated[dict[str, Points], Meta(max_length=MAX_WORKERS)] = {}  # By the worker's name, or ALL_WORKERS.
    stalls: Annotated[tuple[StallStacks, ...], Meta(max_length=MAX_STALLS)] = ()
    reported: ReportedCurves = {}
