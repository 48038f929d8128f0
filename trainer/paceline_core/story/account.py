"""Join a training's events with its timelines, to find the time that each incident has cost and the stacks behind it.

An incident costs the time from the last step before it to the first step after it, which includes the time until it was
noticed. If the training resumed from an earlier step, repeating those steps is added at their earlier speed. Incidents
without a step between them share that pause, so the sum counts no second twice.

Events and steps are stamped by different machines. So a full restart is matched to its pause by the attempt's number,
and only a replacement within an attempt is matched by its time.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise

from paceline_core.story.events import REPLACED, Events, Incident
from paceline_core.story.timeline import Span, Timeline

TOLERANCE_SECONDS = 5.0  # For the difference between two machines' clocks.
ROUNDING_SECONDS = 1.0  # The status rounds times up to whole seconds.
COORDINATOR = "coordinator-"
STALL_SECONDS = 60.0  # A stall explains a replacement that follows within this time of its last report.


@dataclass(frozen=True)
class Cost:
    """One incident with its cost. `seconds` is None if no step before or after it was measured."""

    incident: Incident
    seconds: float | None = None
    since: float | None = None  # When the pause began.
    until: float | None = None  # When it ended.
    repeated_steps: int | None = None  # None if the script resumes by itself, from a step that is not known.
    stacks: str = ""


@dataclass(frozen=True)
class AttemptSummary:
    """One attempt, with the periods in which it made steps."""

    number: int
    started: float
    ended: float
    spans: Sequence[Span]


@dataclass(frozen=True)
class Story:
    """The whole story of one training. `ended` is the time of the last news if it has no result."""

    training: str
    result: str
    message: str
    started: float
    ended: float
    attempts: Sequence[AttemptSummary]
    costs: Sequence[Cost]
    timelines: Sequence[Timeline]

    @property
    def lost_seconds(self) -> float | None:
        """Return the sum of the incidents' known costs, or None if there are incidents and none is known."""
        known = [cost.seconds for cost in self.costs if cost.seconds is not None]
        return sum(known) if known or not self.costs else None


@dataclass(frozen=True)
class _Period:
    """A span, with the timeline that has measured it."""

    span: Span
    timeline: Timeline


def tell(training: str, events: Events, timelines: Sequence[Timeline]) -> Story:
    """Return the story of a training with these events and timelines."""
    timelines = sorted(timelines, key=lambda timeline: (timeline.attempt, timeline.began))
    periods = [_Period(span, timeline) for timeline in timelines for span in timeline.spans]
    starts = {timeline.attempt: timeline.began for timeline in reversed(timelines)}
    starts |= {attempt.number: attempt.started for attempt in events.attempts}
    times = [*starts.values(), *(each.time for each in events.incidents), *(each.span.end for each in periods)]
    started = min(times, default=events.ended or 0.0)
    ended = max([started, events.ended or 0.0, *times])
    attempts = [
        AttemptSummary(number, start, max(start, end), [p.span for p in periods if p.timeline.attempt == number])
        for (number, start), (_, end) in pairwise([*sorted(starts.items()), (0, ended)])
    ]
    costs: list[Cost] = []
    for index, together in groupby(events.incidents, key=lambda incident: _next_period(incident, periods)):
        costs += _costs(list(together), index, periods, timelines, events.ended)
    return Story(training, events.result, events.message, started, ended, attempts, costs, timelines)


def _next_period(incident: Incident, periods: Sequence[_Period]) -> int | None:
    """Return the index of the first period after an incident's pause, or None if it has caused no pause."""
    if incident.action == REPLACED and incident.replica.startswith(COORDINATOR):
        return None  # The workers do not wait for it, although nothing is measured meanwhile.
    for index, period in enumerate(periods):
        if period.timeline.attempt > incident.attempt:
            return index
        if incident.action != REPLACED or period.timeline.attempt < incident.attempt:
            continue
        if period.span.start > incident.time - ROUNDING_SECONDS:
            return index
        if period.span.end > incident.time + TOLERANCE_SECONDS:
            return None
    return len(periods)


def _costs(
    incidents: Sequence[Incident],
    index: int | None,
    periods: Sequence[_Period],
    timelines: Sequence[Timeline],
    ended: float | None,
) -> list[Cost]:
    """Return the costs of the incidents that lie in the pause before the period with this index."""
    stacks = [_stacks(incident, periods, timelines) for incident in incidents]
    if index is None:
        return [Cost(incident, 0.0, stacks=text) for incident, text in zip(incidents, stacks, strict=True)]
    before = periods[index - 1] if index else None
    after = periods[index] if index < len(periods) else None
    # The steps of the last period may have ended normally, after a worker was replaced.
    end = after.span.start if after else ended if incidents[-1].action != REPLACED else None
    if end is None or not (before or after):
        return [Cost(incident, stacks=text) for incident, text in zip(incidents, stacks, strict=True)]
    begin = min(before.span.end if before else incidents[0].time, end)
    # Each incident but the first takes over the pause when it is noticed.
    bounds = [begin, *(min(max(begin, incident.time), end) for incident in incidents[1:]), end]
    repeated, rework = _repetition(before, after, periods)
    # The repeated steps are charged to the first full restart.
    restart = next((position for position, each in enumerate(incidents) if each.action != REPLACED), 0)
    costs = []
    for position, (since, until) in enumerate(pairwise(bounds)):
        steps, seconds = (repeated, rework) if position == restart else (0, 0.0)
        costs.append(Cost(incidents[position], until - since + seconds, since, until, steps, stacks[position]))
    return costs


def _repetition(before: _Period | None, after: _Period | None, periods: Sequence[_Period]) -> tuple[int | None, float]:
    """Return the number of steps that were repeated after a pause, and the seconds that they had taken before."""
    if before is None or after is None or before.timeline.attempt == after.timeline.attempt:
        return 0, 0.0
    if not after.timeline.continues_numbering:
        return None, 0.0
    steps = max(0, before.span.last_step - after.span.first_step + 1)
    spans = [period.span for period in periods if period.timeline.attempt == before.timeline.attempt]
    made = sum(max(0, span.last_step - span.first_step) for span in spans)
    seconds = sum(max(0.0, span.end - span.start) for span in spans)
    return steps, steps * seconds / made if made else 0.0


def _stacks(incident: Incident, periods: Sequence[_Period], timelines: Sequence[Timeline]) -> str:
    """Return the stacks of the stall that an incident has ended, or "" if there was none."""
    own = (stall for timeline in timelines if timeline.attempt == incident.attempt for stall in timeline.stalls)
    stall = max((s for s in own if s.time <= incident.time + TOLERANCE_SECONDS), key=lambda s: s.time, default=None)
    if stall is None:
        return ""
    if incident.action == REPLACED:  # The other workers may have kept stepping.
        return stall.text if incident.time - stall.time <= STALL_SECONDS else ""
    spans = (period.span for period in periods if period.timeline.attempt == incident.attempt)
    was_over = any(span.end > stall.time + TOLERANCE_SECONDS for span in spans)
    return "" if was_over else stall.text
