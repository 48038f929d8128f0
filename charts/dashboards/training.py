"""The training dashboard: health, slow workers and their causes. Less common details are collapsed."""

from charts.dashboards import details, diagnosis, gpus, overview
from charts.dashboards.layout import NAMESPACE, Dashboard, Mark, Row, Variable, restarts
from charts.dashboards.queries import (
    MANY,
    NAMESPACES,
    TRAINING,
    TWO_SCRAPES,
    WHOLE,
    Presence,
    Target,
    averaged,
    counted,
    latency,
    of,
    own,
    within,
)

LATENCY = latency(window=WHOLE)
LAG_SHARE = averaged(of("training_worker:paceline_lag_share:ratio5m"))
OWN = own(window=WHOLE)
KNOWN = f"last_over_time({within('paceline_training_info')}{WHOLE})"
SCRAPED = f"last_over_time({within('paceline_build_info')}{WHOLE})"  # there is no operator in a local run

CHOICES = (
    NAMESPACE,
    Variable(
        "training",
        "Training",
        "Trainings in the selected time range, including finished ones. If several share a name, select a namespace.",
        Target(f"group by (training) ({KNOWN} or {SCRAPED})"),
        label="training",
    ),
    Variable(
        "worker",
        "Worker",
        "The worker shown in per-worker panels, slowest first.",
        Target(f"sort_desc({OWN})", presence=Presence.WORKERS),
        label="worker",
        ranked=True,
    ),
)
HIDDEN = (
    Variable(
        "lagging",
        "Make the others wait",
        "The ten workers that cause the most waiting in the selected time range.",
        Target(f"topk(10, {LAG_SHARE})", presence=Presence.ROUNDS),
        label="worker",
        hidden=True,
    ),
    Variable(
        "each",
        "Each worker",
        f"Every worker or, among more than {MANY}, the five with the highest and the lowest gradient latency.",
        Target(f"{LATENCY} and on () (count({LATENCY}) <= {MANY}) or topk(5, {LATENCY}) or bottomk(5, {LATENCY})"),
        label="worker",
        hidden=True,
    ),
    Variable(
        "slowest",
        "Slowest",
        "The ten workers with the longest step time, excluding waits, in the selected time range.",
        Target(f"topk(10, {OWN})", presence=Presence.WORKERS),
        label="worker",
        hidden=True,
    ),
    Variable(
        "typical",
        "Typical",
        "The worker with the median step time, excluding waits, in the selected time range.",
        Target(f"bottomk(1, abs({OWN} - on () group_left () quantile(0.5, {OWN})))", presence=Presence.WORKERS),
        label="worker",
        hidden=True,
    ),
)
WORKER_RESTARTS = Mark(
    "Worker restarts",
    "worker {{worker}} restarted",
    Target(f"resets({of('paceline_worker_steps_total')}{TWO_SCRAPES}) > 0", presence=Presence.TROUBLE),
)
NOT_FINITE = Mark(
    "Not finite",
    "worker {{worker}}: the {{where}} was not finite",
    counted(of("paceline_worker_nonfinite_total")),
)

DASHBOARD = Dashboard(
    name="training",
    title="Training",
    description="One training: is it healthy, is it progressing, who is slow, and why.",
    variables=(*CHOICES, *HIDDEN),
    rows=(
        Row("Is it healthy?", overview.HEALTHY),
        Row("Is it progressing?", overview.PROGRESSING),
        Row("Who is slow?", (*overview.SLOW, *diagnosis.WAITING)),
        Row("Why?", diagnosis.WHY),
        Row("Why? Details", diagnosis.MORE, collapsed=True),
        Row("GPUs", gpus.GPUS, collapsed=True),
        Row("Gradients", details.GRADIENTS, collapsed=True),
        Row("Local steps", details.MERGING, collapsed=True),
        Row("Servers", details.SERVING, collapsed=True),
        Row("Embedding tables", details.TABLES, collapsed=True),
        Row("Safety", details.SAFETY, collapsed=True),
    ),
    marks=(restarts(NAMESPACES, TRAINING), WORKER_RESTARTS, NOT_FINITE),
)
