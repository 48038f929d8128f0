"""The first screen of the training dashboard: is it healthy, is it progressing, and who is slow?"""

from charts.dashboards.panels import DOCS, GREEN, RED, YELLOW, coloured, lines, override, stat, steps, table, words
from charts.dashboards.queries import EACH, MANY, SLOWEST, STEP, WHOLE, Presence, Target, latency, of, own, spread
from paceline_core import modes

CONNECTED, VERSION = of("paceline_server_connected_workers"), of("paceline_server_model_version")
PROGRESS = of("paceline_server_progress_ratio")  # Used when there is no operator.
PHASE = f"max by (phase) ({of('paceline_training_phase')})"
LAST_PHASE = f"max by (phase) (last_over_time({of('paceline_training_phase')}{WHOLE}))"  # For a deleted training.
READY, WANTED = (of("paceline_training_replicas", 'role="worker"', f'state="{s}"') for s in ("ready", "desired"))
FIRING = 'alertstate="firing"'
LOCAL_PHASE = (  # For a run without an operator.
    f'(label_replace(group({CONNECTED}), "phase", "Running", "", "")'
    f' or label_replace(group(last_over_time({CONNECTED}{WHOLE})), "phase", "Ended", "", "")'
    f" unless on () {CONNECTED})"
    f" unless on () {LAST_PHASE}"
)
SLOWER = 0.25  # Where nobody waits, a worker is named if its step takes this much longer than the median's.
EXCESS = f"{own()} / on () group_left () quantile(0.5, {own()}) - 1"
HAS_ROUNDS = f"{of('paceline_server_round_duration_seconds_count')} > 0"

