"""Turn summed losses into findings: decide which workers are at fault, and word the evidence and the advice."""

import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from paceline_core.diagnosis.baseline import lower_quartile
from paceline_core.diagnosis.findings import MACHINE_CAUSES, Cause, Finding
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.diagnosis.slowdowns import Slowdown
from paceline_core.diagnosis.what_if import PER_WORKER, Losses

MIN_COST = 0.05
# Every training has an exchange and some jitter, so these causes need a higher cost.
MIN_COSTS = {Cause.COMMUNICATION: 0.2, Cause.SERVER: 0.2, Cause.UNKNOWN: 0.1}
# A named worker exceeds the others by these seconds per step, and by this share of the worst worker's excess.
MIN_EXCESS = 0.001
SHARE_OF_WORST = 0.25
THROTTLED = 0.1  # The share of throttled periods above which a CPU limit is evidence.
# What a loss means if it moves from worker to worker.
WITHOUT_WORKER = {Cause.COMPUTE: Cause.UNKNOWN, Cause.SEND: Cause.COMMUNICATION}

PARTS = {
    Cause.COMPUTE: "compute",
    Cause.DATA: "data loading",
    Cause.SEND: "sending and receiving",
    Cause.GARBAGE_COLLECTION: "garbage collection",
    Cause.BETWEEN_STEPS: "the script's work between steps",
    Cause.COMMUNICATION: "the exchange of gradients",
    Cause.SERVER: "the slowest server's work",
}
OF_NOBODY = {
    Cause.UNEVEN_BATCHES: "whoever has the largest input is last, by {} per step",
    Cause.UNEVEN_STAGES: "one pipeline stage after another is last, by {} per step",
    Cause.GARBAGE_COLLECTION: "Python's garbage collector holds up the workers for {} per step",
    Cause.BETWEEN_STEPS: "the script's occasional work between steps takes {} per step on average",
    Cause.UNKNOWN: "one worker after another is last, by {} per step, and the measurements do not say why",
}
ADVICE = {
    Cause.COMPUTE: "Check what changed at that step: the script's work, or the load and cooling of the nodes.",
    Cause.DATA: "Raise the DataLoader's num_workers, so that it loads the next batches during the step.",
    Cause.SEND: "Check the node's network link, and what else uses it.",
    Cause.UNEVEN_BATCHES: "Give the workers equal work in each step with paceline.shard(loader, lengths=...).",
    Cause.UNEVEN_STAGES: "Move layers from this stage to the others.",
    Cause.GARBAGE_COLLECTION: (
        "Make all workers collect together and rarely, with workers.collectGarbageEverySteps instead of gc.collect()."
    ),
    Cause.BETWEEN_STEPS: "Save, log and evaluate less often, or in the background.",
    Cause.COMMUNICATION: "Do more work per exchange, with larger batches or gradient accumulation.",
    Cause.SERVER: "Give the servers more CPUs, or raise parameterServer.replicas.",
    Cause.UNKNOWN: "Record a few steps with paceline profile, and compare the slow ones with the others.",
}
SLOW_MACHINE = "Check what else runs on the node, or move the worker; workers.replaceStragglers does that by itself."
RAISE_CPU_LIMIT = "Raise the pod's CPU limit, or remove it and keep the request."
COOL_GPU = "Check the GPU's cooling and power limit with nvidia-smi -q."


def explain(losses: Losses, facts: Sequence[WorkerFacts], slowdowns: Mapping[Cause, Slowdown]) -> list[Finding]:
    """Return the findings, the most costly first. `facts` is indexed by rank."""
    if losses.seconds <= 0:
        return []
    findings = []
    remaining = Counter(losses.shared)
    for cause in PER_WORKER:
        gaps = _at_fault(losses, cause, facts)
        seconds = sum(losses.lost[cause][worker] for worker in gaps)
        if seconds >= MIN_COST * losses.seconds:
            findings.append(_of_workers(losses, cause, gaps, seconds, facts))
        else:
            seconds = 0.0
        remaining[WITHOUT_WORKER.get(cause, cause)] += sum(losses.lost[cause]) - seconds  # type: ignore[assignment]
    for cause, seconds in remaining.items():
        slowdown = slowdowns.get(cause)
        if seconds >= (MIN_COST if slowdown else MIN_COSTS.get(cause, MIN_COST)) * losses.seconds:
            findings.append(_of_nobody(losses, cause, seconds, slowdown))
    return sorted(findings, key=lambda finding: -finding.cost)


