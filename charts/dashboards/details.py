"""Detail rows of the training dashboard: gradients, local steps, servers, embedding tables, safety."""

from charts.dashboards.panels import coloured, heatmap, lines
from charts.dashboards.queries import FIXED, Presence, Target, averaged, mean, of, rate, spread, total
from paceline_core.reporting import palette

APPLY = "paceline_server_apply_seconds"
PULL = "paceline_server_pull_seconds"
PULL_LATENCY = "paceline_worker_pull_latency_seconds"
STALENESS, LIMIT = of("paceline_server_worker_staleness_steps"), of("paceline_server_max_staleness_steps")
RESTARTS = of("training_role_reason:paceline_training_restarts_total:max")


GRADIENTS = (
    lines(
        "Gradient norm",
        "L2 norm of each worker's gradients, sampled every 5 seconds.",
        "none",
        *spread("paceline_worker_gradient_norm"),
        presence=Presence.DETAILED,
    ),
    lines(
        "Rejected gradients",
        "Gradients per second that the servers rejected, by reason.",
        "cps",
        Target(rate(of("paceline_server_gradients_rejected_total"), "reason"), "{{reason}}"),
        presence=Presence.TROUBLE,
        runbook="PacelineStalenessHigh",
    ),
    lines(
        "Not finite",
        "Non-finite losses and gradient norms since the workers started.",
        "none",
        Target(total(of("paceline_worker_nonfinite_total"), "worker", "where"), "worker {{worker}}: {{where}}"),
        presence=Presence.TROUBLE,
        runbook="PacelineNonFiniteGradients",
    ),
    heatmap(
        "Staleness",
        "Gradients per second, by their staleness in updates on arrival.",
        "cps",
        Target(rate(of("paceline_server_gradient_staleness_steps_bucket"), "le"), "{{le}}"),
        presence=Presence.STALENESS,
        runbook="PacelineStalenessHigh",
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
        runbook="PacelineStalenessHigh",
    ),
)
MERGING = (
    lines(
        "Workers in an update",
        "Mean number of workers merged into an update. Slow workers are counted, lost workers are not.",
        "none",
        Target(mean("paceline_server_update_participants"), "workers"),
        presence=Presence.MERGES,
    ),
    lines(
        "Gain of the outer momentum",
        "Size of an update relative to the workers' merged change. Empty without outer momentum.",
        "none",
        Target(f"avg({of('paceline_server_outer_gain')})", "gain"),
        presence=Presence.MOMENTUM,
        runbook="PacelineOuterGainHigh",
    ),
)
SERVING = (
    lines(
        "Duration of an update",
        "Time that each server takes to update its shard: 99th percentile and mean.",
        "s",
        Target(f"histogram_quantile(0.99, {rate(of(f'{APPLY}_bucket'), 'server', 'le')})", "99 %, server {{server}}"),
        Target(mean(APPLY, "server"), "mean, server {{server}}"),
        presence=Presence.SERVERS,
    ),
    lines(
        "Time spent updating",
        "Fraction of time that a server spends applying updates. Near 1, workers wait for it.",
        "percentunit",
        Target(rate(of(f"{APPLY}_sum"), "server"), "server {{server}}"),
        presence=Presence.SERVERS,
        runbook="PacelineServerSaturated",
    ),
    lines(
        "Updates that could not begin",
        "Fraction of time that an update was ready but the server was busy.",
        "percentunit",
        Target(rate(of("paceline_server_lock_wait_seconds_total"), "server"), "server {{server}}"),
        presence=Presence.SERVERS,
    ),
    lines(
        "Queue",
        "Gradients that are fully received but not yet applied.",
        "none",
        Target(f"max by (server) ({of('paceline_server_queue_depth')})", "server {{server}}"),
        presence=Presence.SERVERS,
    ),
    lines(
        "Bytes by server",
        "Traffic of each server. A server with much more traffic than the others makes the workers wait.",
        "Bps",
        Target(rate(of("paceline_server_bytes_total"), "server", "direction"), "server {{server}}, {{direction}}"),
        presence=Presence.SERVERS,
    ),
    lines(
        "Connected workers",
        "Workers with an open connection, by server.",
        "none",
        Target(f"max by (server) ({of('paceline_server_connected_workers')})", "server {{server}}"),
    ),
)
TABLES = (
    lines(
        "Pull latency",
        "Time from a worker's request for rows until all servers have answered: 99th percentile and mean.",
        "s",
        Target(f"histogram_quantile(0.99, {rate(of(f'{PULL_LATENCY}_bucket'), 'le')})", "99 %"),
        Target(mean(PULL_LATENCY), "mean"),
        presence=Presence.PULLS,
    ),
    lines(
        "Rows per second",
        "Rows that the workers pull from and push to each server. A row counts once in each request.",
        "cps",
        Target(rate(of("paceline_server_table_rows_total"), "server", "direction"), "server {{server}}, {{direction}}"),
        presence=Presence.TABLES,
    ),
    lines(
        "Load by server",
        "Time that each server spends on updates and pulls, per second. Pulls can overlap, so it can exceed 100 %.",
        "percentunit",
        Target(f"{rate(of(f'{APPLY}_sum'), 'server')} + {rate(of(f'{PULL}_sum'), 'server')}", "server {{server}}"),
        presence=Presence.TABLES,
        runbook="PacelineServerSaturated",
    ),
)
SAFETY = (
    lines(
        "Where the time went",
        "Fraction of the last hour that was lost, by reason; the rest was productive.",
        "percentunit",
        Target(f"max by (reason) ({of('training_reason:paceline_lost:ratio1h')})", "{{reason}}"),
        stacked=True,
        overrides=coloured(palette.ALL),
        runbook="PacelineGoodputLow",
    ),
    lines(
        "Restarts",
        "Restarts since the training started, by role and reason.",
        "none",
        Target(f"max by (role, reason) ({RESTARTS})", "{{role}}: {{reason}}"),
        presence=Presence.TROUBLE,
        runbook="PacelineRestartLoop",
    ),
    lines(
        "Rejected peers",
        "Connections that the servers closed because of what the peer sent, by reason, since they started.",
        "none",
        Target(total(of("paceline_server_peers_rejected_total"), "reason"), "{{reason}}"),
        presence=Presence.TROUBLE,
        runbook="PacelinePeersRejected",
    ),
    lines(
        "Age of the newest checkpoint",
        "Time since the latest checkpoint was saved. A restart would repeat this work.",
        "s",
        Target(f"time() - max({of('paceline_checkpoint_last_success_timestamp_seconds')})", "age"),
        presence=Presence.SAVES,
        runbook="PacelineCheckpointStale",
    ),
    lines(
        "Time to save and to restore",
        "Time to save a checkpoint in the background, and to load one on resume.",
        "s",
        Target(mean("paceline_checkpoint_duration_seconds", "op"), "{{op}}"),
        presence=Presence.SAVES,
    ),
    lines(
        "Size of the newest checkpoint",
        "Total size of the checkpoint's files.",
        "bytes",
        Target(f"max({of('paceline_checkpoint_bytes')})", "size"),
        presence=Presence.SAVES,
    ),
    lines(
        "Checkpoints that failed",
        "Checkpoints that could not be saved or were skipped as corrupt, by reason, since the servers started.",
        "none",
        Target(total(of("paceline_checkpoint_failures_total"), "op", "reason"), "{{op}}: {{reason}}"),
        presence=Presence.TROUBLE,
        runbook="PacelineCheckpointStale",
    ),
)