HEALTHY = (
    words(
        "Phase",
        "Lifecycle phase of the training.",
        "phase",
        Target(f"{PHASE} == 1 or ({LAST_PHASE} == 1 unless on () {PHASE}) or {LOCAL_PHASE}"),
        runbook="PacelineStalled",
        width=3,
    ),
    words(
        "Warnings",
        "Warnings about the training's health in the selected time range, such as weights that are not finite or "
        "replicas that differ. `paceline top` and the training's condition Unhealthy give the step and the workers.",
        "reason",
        Target(f"group by (reason) (last_over_time({of('paceline_server_health_warning')}{WHOLE}))"),
        presence=Presence.WARNED,
        runbook="PacelineUnhealthy",
        width=5,
        defaults=steps(GREEN),
        overrides=coloured({"reason": RED}),
    ),
    stat(
        "Workers",
        "Ready workers (connected workers if there is no operator), and the desired number.",
        "none",
        Target(f"max({READY}) or max({of('paceline_server_connected_workers')})", "ready"),
        Target(f"max({WANTED})", "desired", Presence.OPERATOR),
        runbook="PacelineWorkerMissing",
    ),
    stat(
        "Goodput",
        "Productive fraction of the last hour. The Safety row shows where the rest went.",
        "percentunit",
        Target(f"max({of('training:paceline_goodput:ratio1h')})"),
        runbook="PacelineGoodputLow",
        defaults=steps(RED, (0.7, YELLOW), (0.9, GREEN)),
        width=3,
    ),
    table(
        "Alerts",
        "Alerts that are firing for this training, and for how long. Each name links to its runbook.",
        {"alertname": "Alert", "severity": "Severity", "worker": "Worker"},
        Target(
            f"time() - max by (alertname, severity, worker) ({of('ALERTS_FOR_STATE')})"
            f" and on (alertname, worker) {of('ALERTS', FIRING)}",
            "For",
            unit="s",
        ),
        presence=Presence.TROUBLE,
        overrides=(override("Alert", links=[{"title": "Runbook", "url": f"{DOCS}/runbooks/${{__value.text}}.md"}]),),
        width=9,
        height=4,
    ),
)
PROGRESSING = (
    stat(
        "Progress",
        "Fraction of steps completed.",
        "percentunit",
        Target(f"max({of('paceline_training_progress_ratio')}) or max({PROGRESS})"),
        presence=Presence.COUNTED,
        width=3,
        height=6,
    ),
    stat(
        "Expected end",
        "Estimated completion time at the speed so far.",
        "dateTimeFromNow",
        Target(
            f"(max({of('paceline_training_estimated_completion_timestamp_seconds')})"
            f" or time() + max((1 - {PROGRESS}) / (deriv({PROGRESS}[5m]) > 0))) * 1000"
        ),
        presence=Presence.COUNTED,
        width=3,
        height=6,
    ),
    stat(
        "Updates per second",
        "Current rate of parameter updates.",
        "none",
        Target(f"clamp_min(max(deriv({VERSION}{STEP})), 0)"),
        width=3,
        height=6,
    ),
    lines(
        "Steps",
        "Steps completed by the workers. Flat lines mean a stall.",
        "none",
        *spread("paceline_worker_step"),
        presence=Presence.WORKERS,
        runbook="PacelineStalled",
        width=4,
        height=6,
    ),
    lines(
        "Loss",
        f"Each worker's last finite loss; among more than {MANY} workers, that of the ones in Gradient latency. The "
        "peak is the highest loss of any single step, and lasts for a few minutes. A number names the optimizer.",
        "none",
        Target(f"max by (worker) ({of('paceline_worker_loss', EACH)})", "worker {{worker}}", Presence.DETAILED),
        Target(
            f"max by (worker, optimizer) ({of('paceline_worker_optimizer_loss', EACH)})",
            "worker {{worker}} ({{optimizer}})",
            Presence.OPTIMIZERS,
        ),
        Target(f"max by (optimizer) ({of('paceline_server_loss')})", "mean ({{optimizer}})"),
        Target(f"max by (optimizer) (max_over_time({of('paceline_server_peak_loss')}{STEP}))", "peak ({{optimizer}})"),
        presence=Presence.LOSS,
        from_zero=False,
        runbook="PacelineNonFiniteGradients",
        width=7,
        height=6,
    ),
    lines(
        "Learning rate",
        "The largest learning rate among each optimizer's parameter groups.",
        "sci",
        Target(f"max by (optimizer) ({of('paceline_server_learning_rate')})", "optimizer {{optimizer}}"),
        presence=Presence.LEARNING_RATE,
        width=4,
        height=6,
    ),
    lines(
        "Evaluation and reported values",
        "The latest of each value that Trainer or Lightning logs, such as eval_loss, or that the script passes to "
        "paceline.report. Click a name to see it alone.",
        "none",
        Target(f"max by (name) ({of('paceline_server_reported_value')})", "{{name}}"),
        presence=Presence.REPORTED,
        from_zero=False,
        width=24,
        height=6,
    ),
)
SLOW = (
    stat(
        "Slow worker",
        "The worker that makes the others wait now, with the cause and the fraction of throughput that it costs. In "
        f"{modes.NOT_WAITING}, the worker whose step takes longest, if that is over {SLOWER:.0%} more than the median.",
        "percentunit",
        Target(
            f"max by (worker, cause) ({of('paceline_server_straggler_cost_ratio')})",
            "worker {{worker}} ({{cause}}) costs",
            Presence.STRAGGLER,
        ),
        Target(f"topk(1, {EXCESS} > {SLOWER}) unless on () ({HAS_ROUNDS})", "worker {{worker}} is slower by"),
        now=True,
        presence=Presence.SLOW,
        runbook="PacelineWorkerStraggling",
        height=8,
    ),
    lines(
        "Gradient latency",
        f"Each worker's time from its last gradient being ready until the parameters that include it (in "
        f"{modes.NOT_WAITING}, the fresh parameters in the reply) are usable. Where the others wait for it, the slow "
        "worker has the lowest latency: it arrives last, and waits for nobody. Among more than "
        f"{MANY} workers, the graph shows the five highest, the five lowest and the median.",
        "s",
        Target(latency(EACH), "worker {{worker}}"),
        Target(f"quantile(0.5, {latency()}) and on () (count({latency()}) > {MANY})", "median", Presence.CROWD),
        width=12,
    ),
    lines(
        "Own seconds per step",
        "Step time excluding the wait and receive phases, for the ten slowest workers. Use it to find slow workers "
        f"in {modes.NOT_WAITING}, where updates do not wait for all workers.",
        "s",
        Target(own(SLOWEST), "worker {{worker}}"),
        presence=Presence.WORKERS,
    ),
)
