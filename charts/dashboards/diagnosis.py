"""Diagnosis rows of the training dashboard: health, slow workers and their causes."""

from charts.dashboards.panels import (
    DOCS,
    GREEN,
    RED,
    YELLOW,
    coloured,
    heatmap,
    lines,
    link,
    override,
    stat,
    steps,
    table,
)
from charts.dashboards.queries import (
    CHOSEN,
    EACH,
    FIXED,
    LAGGING,
    SLOWEST,
    STEP,
    TYPICAL,
    WHOLE,
    Presence,
    Target,
    averaged,
    increase,
    mean,
    of,
    own,
    per_step,
    rate,
    total,
)
from paceline_core import modes
from paceline_core.reporting import palette

LAG_SHARE = "training_worker:paceline_lag_share:ratio5m"
LAG = "training_worker:paceline_lag_per_round_seconds:mean5m"
LATENCY = "training_worker:paceline_gradient_latency_seconds:mean5m"
LATENCIES = (  # At level Aggregated, server 0 reports for the workers.
    f"({rate(of('paceline_worker_gradient_latency_seconds_bucket'), 'le')}"
    f" or {rate(of('paceline_training_gradient_latency_seconds_bucket'), 'le')})"
)
CONNECTED, VERSION = of("paceline_server_connected_workers"), of("paceline_server_model_version")
PROGRESS = of("paceline_server_progress_ratio")  # Used when there is no operator.
COST = of("paceline_server_straggler_cost_ratio")
STALENESS, LIMIT = of("paceline_server_worker_staleness_steps"), of("paceline_server_max_staleness_steps")
CAME_LAST = increase(of("paceline_server_worker_last_arrivals_total", LAGGING), "worker", window=WHOLE)
ROUNDS = increase(of("paceline_server_round_spread_seconds_count"), window=WHOLE)
PHASE = f"max by (phase) ({of('paceline_training_phase')})"
LAST_PHASE = f"max by (phase) (last_over_time({of('paceline_training_phase')}{WHOLE}))"  # For a deleted training.
READY, WANTED = (of("paceline_training_replicas", 'role="worker"', f'state="{s}"') for s in ("ready", "desired"))
DATA = 'phase="data"'
FIRING = 'alertstate="firing"'
LOCAL_PHASE = (  # For a run without an operator.
    f'(label_replace(group({CONNECTED}), "phase", "Running", "", "")'
    f' or label_replace(group(last_over_time({CONNECTED}{WHOLE})), "phase", "Ended", "", "")'
    f" unless on () {CONNECTED})"
    f" unless on () {LAST_PHASE}"
)
PHASE_COLOURS = coloured(palette.PHASES | {"compute": palette.PHASES["forward"]})


def _lag(workers: str) -> str:
    """Return each worker's lag behind the median, in seconds per round."""
    counted = rate(of("paceline_server_worker_lag_seconds_total", workers), "worker")
    return f"{counted} / on () group_left () ({rate(of('paceline_server_round_duration_seconds_count'))} > 0)"


