"""Panel types as Grafana JSON. All share one data source, and each has a description and a unit."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from charts.dashboards.queries import Presence, Target

Json = dict[str, Any]
DOCS = "docs"  # The chart replaces this prefix with monitoring.docsUrl.
DATASOURCE = {"type": "prometheus", "uid": "${datasource}"}
GREEN, YELLOW, RED = "green", "yellow", "red"
# Grafana shows `noValue` in an empty panel, but also in each empty cell, legend or tooltip. This keeps it out of those.
GAPS = {"matcher": {"id": "byRegexp", "options": "/.*/"}, "properties": [{"id": "noValue", "value": "-"}]}


@dataclass(frozen=True)
class Panel:
    """One panel, without its position on the dashboard."""

    kind: str
    title: str
    description: str
    unit: str
    targets: tuple[Target, ...]
    width: int = 8  # of 24
    height: int = 8
    presence: Presence = Presence.ALWAYS  # The default for its queries.
    runbook: str = ""  # The name of the alert whose runbook is linked.
    query: Mapping[str, Any] = field(default_factory=dict)
    options: Mapping[str, Any] = field(default_factory=dict)
    defaults: Mapping[str, Any] = field(default_factory=dict)
    overrides: tuple[Json, ...] = ()
    transformations: tuple[Json, ...] = ()

    def json(self, number: int, x: int, y: int) -> Json:
        """Return the Grafana JSON model."""
        return {
            "id": number,
            "type": self.kind,
            "title": self.title,
            "description": self.description,
            "datasource": DATASOURCE,
            "gridPos": {"x": x, "y": y, "w": self.width, "h": self.height},
            "links": [_runbook(self.runbook)] if self.runbook else [],
            "targets": [self._target(index, target) for index, target in enumerate(self.targets)],
            "fieldConfig": {
                "defaults": {"unit": self.unit, "noValue": self.presence.otherwise, **self.defaults},
                "overrides": [GAPS, *self.overrides],
            },
            "options": dict(self.options),
            "transformations": list(self.transformations),
        }

    def _target(self, index: int, target: Target) -> Json:
        legend = target.legend or "__auto"
        shared = {"refId": _letter(index), "datasource": DATASOURCE, "editorMode": "code", "interval": "$resolution"}
        return {**shared, "expr": target.expr, "legendFormat": legend, "range": True, **self.query}


def stat(
    title: str,
    description: str,
    unit: str,
    *targets: Target,
    now: bool = False,
    **settings: Any,
) -> Panel:
    """Return a stat panel with the last value in range, or the current value (`now`)."""
    options = {
        "reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": False},
        # The mode `auto` hides the name of a single series.
        "textMode": "value_and_name" if any(target.legend for target in targets) else "value",
        "colorMode": "value" if "defaults" in settings else "none",
        "graphMode": "none",
    }
    query = {"instant": True, "range": False} if now else {}
    size: dict[str, Any] = {"width": 4, "height": 4} | settings
    return Panel("stat", title, description, unit, targets, **size, options=options, query=query)


def words(title: str, description: str, label: str, target: Target, **settings: Any) -> Panel:
    """Return a stat panel with the current values of a label.

    It reads the label as a table's column, because the text mode `name` would leave an empty panel blank.
    """
    panel = stat(title, description, "string", target, now=True, **settings)
    column = {"calcs": ["lastNotNull"], "fields": f"/^{label}$/", "values": True}
    return replace(panel, options={**panel.options, "reduceOptions": column}, query={**panel.query, "format": "table"})


def lines(
    title: str,
    description: str,
    unit: str,
    *targets: Target,
    stacked: bool = False,
    from_zero: bool = True,
    **settings: Any,
) -> Panel:
    """Return a time series panel of lines or stacked areas."""
    custom: Json = {"fillOpacity": 0, "lineWidth": 1, "showPoints": "auto"}
    if stacked:
        custom = {
            "fillOpacity": 60,
            "lineWidth": 0,
            "showPoints": "never",
            "stacking": {"mode": "normal", "group": "A"},
        }
    options = {
        "legend": {"displayMode": "list", "placement": "bottom", "showLegend": True, "calcs": ["lastNotNull", "max"]},
        "tooltip": {"mode": "multi", "sort": "desc"},
    }
    defaults: Json = {"custom": custom, "min": 0} if from_zero else {"custom": custom}
    if any(target.legend == "worker {{worker}}" for target in targets):
        defaults["color"] = {"mode": "palette-classic-by-name"}  # A worker keeps its colour in all panels.
    return Panel("timeseries", title, description, unit, targets, **settings, options=options, defaults=defaults)


def heatmap(title: str, description: str, unit: str, target: Target, **settings: Any) -> Panel:
    """Return a heatmap with one row per histogram bucket."""
    options = {
        "calculate": False,
        "cellGap": 1,
        "cellValues": {"unit": unit},
        "color": {"mode": "scheme", "scheme": "Oranges", "steps": 64, "min": 0},
        "filterValues": {"le": 1e-9},
        "legend": {"show": True},
        "rowsFrame": {"layout": "auto"},
        "tooltip": {"mode": "single", "yHistogram": False},
        "yAxis": {"axisPlacement": "left", "unit": "none", "decimals": 0},
    }
    return Panel(
        "heatmap", title, description, unit, (target,), **settings, options=options, query={"format": "heatmap"}
    )


def table(
    title: str,
    description: str,
    labels: Mapping[str, str],
    *targets: Target,
    overrides: tuple[Json, ...] = (),
    **settings: Any,
) -> Panel:
    """Return a table with one row per set of `labels` and one column per target that has a legend."""
    names = [f"Value #{_letter(index)}" for index in range(len(targets))] if len(targets) > 1 else ["Value"]
    values = {name: target.legend for name, target in zip(names, targets, strict=True)}
    headings = dict(labels) | {name: legend for name, legend in values.items() if legend}
    columns = {
        "excludeByName": dict.fromkeys(["Time", *(name for name, legend in values.items() if not legend)], True),
        "indexByName": {name: index for index, name in enumerate(headings)},
        "renameByName": headings,
    }
    units = [override(target.legend, unit=target.unit) for target in targets if target.unit]
    return Panel(
        "table",
        title,
        description,
        "none",
        targets,
        **{"width": 24, **settings},
        query={"format": "table", "instant": True, "range": False},
        options={"showHeader": True, "sortBy": [{"displayName": next(filter(None, values.values())), "desc": True}]},
        overrides=(*units, *overrides),
        transformations=({"id": "merge", "options": {}}, {"id": "organize", "options": columns}),
    )


def link(title: str, variables: str) -> Json:
    """Return a link to the training dashboard that keeps the data source, the resolution and the time range."""
    url = "/d/paceline-training?${datasource:queryparam}&${resolution:queryparam}&${__url_time_range}"
    return {"title": title, "url": f"{url}&{variables}"}


def override(name: str, **properties: Any) -> Json:
    """Return a field override for one line or column."""
    listed = [{"id": key.replace("_", "."), "value": value} for key, value in properties.items()]
    return {"matcher": {"id": "byName", "options": name}, "properties": listed}


def coloured(colours: Mapping[str, str]) -> tuple[Json, ...]:
    """Return overrides that give the named lines fixed colours."""
    return tuple(override(name, color={"mode": "fixed", "fixedColor": colour}) for name, colour in colours.items())


def steps(first: str, *above: tuple[float, str]) -> Json:
    """Return colour thresholds: `first` is the base colour, and each of `above` starts at its value."""
    thresholds = [{"value": None, "color": first}, *({"value": value, "color": colour} for value, colour in above)]
    return {"color": {"mode": "thresholds"}, "thresholds": {"mode": "absolute", "steps": thresholds}}


def _letter(index: int) -> str:
    return chr(ord("A") + index)


def _runbook(alert: str) -> Json:
    return {"title": f"Runbook: {alert}", "url": f"{DOCS}/runbooks/{alert}.md", "targetBlank": True}
