"""Asks Prometheus a dashboard's queries as Grafana would, and lets Grafana's library turn the answers into texts."""

import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache, cached_property
from string import Template
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from charts.dashboards import DASHBOARDS, queries
from charts.dashboards.layout import WIDTH, Dashboard
from charts.dashboards.queries import RESOLUTION, Presence
from tests.observability import grafana_library
from tests.observability.prometheus import Api, Curve

Wanted = Callable[[Presence], bool]
PANELS = {(d.name, p.title): p for d in DASHBOARDS for row in d.rows for p in row.panels}
DEFAULT_RANGE = 3600
DEFAULT_SCRAPE_INTERVAL = "15s"  # Of a data source.
SCREEN_PIXELS, SCREEN_ROWS = 1920, 23  # A full HD screen, below the browser's and Grafana's bars.


@dataclass(frozen=True)
class Field:
    """A table's column or a graph's line. `texts` are the formatted `values`, and `gap` stands for a missing one."""

    name: str
    values: list[Any]
    texts: list[str]
    gap: str
    times: list[float]
    links: list[str]


@dataclass(frozen=True)
class Shown:
    """What a panel shows: its fields or, in a stat panel, its texts."""

    fields: list[Field]
    texts: list[str]

    @property
    def rows(self) -> list[dict[str, str]]:
        """Return a table's cells, by heading."""
        headings = [field.name for field in self.fields]
        return [dict(zip(headings, row, strict=True)) for row in zip(*(f.texts for f in self.fields), strict=True)]

    @property
    def curves(self) -> dict[str, list[tuple[float, float]]]:
        """Return the Unix times and values of a graph's lines, by legend."""
        points = {f.name: [p for p in zip(f.times, f.values, strict=True) if p[1] is not None] for f in self.fields}
        return {name: curve for name, curve in points.items() if curve}


