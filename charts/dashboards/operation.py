"""The operator dashboard: watches, reconciliations and errors."""

from charts.dashboards.layout import Dashboard, Row, Variable, restarts
from charts.dashboards.panels import GREEN, RED, YELLOW, lines, stat, steps
from charts.dashboards.queries import STEP, WHOLE, Presence, Target, within

EVENT = f"time() - max by (resource) ({within('paceline_operator_last_watch_event_timestamp_seconds')})"
LEADER = within("paceline_operator_is_leader")
SECONDS = "paceline_operator_reconcile_duration_seconds"
ERRORS = within("paceline_operator_reconcile_errors_total")


def _duration(quantile: float, name: str) -> Target:
    buckets = f"sum by (handler, le) (rate({within(f'{SECONDS}_bucket')}{STEP}))"
    return Target(f"histogram_quantile({quantile}, {buckets})", f"{name}, {{{{handler}}}}")


STATE = (
    stat(
        "Leaders",
        "Operator pods that hold the lease. There must be exactly one; the others are on standby.",
        "none",
        Target(f"sum({LEADER})"),
        now=True,
        width=8,
        defaults=steps(RED, (1, GREEN), (2, RED)),
    ),
    stat(
        "Last event",
        "Time since the operator last confirmed that its watches were up to date; the oldest is shown. It checks "
        "every minute.",
        "s",
        Target(f"max({EVENT})"),
        now=True,
        width=8,
        runbook="PacelineOperatorBlind",
        defaults=steps(GREEN, (300, YELLOW), (900, RED)),
    ),
    stat(
        "Trainings",
        "Trainings that the operator manages.",
        "none",
        Target("count(group by (namespace, training) (paceline_training_info))"),
        now=True,
        width=8,
    ),
)
WORK = (
    lines(
        "Reconciliations",
        "Reconciliations per second, by handler and result.",
        "ops",
        Target(f"sum by (handler, result) (rate({within(f'{SECONDS}_count')}{STEP}))", "{{handler}}: {{result}}"),
    ),
    lines(
        "Reconciliation duration",
        "99th percentile and median, by handler.",
        "s",
        _duration(0.99, "99 %"),
        _duration(0.5, "median"),
    ),
    lines(
        "Errors",
        "Reconciliations that failed and are retried, by handler and error name.",
        "ops",
        Target(f"sum by (handler, reason) (rate({ERRORS}{STEP}))", "{{handler}}: {{reason}}"),
        presence=Presence.TROUBLE,
    ),
    lines(
        "Errors of the API server",
        "Failed requests, by HTTP status code, or none without a response. 404 and 409 are normal.",
        "ops",
        Target(f"sum by (code) (rate({within('paceline_operator_api_errors_total')}{STEP}))", "{{code}}"),
        presence=Presence.TROUBLE,
    ),
    lines(
        "Age of the last event by resource",
        "Time since the operator last confirmed that each resource's watch was up to date.",
        "s",
        Target(EVENT, "{{resource}}"),
        runbook="PacelineOperatorBlind",
    ),
    lines(
        "Watch restarts",
        "Times that each resource's watch had to relist since the operator started.",
        "none",
        Target(f"sum by (resource) ({within('paceline_operator_watch_restarts_total')})", "{{resource}}"),
        presence=Presence.TROUBLE,
    ),
    lines(
        "Leader",
        "The pod that holds the lease.",
        "none",
        Target(f"max by (pod) ({LEADER})", "{{pod}}"),
        stacked=True,
    ),
)

DASHBOARD = Dashboard(
    name="operator",
    title="Operator",
    description="Health of the operator: watches, reconciliations and errors.",
    variables=(
        Variable(
            "namespace",
            "Namespace",
            "Namespace of the operator.",
            Target(
                f"group by (namespace) (last_over_time(paceline_operator_is_leader{WHOLE}))", presence=Presence.OPERATOR
            ),
            label="namespace",
            every=True,
        ),
    ),
    rows=(Row("Status", STATE), Row("Work", WORK)),
    marks=(restarts(),),
)
