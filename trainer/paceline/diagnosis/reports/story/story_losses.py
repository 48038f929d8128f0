"""Draw the loss of a whole training by step from its timelines, which are all that a record has of earlier attempts."""

from collections.abc import Iterator, Sequence

from paceline.diagnosis.reports import loss_curves
from paceline.diagnosis.reports.charts.downsampling import Point
from paceline.diagnosis.reports.loss_curves import Curve, LossCurves, Points
from paceline_core.story.story import Story
from paceline_core.story.timeline import Span, Timeline


def of_story(story: Story) -> LossCurves:
    """Return the first optimizer's loss, for all workers together, and the reported values."""
    timelines = story.timelines[-loss_curves.MAX_RESTARTS :]
    return loss_curves.joined(*(part for timeline in timelines for part in _parts(story, timeline)))


def step_at(spans: Sequence[Span], time: float) -> float:
    """Return the step that some spans, of which there must be one, had reached at a Unix time."""
    span = next((each for each in reversed(spans) if each.start <= time), spans[0])
    share = (time - span.start) / (span.end - span.start) if span.end > span.start else 0.0
    return min(loss_curves.LATEST, span.first_step + min(1.0, max(0.0, share)) * (span.last_step - span.first_step))


def _parts(story: Story, timeline: Timeline) -> Iterator[LossCurves]:
    """Yield the curve of each start in a timeline. The steps go back where a command has restarted its ranks."""
    starts: list[list[Span]] = []
    for span in timeline.spans:
        if not starts or span.first_step < starts[-1][-1].last_step:
            starts.append([])
        starts[-1].append(span)
    points = [Point(timeline.began + seconds, *values) for seconds, *values in timeline.loss]
    for spans, later in zip(starts, [*starts[1:], None], strict=False):
        border = (spans[-1].end + later[0].start) / 2 if later else float("inf")
        own: Points = [point._replace(time=step_at(spans, point.time)) for point in points if point.time < border]
        points = points[len(own) :]
        yield LossCurves(
            begin=step_at(spans, 0.0) - bool(spans[0].first_step),
            end=step_at(spans, spans[-1].end),
            is_by_step=True,
            has_own_steps=story.has_own_steps(timeline.attempt),
            workers=int(bool(own)),
            curves=(Curve("loss", 1, None, own),),
            reported={} if later else timeline.reported,
        )