HEALTHY = (
    stat(
        "Phase",
        "Lifecycle phase of the training.",
        "string",
        Target(f"{PHASE} == 1 or ({LAST_PHASE} == 1 unless on () {PHASE}) or {LOCAL_PHASE}", "{{phase}}"),
        names=True,
        runbook="PacelineStalled",
    ),
    stat(
        "Progress",
        "Fraction of steps completed.",
        "percentunit",
        Target(f"max({of('paceline_training_progress_ratio')}) or max({PROGRESS})"),
        presence=Presence.COUNTED,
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
    ),
    stat(
        "Goodput",
        "Productive fraction of the last hour. The Safety row shows where the rest went.",
        "percentunit",
        Target(f"max({of('training:paceline_goodput:ratio1h')})"),
        runbook="PacelineGoodputLow",
        defaults=steps(RED, (0.7, YELLOW), (0.9, GREEN)),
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
        "Updates per second",
        "Current rate of parameter updates.",
        "none",
        Target(f"clamp_min(max(deriv({VERSION}{STEP})), 0)"),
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
        height=4,
        overrides=(override("Alert", links=[{"title": "Runbook", "url": f"{DOCS}/runbooks/${{__value.text}}.md"}]),),
    ),
)
FINDINGS = (
    lines(
        "Cost by cause",
        "Each cause's part of the delay, as a fraction of the step time. `paceline top` and the training's "
        "status.findings give the workers, the evidence and the advice.",
        "percentunit",
        Target(f"max by (cause) ({of('paceline_server_slowdown_cost_ratio')}) > 0", "{{cause}}"),
        presence=Presence.TROUBLE,
        runbook="PacelineTrainingSlowed",
        width=24,
        height=6,
        stacked=True,
    ),
)
SLOW = (
    table(
        "Who makes the others wait",
        "The ten workers that cause the most waiting in the selected time range. Lag: how long after the median a "
        "worker's gradient arrives. Cost: the largest fraction of throughput lost to the worker while it was the "
        "straggler. Select a worker to see its step phases below.",
        {"worker": "Worker", "node": "Node", "cause": "Cause"},
        Target(averaged(of(LAG_SHARE, LAGGING)), "Share of all waiting", unit="percentunit"),
        Target(averaged(of(LAG, LAGGING)), "Lag per round", unit="s"),
        Target(f"{CAME_LAST} / on () group_left () ({ROUNDS} > 0)", "Came last", unit="percentunit"),
        Target(averaged(of(LATENCY, LAGGING)), "Gradient latency", unit="s"),
        Target(
            f"topk by (worker) (1, max by (worker, cause) (max_over_time({COST}{WHOLE})))",
            "Cost",
            Presence.STRAGGLER,
            "percentunit",
        ),
        Target(f"group by (worker, node) ({of('paceline_worker_info', LAGGING)})"),
        presence=Presence.ROUNDS,
        runbook="PacelineWorkerStraggling",
        overrides=(
            override(
                "Worker",
                links=[
                    link(
                        "Where its time goes",
                        "${namespace:queryparam}&${training:queryparam}&var-worker=${__value.text}",
                    )
                ],
            ),
        ),
    ),
    heatmap(
        "Lag by worker",
        "How long after the median each worker's gradient arrives, per round; one row per worker. Above 256 workers, "
        "use the top-ten panel next to this one.",
        "s",
        Target(_lag(EACH), "{{worker}}"),
        presence=Presence.FEW,
        width=12,
    ),
    lines(
        "Lag of the top ten workers",
        "How long after the median a worker's gradient arrives, per round.",
        "s",
        Target(_lag(LAGGING), "worker {{worker}}"),
        presence=Presence.ROUNDS,
        width=12,
        runbook="PacelineWorkerStraggling",
    ),
    lines(
        "Rounds",
        "Round duration, and the time from the first arrival to the last, which is the cost of stragglers.",
        "s",
        Target(mean("paceline_server_round_duration_seconds"), "round"),
        Target(mean("paceline_server_round_spread_seconds"), "first to last arrival"),
        presence=Presence.ROUNDS,
    ),
    lines(
        "Gradient latency",
        f"Time from the last local gradient being ready until the parameters that include it (in {modes.NOT_WAITING}, "
        "the fresh parameters in the reply) are usable.",
        "s",
        Target(f"histogram_quantile(0.99, {LATENCIES})", "99th percentile"),
        Target(f"histogram_quantile(0.5, {LATENCIES})", "median"),
    ),
    lines(
        "Own seconds per step",
        "Step time excluding the wait and receive phases, for the ten slowest workers. Use it to find slow workers "
        f"in {modes.NOT_WAITING}, where updates do not wait for all workers.",
        "s",
        Target(own(SLOWEST), "worker {{worker}}"),
        presence=Presence.WORKERS,
    ),
    lines(
        "Staleness by worker",
        "Updates applied since the worker received its parameters, smoothed, for the ten stalest workers. A gradient "
        "above the limit is rejected.",
        "none",
        Target(
            f"max by (worker) ({STALENESS}) and on (worker) topk(10, {averaged(STALENESS, FIXED)}) and on () {LIMIT}",
            "worker {{worker}}",
        ),
        Target(f"max({LIMIT})", "limit"),
        presence=Presence.STALENESS,
        width=12,
        runbook="PacelineStalenessHigh",
    ),
)
WHY = (
    lines(
        "Phases of worker $worker",
        "Step time of the selected worker, by phase. The Worker selector lists the slowest first.",
        "s",
        Target(per_step(workers=CHOSEN, by="worker, phase"), "{{phase}}"),
        presence=Presence.WORKERS,
        width=12,
        stacked=True,
        overrides=PHASE_COLOURS,
    ),
    lines(
        "Phases of the median, worker $typical",
        "Step time of the median worker, by phase. Workers are ranked by step time excluding waits.",
        "s",
        Target(per_step(workers=TYPICAL, by="worker, phase"), "{{phase}}"),
        presence=Presence.WORKERS,
        width=12,
        stacked=True,
        overrides=PHASE_COLOURS,
    ),
)
MORE = (
    lines(
        "Cost of the straggler",
        "Fraction of throughput lost to a worker while it is the straggler.",
        "percentunit",
        Target(f"max by (worker, cause) ({COST})", "worker {{worker}}: {{cause}}"),
        presence=Presence.STRAGGLER,
        runbook="PacelineWorkerStraggling",
    ),
    lines(
        "CPU throttling",
        "Fraction of the scheduler's periods in which a worker's container reached its CPU limit, for the ten slowest "
        "workers.",
        "percentunit",
        Target(f"max by (worker) ({of('paceline_worker_cpu_throttled_ratio', SLOWEST)})", "worker {{worker}}"),
        presence=Presence.TROUBLE,
    ),
    lines(
        "Waiting for data",
        "Seconds per step spent waiting for data, for the ten slowest workers.",
        "s",
        Target(per_step(DATA, SLOWEST), "worker {{worker}}"),
        presence=Presence.WORKERS,
    ),
    lines(
        "Gradient bytes of worker $worker",
        "Bytes that the selected worker sends and receives, and what it would send without encoding.",
        "Bps",
        Target(rate(of("paceline_worker_gradient_bytes_total", CHOSEN), "direction"), "{{direction}}"),
        Target(rate(of("paceline_worker_gradient_raw_bytes_total", CHOSEN)), "before encoding"),
        presence=Presence.DETAILED,
    ),
    lines(
        "Retries",
        "Reconnections, by reason, since the workers started.",
        "none",
        Target(total(of("paceline_worker_retries_total"), "reason"), "{{reason}}"),
        presence=Presence.TROUBLE,
    ),
    lines(
        "Memory of the largest worker",
        "Most memory that any worker uses in its process, in its loaders, and at the peak on its device. Shared pages "
        "and the page cache do not count.",
        "bytes",
        Target(f"max by (part) ({of('paceline_server_worker_memory_bytes')})", "{{part}}"),
        runbook="PacelineMemoryGrowing",
    ),
    stat(
        "Mode and level",
        "Training mode and metrics level. Unless observability.level is set, the level is Detailed up to 256 "
        "workers, Standard up to 2,048, and Aggregated above.",
        "string",
        Target(
            f"group by (mode, level) (last_over_time({of('paceline_training_info')}{WHOLE}))", "{{mode}}, {{level}}"
        ),
        names=True,
        presence=Presence.OPERATOR,
        width=8,
    ),
)
