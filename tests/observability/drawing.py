"""Draws the manual's pictures of a dashboard, with the texts of Grafana's library and the charts of Paceline's pages.

They show what the open panels contain, not how Grafana lays them out.
"""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from markupsafe import Markup

from charts.dashboards.layout import Row
from charts.dashboards.panels import Panel
from paceline.diagnosis.reports import rendering
from paceline.diagnosis.reports.charts import axes, svg_chart
from paceline.diagnosis.reports.charts.downsampling import Point
from paceline.diagnosis.reports.charts.svg_chart import Chart, Line
from paceline.diagnosis.reports.sections import Section
from paceline_core.reporting import palette
from tests.observability.browser import BROWSER
from tests.observability.grafana import Viewer

COLOURS = 8
TWO_COLUMNS = """<style>
main { max-width: 1800px; } main section { display: grid; grid-template-columns: 1fr 1fr; gap: 0 28px; align-items: start; }
main h2, main section > p, main .scroll { grid-column: 1 / -1; }
</style></head>"""
Curves = dict[str, list[Point]]  # by legend; times are seconds since the graph's beginning
PICTURES = os.environ.get("PACELINE_PICTURES")  # a folder to keep pictures in


@dataclass(frozen=True)
class Page:
    """A dashboard whose time range has a fixed end."""

    viewer: Viewer

    def curves(self, title: str) -> Curves:
        """Return the curves of the graph with this title."""
        curves = self.viewer.panel(title).curves
        return {name: [Point(at - self._since, v, v, v) for at, v in curve] for name, curve in curves.items()}

    def marks(self) -> dict[str, float]:
        """Return each annotation's text, with the seconds until it first appeared."""
        return {_legend(title, labels): points[0][0] - self._since for title, (labels, points) in self.viewer.marks()}

    @property
    def _since(self) -> float:
        return self.viewer.until - self.viewer.seconds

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
            tiles=[(panel.title, ", ".join(self.viewer.panel(panel.title).texts)) for panel in stats],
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
        return [*([Section(row.title, charts=charts)] if charts else []), *tables]

    def _chart(self, panel: Panel) -> Chart:
        curves, title = self.curves(panel.title), self.viewer.filled(panel.title)
        if not curves:
            return Chart(f"{title}: {panel.presence.otherwise}", Markup(""))
        values = [point.mean for points in curves.values() for point in points]
        up = _axis(panel.unit, values)
        drawn = [Line(name, _style(name, at), points) for at, (name, points) in enumerate(curves.items())]
        across = axes.durations(self.viewer.seconds, ticks=6, exact=True)
        return svg_chart.lines(title, across, up, [*drawn, *self._lines(up)], "{:.4g}".format)

    def _lines(self, up: axes.Scale) -> list[Line]:
        """Upright ones where something happened."""
        ends = (up.low, up.high)
        return [Line(text, "w7", [Point(at, end, end, end) for end in ends]) for text, at in self.marks().items()]

    def _table(self, panel: Panel) -> Section:
        shown = self.viewer.panel(panel.title)
        rows = [list(row.values()) for row in shown.rows]
        text = "" if rows else panel.presence.otherwise
        return Section(panel.title, text, head=[field.name for field in shown.fields], rows=rows)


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
