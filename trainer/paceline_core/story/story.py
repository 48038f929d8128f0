"""Join a training's events, ledger and timelines, to find what each incident has cost and the stacks behind it.

The figures of a restart are the ledger's: the time from the last step before it to the first step after it, which
includes the time until it was noticed, and the time spent repeating steps. Incidents without a step between them share
that pause, so the sum counts no second twice. The timelines show the pauses within an attempt, for which the ledger has
only a sum.

Events and steps are stamped by different machines. So a full restart is matched to its pause by the attempt's number,
and only a replacement within an attempt is matched by its time.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby, pairwise

from paceline_core.diagnosis.attempt_progress import SlowLine, StepOrigin
from paceline_core.diagnosis.ledger import Ledger, RestartTimes, ScriptStart
from paceline_core.status import GoodputStatus
from paceline_core.story import lost_parts, replay
from paceline_core.story.events import REPLACED, RESTARTED, Events, Incident
from paceline_core.story.lost_parts import LostPart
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
    start: ScriptStart | None = None  # The one that followed, for the incident that is charged with its repeated steps.
    stacks: str = ""
    parts: Mapping[LostPart, float] = field(default_factory=dict)  # They add up to `seconds`, unless there are none.
    slow_lines: Sequence[SlowLine] = ()  # Of the script's start, if that is the largest part.

    @property
    def repeated_steps(self) -> int | None:
        """Return the number of steps that the incident has made the training repeat, if that is known."""
        return self.start.repeated_steps if self.start else None if self.since is None else 0


@dataclass(frozen=True)
class AttemptSummary:
    """One attempt, with the periods in which it made steps."""

    number: int
    started: float
    ended: float
    spans: Sequence[Span]
    starts: Sequence[ScriptStart]


@dataclass(frozen=True)
class Story:
    """The whole story of one training. `ended` is the time of the last news if it has no result."""

    training: str
    result: str
    message: str
    started: float
    ended: float
    attempts: Sequence[AttemptSummary]  # A status knows only the latest ones.
    attempt_count: int
    costs: Sequence[Cost]
    timelines: Sequence[Timeline]
    ledger: Ledger

    @property
    def goodput(self) -> GoodputStatus:
        """Return the ledger's totals."""
        return self.ledger.goodput(self.attempt_count)

    @property
    def outages(self) -> list[tuple[float, float]]:
        """Return the beginning and the end of each pause in which the workers have waited for a replacement."""
        replaced = (each for each in self.costs if each.incident.action == REPLACED)
        return [(each.since, each.until) for each in replaced if each.since is not None and each.until is not None]

    def has_own_steps(self, attempt: int) -> bool:
        """Return False if an attempt counts its steps from its own start, because the script's are unknown."""
        return all(each.origin is not StepOrigin.UNKNOWN for each in self.ledger.starts if each.attempt == attempt)

    @property
    def other_restarts(self) -> list[ScriptStart]:
        """Return the starts that follow no known incident, but a suspension, a scaling or the command's own restart."""
        charged = [cost.start for cost in self.costs]
        return [each for each in self.ledger.starts if each.is_restart and each not in charged]

    @property
    def lost_seconds(self) -> float | None:
        """Return the sum of the known costs of incidents and other restarts, or None if there are only unknown ones."""
        known = [cost.seconds for cost in self.costs if cost.seconds is not None]
        known += [each.lost_seconds for each in self.other_restarts]
        return sum(known) if known or not self.costs else None


@dataclass(frozen=True)
class _Period:
    """A span of steps in one attempt."""

    span: Span
    attempt: int


def tell(training: str, events: Events, timelines: Sequence[Timeline]) -> Story:
    """Return the story of a training with these events and timelines."""
    timelines = sorted(timelines, key=lambda timeline: (timeline.attempt, timeline.began))
    ledger = events.ledger or replay.completed(events, timelines)
    periods = [_Period(span, timeline.attempt) for timeline in timelines for span in timeline.spans]
    measured = {period.attempt for period in periods}
    periods += [
        _Period(Span(each.began, each.ended, each.first_step + 1, each.last_step), each.attempt)
        for each in ledger.starts
        if each.attempt not in measured
    ]
    periods.sort(key=lambda period: period.attempt)
    starts = {period.attempt: period.span.start for period in reversed(periods)}
    starts |= {timeline.attempt: timeline.began for timeline in reversed(timelines)}
    starts |= {attempt.number: attempt.started for attempt in events.attempts}
    times = [*starts.values(), *(each.time for each in events.incidents), *(each.span.end for each in periods)]
    started = min([*times, *filter(None, [events.started])], default=events.ended or 0.0)
    ended = max([started, events.ended or 0.0, *times])
    attempts = [
        AttemptSummary(
            number,
            start,
            max(start, end),
            [period.span for period in periods if period.attempt == number],
            [each for each in ledger.starts if each.attempt == number],
        )
        for (number, start), (_, end) in pairwise([*sorted(starts.items()), (0, ended)])
    ]
    costs: list[Cost] = []
    for index, group in groupby(events.incidents, key=lambda incident: _next_period(incident, periods)):
        for cost in _costs(list(group), index, periods, ledger, events.ended):
            incident = cost.incident
            # Without a timeline, the ledger does not show whether the steps have paused for a replacement.
            is_known = index is not None or incident.attempt in measured or _replaces_coordinator(incident)
            stacks = _stacks(incident, periods, timelines)
            costs.append(replace(cost if is_known else Cost(incident), stacks=stacks))
    count = max(len(attempts), events.attempt_count)
    return Story(training, events.result, events.message, started, ended, attempts, count, costs, timelines, ledger)


