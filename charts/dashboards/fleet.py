"""The fleet dashboard: phases, goodput, stragglers and restarts of all trainings."""

from charts.dashboards.layout import NAMESPACE, Dashboard, Row, restarts
from charts.dashboards.panels import GREEN, RED, YELLOW, coloured, lines, link, override, stat, steps, table
from charts.dashboards.queries import NAMESPACES, WHOLE, Presence, Target, within
from paceline_core.reporting import palette

ACTIVE = within("training:paceline_active:group")
PHASE = f"max by (namespace, training, phase) ({within('paceline_training_phase')})"
MODE = f"max by (namespace, training, mode) ({within('paceline_training_info')})"
GOODPUT = f"{within('training:paceline_goodput:ratio1h')} and on (namespace, training) {ACTIVE}"
COST = f"max by (namespace, training, worker, cause) ({within('paceline_server_straggler_cost_ratio')})"
PENDING = (
    f"""max by (namespace, training) ({within("paceline_training_badput_seconds_total", 'reason="pending"')})"""
    f""" and on (namespace, training) ({within("paceline_training_phase", 'phase="Pending"')} == 1)"""
)
# During an operator rollout, two pods may report the same training.
INCIDENTS = f"max by (namespace, training, cause, node) ({within('paceline_training_recent_incidents')})"
LAST_INCIDENT = f"max by (cause, node) ({within('paceline_training_last_incident_timestamp_seconds')})"


def _replicas(state: str) -> str:
    replicas = within("paceline_training_replicas", 'role="worker"', f'state="{state}"')
    return f"max by (namespace, training) ({replicas}) and on (namespace, training) {ACTIVE}"


def _quantiles(histogram: str) -> tuple[Target, ...]:
    buckets = f"sum by (le) (increase({histogram}_bucket{WHOLE}))"
    return tuple(
        Target(f"histogram_quantile({quantile}, {buckets}) >= 0", name)  # Drops an empty histogram's NaN.
        for quantile, name in ((0.5, "median"), (0.95, "95th percentile"))
    )


def _each(value: str) -> str:
    return f"max by (namespace, training) ({value})"


def _unsaved(metric: str) -> str:
    return f"max by (namespace, training, save) ({within(metric)})"


