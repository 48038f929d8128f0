"""Grafana dashboards in Python. `python -m charts.dashboards` writes charts/paceline/dashboards/*.json.

There is one module for each dashboard: a single training, the fleet of all trainings, and the operator. `panels` has
the panel types, and `queries` the shared PromQL helpers. `queries()` lists every query for tests.

*Namespaces.* A pod's series get their `namespace` from the scrape configuration, and the operator's series about a
training carry that training's namespace. A Prometheus that scrapes `paceline run` has no `paceline_training_*` series,
and perhaps no namespace. Every query therefore matches `namespace=~"$namespace"`, where All is `.*` and also matches
series without the label. The Training selector lists trainings reported by either the operator or a server.
All dashboards need the recording rules (charts/paceline/rules/paceline.yaml).

*Many workers.* Hidden variables find the ten slowest workers once per refresh, and graphs select them by name. With
10,000 workers, ranking them at every point of a graph takes seconds.

*Scrape intervals.* Every query has a minimum step, from which Grafana derives `$__rate_interval`; see `RESOLUTION`.

*No data.* An empty panel says when it would have data: only in some modes (`Presence.modes`), only on GPUs, or only
after a failure.

Dashboards are plain data so that tests can do that. Grafana's SDK only validates them.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from charts.dashboards import fleet, operation, training
from charts.dashboards.layout import Dashboard
from charts.dashboards.queries import Presence, Target, filled

__all__ = ["DASHBOARDS", "Query", "filled", "queries"]

DASHBOARDS: tuple[Dashboard, ...] = (training.DASHBOARD, fleet.DASHBOARD, operation.DASHBOARD)


@dataclass(frozen=True)
class Query:
    """One dashboard query and its location. `expr` contains Grafana variables, which `filled` replaces."""

    dashboard: str
    panel: str  # The panel's title, a $variable, or an annotation's name.
    expr: str
    presence: Presence

    @property
    def optional(self) -> bool:
        """Return True if the query may be empty for a healthy CPU training in every mode."""
        return not self.presence.modes


def queries() -> Iterator[Query]:
    """Yield every query of the dashboards."""
    for dashboard in DASHBOARDS:
        for panel in (panel for row in dashboard.rows for panel in row.panels):
            for target in panel.targets:
                yield Query(dashboard.name, panel.title, target.expr, target.presence or panel.presence)
        for variable in dashboard.variables:
            yield _query(dashboard, f"${variable.name}", variable.target)
        for mark in dashboard.marks:
            yield _query(dashboard, f"{mark.name} marked", mark.target)


def _query(dashboard: Dashboard, where: str, target: Target) -> Query:
    return Query(dashboard.name, where, target.expr, target.presence or Presence.ALWAYS)
