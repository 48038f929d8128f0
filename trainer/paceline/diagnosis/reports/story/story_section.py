"""Build the first section of a report: the attempts, the loss and the latency on one time axis, and the incidents."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from paceline.base.terminal.text import printable, printable_lines
from paceline.diagnosis.reports import formatting
from paceline.diagnosis.reports.charts import axes, svg_chart
from paceline.diagnosis.reports.charts.axes import Scale
from paceline.diagnosis.reports.charts.downsampling import Point
from paceline.diagnosis.reports.charts.svg_chart import BandSegment, Chart, Line
from paceline.diagnosis.reports.story import story_text
from paceline_core.story.story import Cost, Story
from paceline_core.story.timeline import ALL_WORKERS, MAX_WORKERS, Points, Timeline

MAX_INCIDENTS = 100  # The latest ones are shown.
MAX_POINTS = 4000  # For each curve, over all attempts.
TEXT_LINES = 400  # Of a traceback, the stacks or a log.
LINE_LENGTH = 2000
LOST_TIME = "Lost time runs from the last step before an incident to the first after it, plus the time to repeat steps."


@dataclass(frozen=True)
class IncidentView:
    """One incident as the page shows it. `evidence` holds a title, an anchor and a text for each kind that it has."""

    number: int
    time: str
    attempt: int
    replica: str
    node: str
    reason: str
    cause: str
    action: str
    lost: str
    breakdown: Sequence[str]
    evidence: Sequence[tuple[str, str, str]]


@dataclass(frozen=True)
class StorySection:
    """The contents of the section."""

    text: str
    charts: Sequence[Chart]
    incidents: Sequence[IncidentView]
    note: str


def section(story: Story, has_all_steps: bool, is_live: bool = False) -> StorySection | None:
    """Return the section, or None if nothing is known about the training's times.

    `has_all_steps` means that the page's other sections cover the whole last attempt, and not only its recent steps.
    A live page has no evidence, because it may be open to others, and no curves, because it lacks the earlier ones.
    """
    if not story.attempts or story.ended <= story.started:
        return None
    numbered = list(enumerate(story.costs, 1))[-MAX_INCIDENTS:]
    across = axes.durations(story.ended - story.started, ticks=10, exact=True)
    charts = [_attempts(story, numbered, across)]
    if (
        story.costs or story.other_restarts or not has_all_steps
    ) and not is_live:  # Otherwise the other sections show the same curves.
        marks = [cost.incident.time - story.started for _, cost in numbered]
        charts += filter(None, (_loss(story, across, marks), _latency(story, across, marks)))
    hidden = len(story.costs) - len(numbered)
    notes = [
        f"{formatting.counted(hidden, 'earlier incident')} not shown." if hidden else "",
        *(story_text.other_restart(story, start) for start in story.other_restarts[-MAX_INCIDENTS:]),
        LOST_TIME if story.costs else "",
        story_text.caveat(story),
    ]
    start = story_text.clock(story.started, with_date=True)
    text = f"{story_text.summary(story)}. The training started at {start} UTC."
    views = [_view(story, number, cost) for number, cost in numbered]
    if is_live:
        views = [replace(view, evidence=()) for view in views]
    return StorySection(text, charts, views, " ".join(filter(None, notes)))


def _view(story: Story, number: int, cost: Cost) -> IncidentView:
    incident = cost.incident
    replica = printable(incident.replica, story_text.NAME_LENGTH)
    texts = {"traceback": incident.traceback, "stacks": cost.stacks, "log": incident.log}
    evidence = [
        (title, f"incident-{number}-{title}", printable_lines(text, TEXT_LINES, LINE_LENGTH))
        for title, text in texts.items()
        if text.strip()
    ]
    return IncidentView(
        number=number,
        time=story_text.clock(incident.time, story_text.spans_days(story)),
        attempt=incident.attempt,
        replica=replica,
        node=printable(incident.node, story_text.NAME_LENGTH),
        reason=printable(incident.reason, story_text.NAME_LENGTH),
        cause=story_text.cause(incident),
        action=f"{story_text.action(incident)}. {story_text.continuation(cost.start)}".removesuffix(". "),
        lost=story_text.lost_time(cost),
        breakdown=story_text.breakdown([cost]),
        evidence=evidence,
    )


def _attempts(story: Story, numbered: Sequence[tuple[int, Cost]], across: Scale) -> Chart:
    """Return the band that shows when each attempt was starting, making steps or losing time."""
    origin = story.started
    periods = []
    for attempt in story.attempts[-MAX_INCIDENTS:]:
        title = f"attempt {attempt.number}: {story_text.steps(attempt)}"
        periods.append(BandSegment(attempt.started - origin, attempt.ended - origin, "startup", title))
        periods += [BandSegment(span.start - origin, span.end - origin, "productive", title) for span in attempt.spans]
    for start in story.other_restarts[-MAX_INCIDENTS:]:
        since = start.began - start.pause_seconds - origin
        periods.append(BandSegment(since, start.began - origin, "rejected", story_text.other_restart(story, start)))
    marks = {}
    for number, cost in numbered:
        title = f"incident {number}: {story_text.culprit(cost.incident)}; lost time: {story_text.lost_time(cost)}"
        if cost.since is not None and cost.until is not None:
            periods.append(BandSegment(cost.since - origin, cost.until - origin, "rejected", title))
        marks[number] = cost.incident.time - origin
    legend = {"productive": "steps", "startup": "no measured steps"} | (
        {"rejected": "lost"} if marks or story.other_restarts else {}
    )
    return svg_chart.band("Attempts and incidents, over the time since the start", across, periods, marks, legend)


def _loss(story: Story, across: Scale, marks: Sequence[float]) -> Chart | None:
    lines = [Line("loss", "mean", points, band=True) for _, points in _parts(story, "loss")]
    points = [point for line in lines for point in line.points]
    if not points:
        return None
    up = axes.values(min(point.least for point in points), max(point.greatest for point in points))
    caption = "Loss" + (". The axis is logarithmic" if up.logarithmic else "")
    return svg_chart.lines(caption, across, up, lines, "{:.4g}".format, restarts=marks, mark_name="incident")


def _latency(story: Story, across: Scale, marks: Sequence[float]) -> Chart | None:
    lines = [Line(name, _style(name), points, name == ALL_WORKERS) for name, points in _parts(story, "latency")]
    means = sorted(point.mean for line in lines for point in line.points)
    if not means or means[-1] <= 0:
        return None
    # The step that waits for a replacement would flatten all others.
    up = axes.durations(min(means[-1], 3 * means[int(0.95 * (len(means) - 1))]) or means[-1])
    caption = "Gradient latency"
    return svg_chart.lines(caption, across, up, lines, formatting.duration, restarts=marks, mark_name="incident")


def _style(name: str) -> str:
    rank = name.removeprefix("worker-")
    return f"w{rank}" if rank in map(str, range(MAX_WORKERS)) else "mean"


def _parts(story: Story, quantity: str) -> Iterable[tuple[str, list[Point]]]:
    """Yield each named curve of a quantity, in one part for each timeline, so that no line crosses a restart."""
    timelines = story.timelines[-MAX_INCIDENTS:]
    most = max(1, MAX_POINTS // max(1, len(timelines)))
    for timeline in timelines:
        curves = {"loss": timeline.loss} if quantity == "loss" else timeline.latency
        for name, points in curves.items():
            if points:
                yield printable(name, story_text.NAME_LENGTH), _thinned(story, timeline, points, most)


def _thinned(story: Story, timeline: Timeline, points: Points, most: int) -> list[Point]:
    """Return at most `most` points on the story's axis. Merged points keep their whole range."""
    groups = defaultdict[int, list[Point]](list)
    for index, (seconds, *values) in enumerate(points):
        groups[index * min(most, len(points)) // len(points)].append(Point(seconds, *values))
    offset = timeline.began - story.started
    return [
        Point(
            offset + sum(point.time for point in group) / len(group),
            sum(point.mean for point in group) / len(group),
            min(point.least for point in group),
            max(point.greatest for point in group),
        )
        for group in groups.values()
    ]
