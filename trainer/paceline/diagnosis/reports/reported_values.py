"""Draw the values that a script has reported or that its framework has logged, by step."""

from collections.abc import Mapping, Sequence

from paceline.diagnosis.reports import formatting
from paceline.diagnosis.reports.charts import axes, svg_chart
from paceline.diagnosis.reports.charts.downsampling import Point
from paceline.diagnosis.reports.charts.svg_chart import Chart, Line
from paceline.diagnosis.reports.loss_curves import LATEST, for_axis
from paceline.diagnosis.reports.sections import Facts, Section
from paceline_core.diagnosis.reported import ReportedCurves

TITLE = "Evaluation and reported values"
MAX_CHARTS = 8


def section(facts: Facts) -> Section | None:
    """Return the charts of the first values and a table of all, or None if there are none."""
    curves = {name: points for name, points in facts.losses.reported.items() if points}
    rows = [(name, formatting.figure(points[-1][1]), f"{points[-1][0]:,}") for name, points in curves.items()]
    drawn = charts(list(curves), {("value", "mean"): curves})
    return Section(TITLE, "", drawn, ("name", "last value", "step"), rows, style="loss") if rows else None


def charts(names: Sequence[str], runs: Mapping[tuple[str, str], ReportedCurves]) -> list[Chart]:
    """Return a chart for each of the first names that has a curve. `runs` is keyed by each line's label and style."""
    found: list[Chart] = []
    for name in names:
        lines = [Line(*key, points) for key, curves in runs.items() if (points := _points(curves, name))]
        points = [point for line in lines for point in line.points]
        if len(points) > len(lines) and len(found) < MAX_CHARTS:
            along = axes.steps(max(0, min(points).time - 1), max(points).time)
            up = axes.values(min(each.mean for each in points), max(each.mean for each in points))
            caption = f"{name}, by step" + (". The axis is logarithmic" if up.logarithmic else "")
            found.append(svg_chart.lines(caption, along, up, lines, "{:.4g}".format, "steps"))
    return found


def _points(curves: ReportedCurves, name: str) -> list[Point]:
    values = ((step, for_axis(value)) for step, value in curves.get(name, ()) if 0 <= step <= LATEST)
    return [Point(step, value, value, value) for step, value in values if value is not None]
