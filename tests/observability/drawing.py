"""Renders a dashboard as a picture, from Grafana's queries and the charts of Paceline's own pages.

Unlike in Grafana, panels are stacked, areas are drawn as lines, and values are not coloured.
"""

import os
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from markupsafe import Markup

from charts.dashboards import filled
from charts.dashboards.layout import Row
from charts.dashboards.panels import Panel
from paceline.diagnosis.reports import formatting, rendering
from paceline.diagnosis.reports.charts import axes, svg_chart
from paceline.diagnosis.reports.charts.downsampling import Point
from paceline.diagnosis.reports.charts.svg_chart import Chart, Line
from paceline.diagnosis.reports.sections import Section
from paceline_core.reporting import palette
from tests.observability.browser import BROWSER
from tests.observability.grafana import Viewer

RATE, STEP_SECONDS = "8s", 2.0  # $__rate_interval where targets are asked every 2 s; between the points of a graph
COLOURS = 8
TWO_COLUMNS = """<style>
main { max-width: 1800px; } main section { display: grid; grid-template-columns: 1fr 1fr; gap: 0 28px; align-items: start; }
main h2, main section > p, main .scroll { grid-column: 1 / -1; }
</style></head>"""
Curves = dict[str, list[Point]]  # by legend; times are seconds since the graph's beginning
PICTURES = os.environ.get("PACELINE_PICTURES")  # a folder to keep pictures in


@dataclass(frozen=True)
class Page:
    """A dashboard from `viewer.since` until now."""

    viewer: Viewer
    until: float

    @cached_property
    def values(self) -> dict[str, str]:
        """Return the values of the variables, including Grafana's own."""
        seconds = f"{self.until - self.viewer.since:.0f}s"
        return {**self.viewer.values, "__rate_interval": RATE, "__range": seconds}

    def curves(self, title: str) -> Curves:
        """Return the curves of the graph with this title."""
        (panel,) = (panel for row in self.viewer.dashboard.rows for panel in row.panels if panel.title == title)
        return self._curves(panel)

    def marks(self) -> dict[str, float]:
        """Return each annotation's text, with the seconds until it first appeared."""
        times = {}
        for mark in self.viewer.dashboard.marks:
            for labels, points in self._asked(mark.target.expr):
                times[_legend(mark.title, labels)] = points[0].time
        return times

    def html(self) -> str:
        """The whole page."""
        rows = [row for row in self.viewer.dashboard.rows if not row.collapsed]
        stats = [panel for row in rows for panel in row.panels if panel.kind == "stat"]
        text = rendering.render(
            "page.html",
            name=self.viewer.dashboard.title,
            kind="drawn from Prometheus, not by Grafana",
            phase="dashboard",
            tone="plain",
            headline=self._headline(),
            tiles=[(panel.title, self._stat(panel)) for panel in stats],
            sections=[section for row in rows for section in self._sections(row)],
        )
        return text.replace("</head>", TWO_COLUMNS)

    def _headline(self) -> list[str]:
        happened = [f"{text}, after {at:.0f} s" for text, at in sorted(self.marks().items())]
        return happened or [self.viewer.dashboard.description]

    def picture(self, file: Path) -> None:
        """All of it, as Chromium draws it."""
        from playwright.sync_api import sync_playwright

        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=BROWSER)
            shown = browser.new_page(viewport={"width": 1500, "height": 900})
            shown.set_content(self.html())
            shown.screenshot(path=file, full_page=True)
            browser.close()

    def _sections(self, row: Row) -> Sequence[Section]:
        charts = [self._chart(panel) for panel in row.panels if panel.kind in ("timeseries", "heatmap")]
        tables = [self._table(panel) for panel in row.panels if panel.kind == "table"]
        return [*tables, *([Section(row.title, charts=charts)] if charts else [])]

    def _curves(self, panel: Panel) -> Curves:
        curves: Curves = {}
        for target in panel.targets:
            for labels, points in self._asked(target.expr):
                curves[_legend(filled(target.legend, **self.values), labels)] = points
        return curves

    def _asked(self, expr: str) -> list[tuple[dict[str, str], list[Point]]]:
        series = self.viewer.api.curves(filled(expr, **self.values), self.viewer.since, self.until, STEP_SECONDS)
        return [(labels, [Point(at - self.viewer.since, v, v, v) for at, v in values]) for labels, values in series]

    def _chart(self, panel: Panel) -> Chart:
        curves, title = self._curves(panel), filled(panel.title, **self.values)
        if not curves:
            return Chart(f"{title}: {panel.presence.otherwise}", Markup(""))
        values = [point.mean for points in curves.values() for point in points]
        up = _axis(panel.unit, values)
        drawn = [Line(name, _style(name, at), points) for at, (name, points) in enumerate(curves.items())]
        across = axes.durations(self.until - self.viewer.since, ticks=6, exact=True)
        return svg_chart.lines(title, across, up, [*drawn, *self._lines(up)], _tell(panel.unit))

    def _lines(self, up: axes.Scale) -> list[Line]:
        """Upright ones where something happened."""
        ends = (up.low, up.high)
        return [Line(text, "w7", [Point(at, end, end, end) for end in ends]) for text, at in self.marks().items()]

    def _stat(self, panel: Panel) -> str:
        samples = [sample for target in panel.targets for sample in self._now(target.expr, target.legend)]
        if panel.options["textMode"] == "name":
            return ", ".join(name for name, _ in samples) or panel.presence.otherwise
        if panel.unit == "dateTimeFromNow":
            return (
                f"in {formatting.duration(samples[0][1] / 1000 - time.time())}" if samples else panel.presence.otherwise
            )
        named = len(samples) > 1 or any("{{" in target.legend for target in panel.targets)
        texts = [f"{name} {_tell(panel.unit)(value)}" if named else _tell(panel.unit)(value) for name, value in samples]
        return ", ".join(texts) or panel.presence.otherwise

    def _now(self, expr: str, legend: str) -> list[tuple[str, float]]:
        return [(_legend(legend, labels), value) for labels, value in self.viewer.api.ask(filled(expr, **self.values))]

    def _table(self, panel: Panel) -> Section:
        """A row for each answer to the first query; those to the others are in the rows whose labels they share."""
        rows = list[dict[str, str]]()
        for target in panel.targets:
            for labels, value in self.viewer.api.ask(filled(target.expr, **self.values)):
                if target is panel.targets[0]:
                    rows.append(dict(labels))
                for row in rows:
                    if all(row.get(name, text) == text for name, text in labels.items()):
                        row |= labels | {target.legend: _tell(target.unit)(value)}
        headings = panel.transformations[-1]["options"]["renameByName"]
        names = [heading if name.startswith("Value") else name for name, heading in headings.items()]
        text = "" if rows else panel.presence.otherwise
        return Section(
            panel.title, text, head=[*headings.values()], rows=[[cells.get(n, "") for n in names] for cells in rows]
        )


def _legend(text: str, labels: dict[str, str]) -> str:
    return re.sub(r"\{\{(\w+)\}\}", lambda match: labels.get(match[1], ""), text)


def _style(name: str, at: int) -> str:
    return f"p-{name}" if name in palette.ALL else f"w{at % COLOURS}"


def _axis(unit: str, values: Sequence[float]) -> axes.Scale:
    greatest = max(values)
    return (
        axes.durations(greatest)
        if unit == "s"
        else axes.linear(greatest)
        if min(values) >= 0
        else axes.values(min(values), greatest)
    )


def _tell(unit: str) -> Callable[[float], str]:
    return {"s": formatting.duration, "percentunit": "{:.0%}".format}.get(unit, "{:.4g}".format)
