"""Word a loss as a finding. The advice follows from what was seen, and never repeats what is already set."""

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from paceline_core.diagnosis import samples
from paceline_core.diagnosis.findings import MACHINE_CAUSES, Cause, Finding
from paceline_core.diagnosis.measurements import WorkerFacts, reporting
from paceline_core.diagnosis.samples import Activity, Line, Lines
from paceline_core.diagnosis.slowdowns import Slowdown
from paceline_core.diagnosis.what_if import Losses

POWER_LIMIT = "its power limit"  # As workers report it in `gpu_limits`.
CONTENDED = 0.15  # The share of its time that a thread waits for a CPU above which that is evidence.
CLOCK_SHARE = 0.25  # A GPU's lower clock is evidence if it explains this share of the extra compute.
NAMED_SHARE = 0.15  # A named line has at least this share of its finding's time,
NAMED_COST = 0.03  # and this share of the step.

PARTS = {
    Cause.COMPUTE: "compute",
    Cause.DATA: "data loading",
    Cause.SEND: "sending and receiving",
    Cause.GARBAGE_COLLECTION: "garbage collection",
    Cause.BETWEEN_STEPS: "the script's work between steps",
    Cause.SCRIPT: "the script's own code",
    Cause.COMMUNICATION: "the exchange of gradients",
    Cause.SERVER: "the slowest server's work",
}
OF_NOBODY = {
    Cause.UNEVEN_BATCHES: "whoever has the largest input is last, by {} per step",
    Cause.UNEVEN_STAGES: "one pipeline stage after another is last, by {} per step",
    Cause.GARBAGE_COLLECTION: "Python's garbage collector holds up the workers for {} per step",
    Cause.BETWEEN_STEPS: "the script's work between steps takes {} per step on average",
    Cause.SCRIPT: "the script's own code takes {} per step",
    Cause.UNKNOWN: "one worker after another is last, by {} per step",
}
ADVICE = {
    Cause.COMPUTE: "Check what changed at that step: the script's work, or the load and cooling of the nodes.",
    Cause.SEND: "Check the node's network link, and what else uses it.",
    Cause.UNEVEN_STAGES: "Move layers from this stage to the others.",
    Cause.BETWEEN_STEPS: "Do this work less often or in the background. If it prepares batches, move it to the loader.",
    Cause.SCRIPT: "Do this work less often, in the background, or with tensor operations.",
    Cause.SERVER: "Give the servers more CPUs, or raise parameterServer.replicas.",
    Cause.UNKNOWN: "Record a few steps with paceline profile, and compare the slow ones with the others.",
}
VECTORIZE = "Replace this Python code with a few operations on whole tensors, or compute its result once."
SLOW_MACHINE = "Check what else runs on the node, or move the worker."
RAISE_CPU_LIMIT = "Raise the pod's CPU limit, or remove it and keep the request."
COOL_GPU = "Check the GPU's cooling and power limit with nvidia-smi -q."


@dataclass(frozen=True)
class Loss:
    """The seconds that one cause has cost, and the lines on which they were sampled, in seconds per step."""

    cause: Cause
    seconds: float
    lines: Lines = field(default_factory=dict)
    gaps: Mapping[int, float] = field(default_factory=dict)  # The workers at fault, with their excess per step.
    slowdown: Slowdown | None = None
    setting: tuple[str, str] | None = None  # The evidence and the advice, if a setting is the cause.


def finding(loss: Loss, losses: Losses, facts: Sequence[WorkerFacts]) -> Finding:
    """Return the finding for one part of these losses."""
    worst = max(loss.gaps, key=loss.gaps.__getitem__, default=None)
    own = facts[reporting(facts)[0] if worst is None else worst]
    per_step = loss.seconds / losses.steps
    line, seconds = next(iter(samples.by_location(loss.lines)), (None, 0.0))
    if seconds < max(NAMED_SHARE * sum(loss.lines.values()), NAMED_COST * losses.seconds / losses.steps):
        line = None
    if loss.setting is not None:
        evidence, advice = loss.setting
    elif loss.gaps:
        evidence, advice = _of_workers(loss, losses, own, facts, _advice(loss, line, own))
    else:
        evidence, advice = _of_nobody(loss, per_step, own), _advice(loss, line, own)
    if line is not None:
        share = min(1.0, min(seconds, per_step) * losses.steps / losses.seconds)
        evidence += f"; {line.location}, takes {share:.0%} of a step" + (f" in {line.call}" if line.call else "")
    nodes = {facts[worker].node for worker in loss.gaps}
    return Finding(
        loss.cause,
        tuple(loss.gaps),
        nodes.pop() if len(nodes) == 1 else None,
        min(1.0, loss.seconds / losses.seconds),
        evidence,
        advice,
        stage=own.stage if loss.gaps and loss.cause is Cause.UNEVEN_STAGES else None,
        since_step=loss.slowdown.step if loss.slowdown else None,
        location=line.location if line else None,
        worst=worst,
    )


def duration(seconds: float) -> str:
    """Format a duration."""
    return f"{seconds * 1e3:.1f} ms" if seconds < 1 else f"{seconds:.1f} s"


