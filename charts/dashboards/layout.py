"""Dashboard layout: rows of positioned panels, variables, annotations and links."""

from collections.abc import Iterator
from dataclasses import dataclass

from charts.dashboards.panels import DATASOURCE, DOCS, Json, Panel
from charts.dashboards.queries import RESOLUTION, WHOLE, Presence, Target, counted

WIDTH = 24
BUILT_IN = {"type": "grafana", "uid": "-- Grafana --"}


@dataclass(frozen=True)
class Variable:
    """A dashboard variable whose options are the values of `label` in `target`. A hidden one selects them all."""

    name: str
    title: str
    description: str
    target: Target
    label: str
    every: bool = False  # Offer "All", which also matches series without the label.
    ranked: bool = False  # Keep the query's order instead of sorting.
    hidden: bool = False

    def json(self) -> Json:
        """Return the Grafana JSON model."""
        query = f"query_result({self.target.expr})"
        return {
            "type": "query",
            "name": self.name,
            "label": self.title,
            "description": self.description,
            "datasource": DATASOURCE,
            "definition": query,
            "query": {"qryType": 3, "query": query, "refId": self.name},
            "regex": f'/\\b{self.label}="([^"]+)"/',
            "refresh": 2,  # when the time range changes
            "sort": 0 if self.ranked else 7,  # 7: natural order
            **self._choice(),
        }

    def _choice(self) -> Json:
        every = {"includeAll": True, "current": {"text": "All", "value": "$__all"}}
        if self.hidden:
            return every | {"hide": 2, "multi": True, "skipUrlSync": True}
        return every | {"allValue": ".*"} if self.every else {"includeAll": False}


NAMESPACE = Variable(
    "namespace",
    "Namespace",
    "Namespaces with trainings in the selected time range. All includes series without a namespace.",
    Target(
        f"group by (namespace) (last_over_time(paceline_training_info{WHOLE})"
        f' or last_over_time(paceline_build_info{{namespace!=""}}{WHOLE}))',
        presence=Presence.OPERATOR,
    ),
    label="namespace",
    every=True,
)


@dataclass(frozen=True)
class Mark:
    """A Grafana annotation: a line labelled `title` in every graph, wherever `target` has a value."""

    name: str
    title: str
    target: Target
    text: str = ""

    def json(self) -> Json:
        """Return the Grafana JSON model."""
        texts = {"titleFormat": self.title, "textFormat": self.text, "step": "30s"}
        shown = {"enable": True, "hide": False, "iconColor": "red"}
        return {"name": self.name, "datasource": DATASOURCE, "expr": self.target.expr} | texts | shown


@dataclass(frozen=True)
class Row:
    """Panels under a heading; a collapsed row runs no queries until it is opened."""

    title: str
    panels: tuple[Panel, ...]
    collapsed: bool = False


@dataclass(frozen=True)
class Dashboard:
    """One dashboard; `name` is also its file name."""

    name: str
    title: str
    description: str
    variables: tuple[Variable, ...]
    rows: tuple[Row, ...]
    marks: tuple[Mark, ...]  # in every graph

    def json(self) -> Json:
        """Return the Grafana JSON model."""
        return {
            "uid": f"paceline-{self.name}",
            "title": f"Paceline / {self.title}",
            "description": self.description,
            "tags": ["paceline"],
            "schemaVersion": 39,
            "editable": True,
            "graphTooltip": 1,  # one crosshair in all graphs
            "refresh": "30s",
            "time": {"from": "now-1h", "to": "now"},
            "timezone": "browser",
            "links": [*self._other_dashboards(), *_manual()],
            "annotations": {"list": [_alerts(), *(mark.json() for mark in self.marks)]},
            "templating": {"list": [_datasource(), *(v.json() for v in self.variables), _resolution()]},
            "panels": list(_rows(self.rows)),
        }

    def _other_dashboards(self) -> Iterator[Json]:
        """Yield links that pass on the namespace only where it means the same: the operator has its own."""
        for name in ("training", "fleet", "operator"):
            if name != self.name:
                kept = ["datasource", "resolution", *([] if "operator" in (name, self.name) else ["namespace"])]
                url = f"/d/paceline-{name}?" + "&".join(f"${{{variable}:queryparam}}" for variable in kept)
                yield {"type": "link", "title": name.title(), "url": url, "icon": "dashboard", "keepTime": True}


def restarts(*matchers: str) -> Mark:
    """Return the annotation for restarts by the operator."""
    restarted = f"training_role_reason:paceline_training_restarts_total:max{{{','.join(matchers)}}}"
    return Mark("Restarts", "{{training}}: {{role}} restarted", counted(restarted), "{{reason}}")


def _rows(rows: tuple[Row, ...]) -> Iterator[Json]:
    number, y = 0, 0
    for row in rows:
        number += 1
        heading: Json = {"id": number, "type": "row", "title": row.title, "collapsed": row.collapsed, "panels": []}
        heading["gridPos"] = {"x": 0, "y": y, "w": WIDTH, "h": 1}
        placed = list(_placed(row.panels, number + 1, y + 1))
        number += len(placed)
        if row.collapsed:
            yield heading | {"panels": placed}
            y += 1
        else:
            yield heading
            yield from placed
            y = max(p["gridPos"]["y"] + p["gridPos"]["h"] for p in placed)


def _placed(panels: tuple[Panel, ...], number: int, y: int) -> Iterator[Json]:
    """Lay out panels from left to right, wrapping when a line is full."""
    x, below = 0, y
    for index, panel in enumerate(panels):
        if x + panel.width > WIDTH:
            x, y = 0, below
        yield panel.json(number + index, x, y)
        x, below = x + panel.width, max(below, y + panel.height)


def _datasource() -> Json:
    return {"type": "datasource", "name": "datasource", "label": "Data source", "query": "prometheus"}


def _resolution() -> Json:
    choices = ("2s", "15s", RESOLUTION)
    return {
        "type": "custom",
        "name": "resolution",
        "label": "Resolution",
        "description": "Least time between the points of a graph. Rates are averaged over four times as long. "
        "Choose a shorter one only if Prometheus scrapes at least that often.",
        "query": ",".join(choices),
        "current": {"text": RESOLUTION, "value": RESOLUTION},
        "options": [{"text": each, "value": each, "selected": each == RESOLUTION} for each in choices],
    }


def _alerts() -> Json:
    shown = {"enable": True, "hide": True, "iconColor": "blue"}
    return {"name": "Annotations & Alerts", "type": "dashboard", "builtIn": 1, "datasource": BUILT_IN} | shown


def _manual() -> list[Json]:
    def page(title: str, url: str) -> Json:
        return {"type": "link", "title": title, "url": url, "icon": "doc", "targetBlank": True}

    return [
        page("Concepts", f"{DOCS}/concepts.md"),
        page("Monitoring", f"{DOCS}/monitoring.md"),
        page("Runbooks", f"{DOCS}/runbooks/README.md"),
    ]
