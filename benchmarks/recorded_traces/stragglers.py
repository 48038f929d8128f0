"""ByteDance's three traces of pipelines with stragglers, also with waits or stages hidden from the analysis.

* The communication that a variant sees is a rank's wait, and the rest is compute. Sampled steps count as consecutive.
* Nothing is recorded between a rank's last backward pass and its first reduction. That gap is taken for a synchronous
  collective: in SE, the last stage's ranks enter it 2.9 s apart and leave it within 2 ms.
* The hooks are assumed to declare a blind spot if they cannot time synchronous collectives or read the stages. They
  could not know of a single unseen wait. Each variant that hides something is shown both ways.
* A worker counts as wrongly blamed unless both it and the cause match the published ones.
"""

import json
import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from pyarrow import parquet

from paceline_core.diagnosis.analysis import Analysis
from paceline_core.diagnosis.findings import Finding, FindingCause, names
from paceline_core.diagnosis.measurements import Work, WorkerFacts

SOURCES = {"ByteDance-Seed/StragglerAnalysis": "8efcd7f"}
# The published causes. Workers are numbered among the recorded ranks.
CULPRITS = {
    "AR": (FindingCause.COMPUTE, range(1)),
    "ST": (FindingCause.UNEVEN_STAGES, range(6, 8)),
    "SE": (FindingCause.UNEVEN_STAGES, range(32, 64)),
}
GAP = "gap"
AFTER_GAP = "layernorm-grads-all-reduce"
POINT_TO_POINT = {"forward-send", "forward-recv", "backward-send", "backward-recv"}
BUCKETS = {"grads-reduce-scatter", "params-all-gather"}  # Asynchronous only if Megatron overlaps them.
ALL_WAITS = POINT_TO_POINT | BUCKETS | {GAP, AFTER_GAP, "embedding-grads-all-reduce", "optimizer-clip-main-grad"}


class Variant(NamedTuple):
    """The measurements that the hooks take of a job."""

    waits: set[str]
    knows_stages: bool = True
    declares_blind_spot: bool = False


VARIANTS = {
    "all waits seen": Variant(ALL_WAITS),
    "only the gap unseen": Variant(ALL_WAITS - {GAP}),
    "collectives unseen": Variant(POINT_TO_POINT, declares_blind_spot=True),
    "collectives unseen, except buckets": Variant(POINT_TO_POINT | BUCKETS, declares_blind_spot=True),
    "stages unknown": Variant(ALL_WAITS, knows_stages=False, declares_blind_spot=True),
}


class Operation(NamedTuple):
    """One operation of a rank, with times in seconds."""

    start: float
    end: float
    kind: str


class Trace(NamedTuple):
    """Each worker's pipeline stage, and its operations in each step."""

    stages: Sequence[int]
    steps: Mapping[int, Sequence[Sequence[Operation]]]


def rows(folder: Path) -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield "| trace | published cost | variant | blind spot | wrongly blamed | findings |"
    yield "|---|---|---|---|---|---|"
    data = folder / "StragglerAnalysis/data"
    for name, (cause, culprits) in CULPRITS.items():
        trace = _read(data / f"trace-{name}.parquet")
        cost = 1 - 1 / json.loads((data / f"result-{name}.json").read_text())["blocking_slowdown"]
        for title, variant in VARIANTS.items():
            assumed = variant.declares_blind_spot
            for declares in (assumed,) if variant == Variant(ALL_WAITS) else (assumed, not assumed):
                found = _findings(trace, variant, title if declares else "")
                wrong = {w for each in found for w in each.workers if each.cause != cause or w not in culprits}
                spot = ("declared" if declares else "none") + (" (assumed)" if declares == assumed else "")
                text = "; ".join(map(_describe, found)) or "none"
                yield f"| {name} | {cost:.1%} | {title} | {spot} | {len(wrong)} | {text} |"


def _describe(finding: Finding) -> str:
    return f"{finding.cause} {finding.cost:.1%}" + (f", {names(finding.workers)}" if finding.workers else "")


def _read(path: Path) -> Trace:
    stages = {}
    operations = defaultdict(list)
    for row in parquet.read_table(path).to_pylist():
        stages[row["rank"]] = row["stage"]
        start = row["start_ts"]
        operations[row["step"], row["rank"]].append(Operation(start, start + row["duration"], row["optype"]))
    for own in operations.values():
        start = max(each.end for each in own if each.kind in ("backward-compute", "backward-send"))
        own.append(Operation(start, min(each.start for each in own if each.kind == AFTER_GAP), GAP))
    ranks = sorted(stages)
    numbers = sorted({number for number, _ in operations})
    return Trace([stages[rank] for rank in ranks], {n: [operations[n, rank] for rank in ranks] for n in numbers})


def _findings(trace: Trace, variant: Variant, blind_spot: str) -> list[Finding]:
    stages = trace.stages if variant.knows_stages else [0] * len(trace.stages)
    analysis = Analysis([WorkerFacts(stage=stage, blind_spot=blind_spot, is_observed=True) for stage in stages])
    for number, step in trace.steps.items():
        wall = max(each.end for own in step for each in own) - min(each.start for own in step for each in own)
        waits = [covered((each.start, each.end) for each in own if each.kind in variant.waits) for own in step]
        analysis.add(number, {worker: Work(wall - wait, wait=wait) for worker, wait in enumerate(waits)})
    return analysis.overall_findings()


def covered(intervals: Iterable[tuple[float, float]]) -> float:
    """Return the length of the intervals' union."""
    total = 0.0
    reached = -math.inf
    for start, end in sorted(intervals):
        total += max(0.0, end - max(start, reached))
        reached = max(reached, end)
    return total