def _replaces_coordinator(incident: Incident) -> bool:
    return incident.action == REPLACED and incident.replica.startswith(COORDINATOR)


def _next_period(incident: Incident, periods: Sequence[_Period]) -> int | None:
    """Return the index of the first period after an incident's pause, or None if it has caused no pause."""
    if _replaces_coordinator(incident):
        return None  # The workers do not wait for it, although nothing is measured meanwhile.
    for index, period in enumerate(periods):
        if period.attempt > incident.attempt:
            return index
        if incident.action != REPLACED or period.attempt < incident.attempt:
            continue
        if period.span.start > incident.time - ROUNDING_SECONDS:
            return index
        if period.span.end > incident.time + TOLERANCE_SECONDS:
            return None
    return len(periods)


def _costs(
    incidents: Sequence[Incident], index: int | None, periods: Sequence[_Period], ledger: Ledger, ended: float | None
) -> list[Cost]:
    """Return the cost of each incident that lies in the pause before the period with this index."""
    if index is None:
        return [Cost(incident, 0.0) for incident in incidents]
    before = periods[index - 1] if index else None
    after = periods[index] if index < len(periods) else None
    begin = before.span.end if before else _noticed(incidents[0], ledger)
    previous = next((each for each in reversed(ledger.starts) if before and each.attempt == before.attempt), None)
    if previous is not None and _restart(incidents[0], ledger):
        begin = previous.ended  # A timeline has another machine's clock.
    can_split = before is None or previous is not None
    # The steps of the last period may have ended normally, after a worker was replaced.
    end = after.span.start if after else ended if before and incidents[-1].action != REPLACED else None
    start = None
    if after is not None and after.attempt > incidents[-1].attempt:
        start = next((each for each in ledger.starts if each.attempt == after.attempt), None)
        end = start.began if start else None
        if start is not None and (start.origin is StepOrigin.NEW or not (start.is_restart or before)):
            start = None  # No step came before it.
        elif start is not None:
            begin = start.began - start.pause_seconds - start.suspended_seconds
    if end is None:
        return [Cost(incident) for incident in incidents]
    # Each incident but the first takes over the pause when it is noticed. A suspension can only follow the last.
    begin = min(begin, end)
    end = max(begin, end - start.suspended_seconds) if start else end
    bounds = [begin, *(min(max(begin, _noticed(incident, ledger)), end) for incident in incidents[1:]), end]
    # The repeated steps are charged to the first full restart.
    restart = next((position for position, each in enumerate(incidents) if each.action != REPLACED), 0)
    charged = (start if position == restart else None for position in range(len(incidents)))
    costs = [
        Cost(incident, until - since + (each.rework_seconds if each else 0.0), since, until, each)
        for incident, (since, until), each in zip(incidents, pairwise(bounds), charged, strict=True)
    ]
    return [_with_parts(cost, ledger) for cost in costs] if can_split else costs


def _restart(incident: Incident, ledger: Ledger) -> RestartTimes | None:
    return ledger.restart_after(incident.attempt) if incident.action == RESTARTED else None


def _noticed(incident: Incident, ledger: Ledger) -> float:
    """Return the time of an incident, which is exact if the ledger has it. A status rounds it."""
    restart = _restart(incident, ledger)
    return restart.noticed if restart else incident.time


def _with_parts(cost: Cost, ledger: Ledger) -> Cost:
    """Return a cost with its parts, if the ledger has the times of its restart."""
    restart = _restart(cost.incident, ledger)
    if restart is None or cost.since is None or cost.until is None:
        return cost
    following = next((each for each in ledger.starts if each.attempt > restart.attempt), None)
    if following.suspended_seconds if following else ledger.suspended_since_step:
        return cost  # The times of a restart do not say in which part a suspension has interrupted it.
    stepped = following if following and following.began == cost.until else None
    rework = cost.start.rework_seconds if cost.start else 0.0
    parts = lost_parts.split(restart, cost.since, cost.until, rework, ends_with_step=stepped is not None)
    is_start_largest = max(parts, key=parts.__getitem__, default=None) is LostPart.SCRIPT_START
    return replace(cost, parts=parts, slow_lines=stepped.slow_lines if stepped and is_start_largest else ())


def _stacks(incident: Incident, periods: Sequence[_Period], timelines: Sequence[Timeline]) -> str:
    """Return the stacks of the stall that an incident has ended, or "" if there was none."""
    own = (stall for timeline in timelines if timeline.attempt == incident.attempt for stall in timeline.stalls)
    stall = max((s for s in own if s.time <= incident.time + TOLERANCE_SECONDS), key=lambda s: s.time, default=None)
    if stall is None:
        return ""
    if incident.action == REPLACED:  # The other workers may have kept stepping.
        return stall.text if incident.time - stall.time <= STALL_SECONDS else ""
    spans = (period.span for period in periods if period.attempt == incident.attempt)
    was_over = any(span.end > stall.time + TOLERANCE_SECONDS for span in spans)
    return "" if was_over else stall.text