NOW = (
    stat(
        "Phases",
        "Number of trainings in each phase.",
        "none",
        Target(f"sum by (phase) ({PHASE}) > 0", "{{phase}}"),
        now=True,
        presence=Presence.OPERATOR,
        width=8,
    ),
    stat(
        "Workers",
        "Ready and desired workers of active trainings.",
        "none",
        Target(f"sum({_replicas('ready')})", "ready"),
        Target(f"sum({_replicas('desired')})", "desired"),
        now=True,
        presence=Presence.OPERATOR,
        runbook="PacelineWorkerMissing",
    ),
    stat(
        "Goodput",
        "Productive fraction of the last hour, averaged over active trainings.",
        "percentunit",
        Target(f"avg({GOODPUT})"),
        now=True,
        runbook="PacelineGoodputLow",
        defaults=steps(RED, (0.7, YELLOW), (0.9, GREEN)),
    ),
    stat(
        "Stragglers",
        "Trainings in which one worker makes the others wait.",
        "none",
        Target(f"count({COST}) or vector(0)"),
        now=True,
        runbook="PacelineWorkerStraggling",
        defaults=steps(GREEN, (1, RED)),
    ),
    stat(
        "Longest pending",
        "Longest time that a pending training has been waiting for nodes.",
        "s",
        Target(f"max({PENDING})"),
        now=True,
        presence=Presence.TROUBLE,
        runbook="PacelinePendingTooLong",
        defaults=steps(GREEN, (900, RED)),
    ),
)
TRAININGS = (
    table(
        "Trainings",
        "All trainings. Select one to open its dashboard.",
        {"namespace": "Namespace", "training": "Training", "mode": "Mode", "phase": "Phase"},
        Target(f"{MODE} or on (namespace, training) {ACTIVE}"),  # A local run has no operator to report its mode.
        Target(f"{PHASE} == 1"),
        Target(_each(within("paceline_training_progress_ratio")), "Progress", unit="percentunit"),
        Target(_each(GOODPUT), "Goodput", unit="percentunit"),
        Target(_replicas("ready"), "Workers ready"),
        Target(_replicas("desired"), "Workers desired"),
        Target(_each(within("training:paceline_round_duration_seconds:mean5m")), "Round", Presence.ROUNDS, "s"),
        Target(_each(COST), "Cost of the straggler", Presence.STRAGGLER, "percentunit"),
        Target(
            f"sum by (namespace, training) ({within('training_role_reason:paceline_training_restarts:increase1h')})",
            "Restarts in the last hour",
            Presence.TROUBLE,
        ),
        presence=Presence.OPERATOR,
        overrides=(
            override(
                "Training",
                links=[link("More", "var-namespace=${__data.fields.Namespace}&var-training=${__value.text}")],
            ),
        ),
    ),
    table(
        "Unsaved work",
        "What a drain would cost each running training. With pod_disk, it also deletes the last save. With none_seen, "
        "the work counts from the attempt's start, although the script may save in a way that is not seen.",
        {"namespace": "Namespace", "training": "Training", "save": "Last save"},
        Target(_unsaved("paceline_training_unsaved_steps"), "Steps since"),
        Target(_unsaved("paceline_training_unsaved_seconds"), "Time since", unit="s"),
        Target(_unsaved("paceline_training_save_cost_ratio"), "Cost of saves", Presence.OWN_SAVES, "percentunit"),
        presence=Presence.OPERATOR,
        runbook="PacelineProgressLost",
    ),
    table(
        "Incidents",
        "Failures by cause and node, among the ten most recent of each training that has not been deleted.",
        {"cause": "Cause", "node": "Node"},
        Target(f"sum by (cause, node) ({INCIDENTS})", "Incidents"),
        Target(f"count by (cause, node) ({INCIDENTS})", "Trainings"),
        Target(f"time() - {LAST_INCIDENT}", "Time since the latest", unit="s"),
        presence=Presence.TROUBLE,
        runbook="PacelineNodeHardwareFault",
    ),
)
TIME = (
    lines(
        "Phases over time",
        "Number of trainings in each phase.",
        "none",
        Target(f"sum by (phase) ({PHASE})", "{{phase}}"),
        presence=Presence.OPERATOR,
        stacked=True,
    ),
    lines(
        "Lowest goodput",
        "Productive fraction of the last hour, for the ten trainings with the lowest.",
        "percentunit",
        Target(f"bottomk(10, {_each(GOODPUT)})", "{{namespace}}/{{training}}"),
        runbook="PacelineGoodputLow",
    ),
    lines(
        "Lost time",
        "Fraction of the last hour that was lost, by reason, averaged over active trainings.",
        "percentunit",
        Target(
            f"sum by (reason) ({within('training_reason:paceline_lost:ratio1h')} and on (namespace, training) {ACTIVE})"
            f" / on () group_left () count({ACTIVE})",
            "{{reason}}",
        ),
        stacked=True,
        overrides=coloured(palette.ALL),
        runbook="PacelineGoodputLow",
    ),
    lines(
        "Cost of stragglers",
        "Fraction of throughput that each training loses to its straggler.",
        "percentunit",
        Target(COST, "{{namespace}}/{{training}}, worker {{worker}}: {{cause}}"),
        presence=Presence.STRAGGLER,
        width=12,
        runbook="PacelineWorkerStraggling",
    ),
    lines(
        "Restarts",
        "Restarts in the last hour, by role and reason.",
        "none",
        Target(
            f"sum by (role, reason) ({within('training_role_reason:paceline_training_restarts:increase1h')})",
            "{{role}}: {{reason}}",
        ),
        presence=Presence.TROUBLE,
        width=12,
        runbook="PacelineRestartLoop",
    ),
)
HISTORY = (
    stat(
        "Finished",
        "Trainings in all namespaces that finished in the selected time range, by result.",
        "none",
        # `increase` extrapolates, so it returns fractions.
        Target(f"round(sum by (result) (increase(paceline_trainings_finished_total{WHOLE})))", "{{result}}"),
        now=True,
        presence=Presence.FINISHED,
        width=8,
    ),
    stat(
        "Time to the first step",
        "From a training's creation to its first step, in all namespaces.",
        "s",
        *_quantiles("paceline_training_startup_seconds"),
        now=True,
        presence=Presence.FINISHED,
        width=8,
    ),
    stat(
        "Duration",
        "From a training's creation to its end, in all namespaces.",
        "s",
        *_quantiles("paceline_training_duration_seconds"),
        now=True,
        presence=Presence.FINISHED,
        width=8,
    ),
)

DASHBOARD = Dashboard(
    name="fleet",
    title="Fleet",
    description="All trainings: phases, goodput, stragglers and restarts.",
    variables=(NAMESPACE,),
    rows=(
        Row("Now", NOW),
        Row("Trainings", TRAININGS),
        Row("Over time", TIME),
        Row("History", HISTORY, collapsed=True),
    ),
    marks=(restarts(NAMESPACES),),
)