@dataclass(frozen=True)
class Viewer:
    """An open dashboard with these values of its variables. It shows the `seconds` before `until`, or before now."""

    api: Api
    dashboard: Dashboard
    values: dict[str, str]
    seconds: int
    until: float | None

    @cached_property
    def panels(self) -> dict[str, dict[str, Any]]:
        """Return each panel's JSON, by title."""
        top = self.dashboard.json()["panels"]
        return {p["title"]: p for each in top for p in (each["panels"] if each["type"] == "row" else [each])}

    @property
    def first_screen(self) -> list[str]:
        """Return the titles of the panels that are whole without scrolling."""
        top = [panel for panel in self.dashboard.json()["panels"] if panel["type"] != "row"]
        return [panel["title"] for panel in top if panel["gridPos"]["y"] + panel["gridPos"]["h"] <= SCREEN_ROWS]

    def panel(self, title: str) -> Shown:
        """Return what a panel shows."""
        panel = self.panels[title]
        legends = [t | {"legendFormat": self.filled(t["legendFormat"])} for t in panel["targets"]]
        answers = [self._answer(panel, target) for target in panel["targets"]]
        shown = grafana_library.call("show", panel=panel | {"targets": legends}, answers=answers)
        texts = [_stat_text(panel["options"]["textMode"], name, value) for name, value in shown["stats"]]
        return Shown([Field(**field) for field in shown["fields"]], texts)

    def marks(self) -> Iterator[tuple[str, Curve]]:
        """Yield the title's format and the series of each annotation."""
        end = self._end()
        for mark in self.dashboard.marks:
            curves = self.api.curves(self.filled(mark.target.expr), end - self.seconds, end, step=2)
            yield from ((mark.title, curve) for curve in curves)

    def unanswered(self, wanted: Wanted) -> list[str]:
        """Ask every query, which must not fail, and return those that are wanted and have no finite value."""
        missing = []
        for query in (each for each in queries() if each.dashboard == self.dashboard.name):
            if (panel := self.panels.get(query.panel)) is None:  # A variable or an annotation.
                is_answered = bool(self.api.ask(self.filled(query.expr), self.until))
            else:
                (target,) = (each for each in panel["targets"] if each["expr"] == query.expr)
                points = (
                    p for series in self._answer(panel, target) for p in series.get("values") or [series["value"]]
                )
                is_answered = any(text not in ("NaN", "+Inf", "-Inf") for _, text in points)
            if wanted(query.presence) and not is_answered:
                missing.append(f"{query.dashboard}, {query.panel}: {query.expr}")
        return missing

    def shown(self, title: str, legend: str | None = None) -> list[tuple[str, float, dict[str, str]]]:
        """Return the worker, value and labels of each series of one query at the range's end, the greatest first."""
        panel = self.panels[title]
        (target,) = [each for each in panel["targets"] if legend in (None, each["legendFormat"])]
        samples = self.api.ask(self._timed(panel, target)[0], self.until)
        rows = [(labels.get("worker", ""), value, labels) for labels, value in samples]
        return sorted(rows, key=lambda row: row[1], reverse=True)

    def follow(self, url: str, cell: str = "", row: dict[str, str] | None = None) -> "Viewer":
        """Open the dashboard of a link, which may be that of a table's cell."""
        texts = {f"{name}:queryparam": f"var-{name}={value}" for name, value in self.values.items()}
        texts |= {f"__data.fields.{heading}": text for heading, text in (row or {}).items()}
        texts |= {"__value.text": cell, "__url_time_range": "", "datasource:queryparam": ""}
        address = urlsplit(re.sub(r"\$\{(.*?)\}", lambda match: texts[match[1]], url))
        chosen = {name.removeprefix("var-"): value for name, value in parse_qsl(address.query, keep_blank_values=True)}
        return opened(self.api, address.path.removeprefix("/d/paceline-"), self.seconds, self.until, **chosen)

    def filled(self, text: str, **more: str) -> str:
        """Substitute the variables."""
        return Template(text).substitute(self.values | {"__range": f"{self.seconds}s"} | more)

    def _end(self) -> float:
        return self.until or time.time()

    def _timed(self, panel: dict[str, Any], target: dict[str, Any]) -> tuple[str, float]:
        """Return a query and its step. Grafana documents `$__rate_interval` as below, with the minimum step as `scrape`."""
        least = self.filled(target.get("interval", DEFAULT_SCRAPE_INTERVAL))
        step, scrape = _intervals(self.seconds, SCREEN_PIXELS * panel["gridPos"]["w"] // WIDTH, least)
        return self.filled(target["expr"], **{"__rate_interval": f"{max(step + scrape, 4 * scrape):.0f}s"}), step

    def _answer(self, panel: dict[str, Any], target: dict[str, Any]) -> list[dict[str, Any]]:
        expr, step = self._timed(panel, target)
        if target.get("instant"):
            return self.api.get("query", query=expr, time=self._end())["result"]
        start, end = (at // step * step for at in (self._end() - self.seconds, self._end()))
        return self.api.get("query_range", query=expr, start=start, end=end, step=step)["result"]


def opened(api: Api, name: str, seconds: int = DEFAULT_RANGE, until: float | None = None, **chosen: str) -> Viewer:
    """Open a dashboard with the chosen values. Other variables take their default or first value, and hidden ones all."""
    (dashboard,) = (d for d in DASHBOARDS if d.name == name)
    viewer = Viewer(api, dashboard, {"resolution": RESOLUTION} | chosen, seconds, until)
    for variable in (each for each in dashboard.variables if each.name not in chosen):
        choices = [labels[variable.label] for labels, _ in api.ask(viewer.filled(variable.target.expr), until)]
        first = ".*" if variable.every else "".join(choices[:1])
        viewer.values[variable.name] = "|".join(choices) if variable.hidden else first
    return viewer


@cache
def _intervals(seconds: int, pixels: int, least: str) -> list[float]:
    return grafana_library.call("intervals", seconds=seconds, pixels=pixels, least=least)


def _stat_text(mode: str, name: str, value: str) -> str:
    """Return the text of a stat panel. Only these two modes do not depend on how many series there are."""
    return {"value": value, "value_and_name": f"{name} {value}".strip()}[mode]


def until_answered(unanswered: Callable[[], list[str]], limit: float = 180) -> None:
    """Ask again until everything has an answer; fails with what has none."""
    until = time.monotonic() + limit
    while (left := unanswered()) and time.monotonic() < until:
        time.sleep(1)
    assert left == [], "\n".join(left)