def _of_workers(
    loss: Loss, losses: Losses, worst: WorkerFacts, facts: Sequence[WorkerFacts], advice: str
) -> tuple[str, str]:
    cause = loss.cause
    gap = statistics.fmean(loss.gaps.values())
    if cause is Cause.UNEVEN_STAGES:
        longer = duration(max(loss.gaps.values()))
        return f"pipeline stage {worst.stage} computes {longer} longer per step than the others", advice
    evidence = f"{PARTS[cause]} takes {duration(gap)} longer per step than on the other workers"
    if cause is Cause.COMPUTE and losses.compute > 0:
        evidence += f" ({1 + gap * losses.steps / losses.compute:.1f} times as long)"
    if cause in MACHINE_CAUSES and worst.is_throttled:
        throttled = f"the CPU limit throttles it in {worst.throttled:.0%} of the scheduler's periods"
        return f"{evidence}, and {throttled}", RAISE_CPU_LIMIT
    if cause is not Cause.COMPUTE:
        return evidence, advice
    clocks = [each.gpu_clock for rank, each in enumerate(facts) if each.gpu_clock and rank not in loss.gaps]
    if held := _held_clock(worst, clocks, gap * losses.steps / losses.compute if losses.compute > 0 else 0.0):
        return f"{evidence}, and {held}", COOL_GPU
    if worst.cpu.waiting >= CONTENDED:
        evidence += f", and it waits for a CPU for {worst.cpu.waiting:.0%} of the time"
    return evidence, SLOW_MACHINE


def _held_clock(worker: WorkerFacts, others: Sequence[int], extra: float) -> str | None:
    """Describe what holds a GPU's clock down, if that can explain its `extra` share of compute time.

    A healthy GPU under load is often at its power limit, so that alone is no evidence without the others' clocks.
    """
    if not (worker.gpu_limits and worker.gpu_clock):
        return None
    held = f"the GPU is held at {worker.gpu_clock} MHz by {' and '.join(worker.gpu_limits)}"
    if not others:
        return None if worker.gpu_limits == (POWER_LIMIT,) else held
    usual = statistics.median_low(others)
    return (
        f"{held}, while the others run at {usual} MHz" if usual / worker.gpu_clock - 1 > CLOCK_SHARE * extra else None
    )


def _of_nobody(loss: Loss, per_step: float, facts: WorkerFacts) -> str:
    cause = loss.cause
    if cause is Cause.SERVER and facts.slowest_server is not None:
        part = f"the work of ps-{facts.slowest_server}, the slowest server,"
    else:
        part = PARTS.get(cause, "")
    if (slowdown := loss.slowdown) is not None:
        part = part if slowdown.cause is cause else PARTS[slowdown.cause]
        times = f"{duration(slowdown.after)} per step instead of {duration(slowdown.before)}"
        return f"since step {slowdown.step}, {part} takes {times}"
    if cause not in OF_NOBODY:
        return f"{part} holds up all workers for {duration(per_step)} per step"
    evidence = OF_NOBODY[cause].format(duration(per_step))
    if cause is Cause.UNKNOWN and facts.cpu.waiting >= CONTENDED:
        return f"{evidence}, and other programs keep them waiting for a CPU"
    return evidence + ", and the measurements do not say why" * (cause is Cause.UNKNOWN)


def _advice(loss: Loss, line: Line | None, facts: WorkerFacts) -> str:
    script = facts.script
    match loss.cause:
        case Cause.DATA:
            return _for_loader(loss.lines, facts)
        case Cause.GARBAGE_COLLECTION if line is not None and line.call == "gc.collect":
            return "Remove this call of gc.collect(), or make it rarely and in the same step on all workers."
        case Cause.GARBAGE_COLLECTION if facts.is_observed:
            return "Call gc.disable(), and gc.collect() in the same step on all workers, such as every hundredth."
        case Cause.UNKNOWN if facts.is_observed:
            return "Record a few steps with torch.profiler, and compare the slow ones with the others."
        case Cause.GARBAGE_COLLECTION if script.collects_together:
            return "Raise workers.collectGarbageEverySteps, or keep fewer Python objects."
        case Cause.GARBAGE_COLLECTION:
            return "Make all workers collect together and rarely, with workers.collectGarbageEverySteps."
        case Cause.UNEVEN_BATCHES if script.shards_data and not script.balances_lengths:
            return "Give the workers equal work in each step with paceline.shard(loader, lengths=...)."
        case Cause.UNEVEN_BATCHES if script.balances_lengths:
            return "Check that the lengths given to paceline.shard() match the work, or split the longest samples."
        case Cause.UNEVEN_BATCHES:
            return "Give the workers equal work in each step, with a sampler that groups the samples by length."
        case Cause.COMMUNICATION:
            accumulation = "more accumulation steps" if script.backward_passes > 1 else "gradient accumulation"
            return f"Do more work per exchange, with larger batches or {accumulation}."
        case Cause.SCRIPT if line is not None and line.activity is Activity.PYTHON_LOOP:
            return VECTORIZE
    return ADVICE[loss.cause]


def _for_loader(lines: Lines, facts: WorkerFacts) -> str:
    totals = samples.summed(*({line.activity: seconds} for line, seconds in lines.items()))
    activity = max(totals, key=totals.__getitem__, default=None)
    processes = facts.script.loader_processes
    if activity is Activity.STARTING_LOADER and facts.script.has_persistent_loader:
        return "The loader's processes start again and again. Create the DataLoader once, before the loop."
    if activity is Activity.STARTING_LOADER:
        return "The loader's processes start again in each epoch. Set the DataLoader's persistent_workers=True."
    if activity in (Activity.AWAITING_LOADER, Activity.FETCHING) and facts.cpu.waiting >= CONTENDED:
        return "No CPU is free for loading. Make a sample cheaper to load, or give the workers more CPUs."
    if activity is Activity.AWAITING_LOADER:
        above = f" above {processes}" if processes else ""
        return f"Raise the DataLoader's num_workers{above}, or make a sample cheaper to load."
    if activity is Activity.FETCHING:
        return "Set the DataLoader's num_workers, so that it loads the next batches during the step."
    return "Load the next batches during the step, as a DataLoader does with enough num_workers."
