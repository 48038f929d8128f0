"""The training dashboard: health, slow workers and their causes. Less common details are collapsed."""

from charts.dashboards import details, diagnosis
from charts.dashboards.layout import Dashboard, Mark, Row, Variable, restarts
from charts.dashboards.queries import (
    NAMESPACES,
    TRAINING,
    TWO_SCRAPES,
    WHOLE,
    Presence,
    Target,
    averaged,
    counted,
    of,
    own,
    within,
)

MANY = 256  # workers; a heatmap with more rows is unreadable
LAG_SHARE = averaged(of("training_worker:paceline_lag_share:ratio5m"))
OWN = own(window=WHOLE)
KNOWN = f"last_over_time({within('paceline_training_info')}{WHOLE})"
SCRAPED = f"last_over_time({within('paceline_build_info')}{WHOLE})"  # there is no operator in a local run

CHOICES = (
    Variable(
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
    ),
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
        f"Every worker that causes waiting, or none if there are more than {MANY}.",
        Target(f"{LAG_SHARE} and on () (count({LAG_SHARE}) <= {MANY})", presence=Presence.FEW),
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
    description="One training: is it healthy, which worker makes the others wait, and why.",
    variables=(*CHOICES, *HIDDEN),
    rows=(
        Row("What slows it down?", diagnosis.FINDINGS),
        Row("Is it healthy?", diagnosis.HEALTHY),
        Row("Is it progressing?", details.PROGRESS),
        Row("Who is slow?", diagnosis.SLOW),
        Row("Why?", diagnosis.WHY),
        Row("Why? Details", diagnosis.MORE, collapsed=True),
        Row("GPUs", details.GPU, collapsed=True),
        Row("Is it learning?", details.LEARNING, collapsed=True),
        Row("Local steps", details.MERGING, collapsed=True),
        Row("Servers", details.SERVING, collapsed=True),
        Row("Embedding tables", details.TABLES, collapsed=True),
        Row("Safety", details.SAFETY, collapsed=True),
    ),
    marks=(restarts(NAMESPACES, TRAINING), WORKER_RESTARTS, NOT_FINITE),
)