def main_cause(worker: int, *periods: Losses) -> Cause:
    """Return the cause through which a worker has cost the most time, in the first period in which it cost any."""
    for losses in periods:
        lost = {cause: losses.lost[cause][worker] for cause in PER_WORKER}
        if max(lost.values()) > 0:
            return max(lost, key=lost.__getitem__)
    return Cause.UNKNOWN


def _at_fault(losses: Losses, cause: Cause, facts: Sequence[WorkerFacts]) -> dict[int, float]:
    """Return the workers that have this cause more than the others, with their mean excess over those per step."""
    if cause is Cause.UNEVEN_BATCHES:
        return {}
    means = [total / losses.steps for total in losses.excess[cause]]
    variances = [
        max(0.0, total / losses.steps - mean * mean) for total, mean in zip(losses.squares[cause], means, strict=True)
    ]
    # Only the first stage of a pipeline may load data, so a machine is compared with those of its own stage.
    groups = [each.stage if cause in MACHINE_CAUSES else 0 for each in facts]
    peers = defaultdict[int, list[float]](list)
    for group, mean in zip(groups, means, strict=True):
        peers[group].append(mean)
    usual = {group: lower_quartile(values) for group, values in peers.items()}
    gaps = [mean - usual[group] for group, mean in zip(groups, means, strict=True)]
    usual_variance = statistics.median(variances)
    least = max(MIN_EXCESS, MIN_COST * losses.seconds / losses.steps, SHARE_OF_WORST * max(gaps))
    # The largest of n random gaps is about sqrt(2 ln n) standard errors. A script's own work is never chance.
    errors = 0.0 if cause is Cause.BETWEEN_STEPS else 1 + math.sqrt(2 * math.log(len(means)))
    return {
        worker: gap
        for worker, (gap, variance) in enumerate(zip(gaps, variances, strict=True))
        if gap >= max(least, errors * math.sqrt((variance + usual_variance) / losses.steps))
    }


def _of_workers(
    losses: Losses, cause: Cause, gaps: Mapping[int, float], seconds: float, facts: Sequence[WorkerFacts]
) -> Finding:
    worst = facts[max(gaps, key=gaps.__getitem__)]
    gap = statistics.fmean(gaps.values())
    advice = SLOW_MACHINE if cause is Cause.COMPUTE else ADVICE[cause]
    stage = worst.stage if cause is Cause.UNEVEN_STAGES else None
    if stage is not None:
        evidence = f"pipeline stage {stage} computes {_duration(max(gaps.values()))} longer per step than the others"
    else:
        evidence = f"{PARTS[cause]} takes {_duration(gap)} longer per step than on the other workers"
    if cause is Cause.COMPUTE and losses.compute > 0:
        evidence += f" ({1 + gap * losses.steps / losses.compute:.1f} times as long)"
    if cause in MACHINE_CAUSES and (worst.throttled or 0.0) >= THROTTLED:
        evidence += f", and the CPU limit throttles it in {worst.throttled:.0%} of the scheduler's periods"
        advice = RAISE_CPU_LIMIT
    elif cause is Cause.COMPUTE and worst.gpu_limits:
        evidence += f", and the GPU is held at {worst.gpu_clock} MHz by {' and '.join(worst.gpu_limits)}"
        advice = COOL_GPU
    nodes = {facts[worker].node for worker in gaps}
    node = nodes.pop() if len(nodes) == 1 else None
    return Finding(cause, tuple(gaps), node, _cost(losses, seconds), evidence, advice, stage)


def _of_nobody(losses: Losses, cause: Cause, seconds: float, slowdown: Slowdown | None) -> Finding:
    if slowdown is not None:
        evidence = f"since step {slowdown.step}, {PARTS[cause]} takes {_duration(slowdown.after)} per step"
        evidence += f" instead of {_duration(slowdown.before)}"
    elif cause in OF_NOBODY:
        evidence = OF_NOBODY[cause].format(_duration(seconds / losses.steps))
    else:
        evidence = f"{PARTS[cause]} holds up all workers for {_duration(seconds / losses.steps)} per step"
    since = slowdown.step if slowdown else None
    return Finding(cause, (), None, _cost(losses, seconds), evidence, ADVICE[cause], since_step=since)


def _cost(losses: Losses, seconds: float) -> float:
    return min(1.0, seconds / losses.seconds)


def _duration(seconds: float) -> str:
    return f"{seconds * 1e3:.1f} ms" if seconds < 1 else f"{seconds:.1f} s"
