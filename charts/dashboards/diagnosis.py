"""Diagnosis rows of the training dashboard: who makes the others wait, and why."""

from charts.dashboards.panels import (
    coloured,
    lines,
    link,
    override,
    table,
    words,
)
from charts.dashboards.queries import (
    CHOSEN,
    LAGGING,
    SLOWEST,
    TYPICAL,
    WHOLE,
    Presence,
    Target,
    averaged,
    increase,
    mean,
    of,
    per_step,
    rate,
    total,
)
from paceline_core.reporting import palette

LAG_SHARE = "training_worker:paceline_lag_share:ratio5m"
LAG = "training_worker:paceline_lag_per_round_seconds:mean5m"
LATENCY = "training_worker:paceline_gradient_latency_seconds:mean5m"
LATENCIES = (  # At level Aggregated, server 0 reports for the workers.
    f"({rate(of('paceline_worker_gradient_latency_seconds_bucket'), 'le')}"
    f" or {rate(of('paceline_training_gradient_latency_seconds_bucket'), 'le')})"
)
COST = of("paceline_server_straggler_cost_ratio")
INFO = f"last_over_time({of('paceline_training_info')}{WHOLE})"
CAME_LAST = increase(of("paceline_server_worker_last_arrivals_total", LAGGING), "worker", window=WHOLE)
ROUNDS = increase(of("paceline_server_round_spread_seconds_count"), window=WHOLE)
DATA = 'phase="data"'
PHASE_COLOURS = coloured(palette.PHASES | {"compute": palette.PHASES["forward"]})


def _lag(workers: str) -> str:
    """Return each worker's lag behind the median, in seconds per round."""
    counted = rate(of("paceline_server_worker_lag_seconds_total", workers), "worker")
    return f"{counted} / on () group_left () ({rate(of('paceline_server_round_duration_seconds_count'))} > 0)"


WAITING = (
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
    lines(
        "Lag by worker",
        "How long after the median a worker's gradient arrives, per round, for the ten workers that cause the "
        "most waiting.",
        "s",
        Target(_lag(LAGGING), "worker {{worker}}"),
        presence=Presence.ROUNDS,
        runbook="PacelineWorkerStraggling",
        width=12,
    ),
    lines(
        "Cost by cause",
        "Each cause's part of the delay, as a fraction of the step time. `paceline top` and the training's "
        "status.findings give the workers, the evidence and the advice.",
        "percentunit",
        Target(f"max by (cause) ({of('paceline_server_slowdown_cost_ratio')}) > 0", "{{cause}}"),
        presence=Presence.TROUBLE,
        runbook="PacelineTrainingSlowed",
        stacked=True,
        width=12,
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
        "Rounds",
        "Round duration, and the time from the first arrival to the last, which is the cost of stragglers.",
        "s",
        Target(mean("paceline_server_round_duration_seconds"), "round"),
        Target(mean("paceline_server_round_spread_seconds"), "first to last arrival"),
        presence=Presence.ROUNDS,
    ),
    lines(
        "Percentiles of gradient latency",
        "Gradient latency of single steps, over all workers. A high 99th percentile shows pauses that a mean hides.",
        "s",
        Target(f"histogram_quantile(0.99, {LATENCIES})", "99th percentile"),
        Target(f"histogram_quantile(0.5, {LATENCIES})", "median"),
    ),
    lines(
        "Samples per second",
        "Samples read from paceline.shard, summed over all workers.",
        "cps",
        Target(rate(of("paceline_worker_samples_total")), "all workers"),
        presence=Presence.DETAILED,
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
    words(
        "Mode and level",
        "Training mode and metrics level. Unless observability.level is set, the level is Detailed up to 256 "
        "workers, Standard up to 2,048, and Aggregated above.",
        "setup",
        Target(f'label_join(group by (mode, level) ({INFO}), "setup", ", ", "mode", "level")'),
        presence=Presence.OPERATOR,
        width=8,
    ),
)
