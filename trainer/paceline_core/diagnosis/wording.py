"""Write the text of a finding about lost time."""

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import replace

from paceline_core import statements
from paceline_core.diagnosis import account, remedies, samples
from paceline_core.diagnosis.findings import MACHINE_CAUSES, Finding, FindingCause
from paceline_core.diagnosis.losses import Kind, LostTime, Period
from paceline_core.diagnosis.measurements import Phase, WorkerFacts, reporting
from paceline_core.diagnosis.remedies import Seen
from paceline_core.diagnosis.samples import Activity, CodeLine, Stack
from paceline_core.diagnosis.what_if import TimeLosses
from paceline_core.statements import Statement

POWER_LIMIT = "its power limit"  # As workers report it in `gpu_limits`.
CLOCK_SHARE = 0.25  # A GPU's lower clock is evidence if it explains this share of the extra compute.
SAME_TIME = 0.1  # Beyond this difference, the latest growth does not explain a finding's cost.
NAMED_SHARE = 0.15  # A named line has at least this share of its finding's time,
NAMED_COST = 0.03  # and this share of the step.

PARTS: dict[FindingCause | Kind, str] = {
    FindingCause.COMPUTE: "compute",
    FindingCause.DATA: "data loading",
    FindingCause.SEND: "sending and receiving",
    FindingCause.GARBAGE_COLLECTION: "garbage collection",
    FindingCause.BETWEEN_STEPS: "the script's work between steps",
    FindingCause.SCRIPT: "the script's own code",
    FindingCause.COMMUNICATION: "the exchange of gradients",
    FindingCause.SERVER: "the slowest server's work",
    Kind.COLLECTIVES: "waiting in the script's own collectives",
    Kind.SHARDS: "gathering and reducing the model's shards",
    Kind.STREAMS: "waiting for the GPU's other streams",
}
GROWN_PHASES: dict[Phase | None, str] = {Phase.BACKWARD: "the backward pass", Phase.UPDATE: "the optimizer"}
OF_NOBODY: dict[FindingCause | Kind, str] = {
    FindingCause.UNEVEN_BATCHES: "whoever has the largest input is last, by {} per step",
    FindingCause.UNEVEN_STAGES: "one pipeline stage after another is last, by {} per step",
    FindingCause.GARBAGE_COLLECTION: "Python's garbage collector holds up the workers for {} per step",
    FindingCause.BETWEEN_STEPS: "the script's work between steps takes {} per step on average",
    FindingCause.SCRIPT: "the script's own code takes {} per step",
    FindingCause.UNKNOWN: "one worker after another is last, by {} per step",
    Kind.ANOMALY_DETECTION: (
        "autograd's anomaly detection takes {} per step, plus checks in the backward pass that often cost much more"
    ),
    Kind.COMPILING: "torch.compile compiles again after the first steps, for {} per step on average",
    Kind.LAUNCHING: "the GPU waits for the host to launch its operators for {} per step",
    Kind.STREAMS: "waiting for the GPU's other streams takes {} per step on average",
    Kind.NEEDLESS_EXCHANGES: (
        "the gradients are exchanged {script.exchanges} times in each step, and not only after the last backward pass"
    ),
}
# The first that holds follows the measured time.
REASONS: tuple[Statement[Seen], ...] = (
    Statement(
        ", and the CPU limit throttles it in {0.facts.throttled:.0%} of the scheduler's periods",
        lambda seen: seen.loss.cause in MACHINE_CAUSES and seen.is_throttled,
    ),
    Statement(
        ", and it waits for a CPU for {0.facts.cpu.waiting:.0%} of the time",
        lambda seen: seen.subject is FindingCause.COMPUTE and seen.is_contended,
    ),
    Statement(
        ", and they wait for a CPU for {0.facts.cpu.waiting:.0%} of the time",
        lambda seen: seen.subject is FindingCause.UNKNOWN and seen.facts.cpu.is_contended and not seen.facts.blind_spot,
    ),
    Statement(
        ", although the loader's processes keep up",
        lambda seen: seen.subject is FindingCause.DATA and seen.mostly(Activity.IDLE_LOADER),
    ),
    Statement(
        ", and no CPU is free for loading",
        lambda seen: (
            seen.subject is FindingCause.DATA and seen.lacks_cpus and not seen.mostly(Activity.STARTING_LOADER)
        ),
    ),
)


def finding(loss: LostTime, period: Period) -> Finding:
    """Build the finding, with its evidence and advice, for one source of lost time in a period."""
    losses, facts = period.losses, period.facts
    worst = max(loss.gaps, key=loss.gaps.__getitem__, default=None)
    rank = reporting(facts)[0] if worst is None else worst
    own = facts[rank]
    per_step = loss.seconds / losses.steps
    step = losses.seconds / losses.steps
    line, seconds = next(iter(samples.by_location(loss.lines)), (None, 0.0))
    if seconds < max(NAMED_SHARE * sum(loss.lines.values()), NAMED_COST * step) or loss.kind is Kind.ANOMALY_DETECTION:
        line = None
    evidence, kind = (
        _of_workers(loss, losses, own, facts) if loss.gaps else (_of_nobody(loss, per_step, own), loss.kind)
    )
    evidence = evidence if len(facts) > 1 else evidence.replace("holds up all workers for", "takes")
    seen = Seen(replace(loss, kind=kind), min(1.0, per_step / step), step, line, own)
    advice, gain = remedies.advice(seen)
    evidence += statements.first(REASONS, seen)
    grown = loss.slowdown
    if grown and not grown.is_steady and not math.isclose(grown.after - grown.before, per_step, rel_tol=SAME_TIME):
        evidence += f"; over all these steps, it costs {duration(per_step)} of a mean step of {duration(step)}"
    if line is not None:
        share = min(seen.cost, seconds / step)
        call = _call(line, period.stacks(rank))
        evidence += f"; {line.location}, takes {share:.0%} of a step" + (f" in {call}" if call else "")
    nodes = {facts[worker].node for worker in loss.gaps}
    return Finding(
        loss.cause,
        tuple(loss.gaps),
        nodes.pop() if len(nodes) == 1 else None,
        seen.cost,
        evidence,
        advice,
        stage=own.stage if loss.gaps and loss.cause is FindingCause.UNEVEN_STAGES else None,
        since_step=loss.slowdown.step if loss.slowdown else None,
        location=line.location if line else None,
        worst=worst,
        gain=gain,
    )


def duration(seconds: float) -> str:
    """Format a duration."""
    return f"{seconds * 1e3:.1f} ms" if seconds < 1 else f"{seconds:.1f} s"


def _call(line: CodeLine, stacks: Mapping[Stack, float]) -> str:
    """Return the deepest function called from a line that accounts for most of that line's time."""
    assert line.location is not None, "only a named line has a call"
    frame = f"{line.location.function} ({line.location.file}:{line.location.line})"
    under = {
        stack: seconds
        for stack, seconds in stacks.items()
        if (samples.PARTS[stack.phase], stack.activity) == (line.part, line.activity) and frame in stack.frames
    }
    function, place = account.main_function(under)
    return function if frame.endswith(f"({place})") and function != line.location.function else line.call


def _of_workers(
    loss: LostTime, losses: TimeLosses, worst: WorkerFacts, facts: Sequence[WorkerFacts]
) -> tuple[str, Kind | None]:
    cause = loss.cause
    gap = statistics.fmean(loss.gaps.values())
    if cause is FindingCause.UNEVEN_STAGES:
        longer = duration(max(loss.gaps.values()))
        return f"pipeline stage {worst.stage} computes {longer} longer per step than the others", None
    evidence = f"{PARTS[cause]} takes {duration(gap)} longer per step than on the other workers"
    if cause is FindingCause.COMPUTE and losses.compute > 0:
        evidence += f" ({1 + gap * losses.steps / losses.compute:.1f} times as long)"
    if cause is not FindingCause.COMPUTE or worst.is_throttled:
        return evidence, None
    clocks = [each.gpu_clock for rank, each in enumerate(facts) if each.gpu_clock and rank not in loss.gaps]
    if held := _held_clock(worst, clocks, gap * losses.steps / losses.compute if losses.compute > 0 else 0.0):
        return f"{evidence}, and {held}", Kind.HELD_CLOCK
    return evidence, None


def _held_clock(worker: WorkerFacts, others: Sequence[int], extra: float) -> str | None:
    """Describe what throttles a GPU's clock, if that can explain the `extra` share of compute time, or return None.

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


def _of_nobody(loss: LostTime, per_step: float, facts: WorkerFacts) -> str:
    subject = loss.kind or loss.cause
    cpu = facts.cpu
    if subject is Kind.TOO_FEW_CPUS:
        return (
            f"{_count(cpu.processes, 'process', 'processes')} with {_count(cpu.threads, 'thread', 'threads')} in each "
            f"worker must share {_count(cpu.available, 'CPU', 'CPUs')}, so a worker waits for a CPU for "
            f"{cpu.waiting:.0%} of the time"
        )
    part = PARTS.get(subject, "")
    if subject is FindingCause.SERVER and facts.slowest_server is not None:
        part = f"the work of ps-{facts.slowest_server}, the slowest server,"
    if subject is FindingCause.COMMUNICATION and facts.blind_spot:
        part = "waiting for one another"
    if part and (slowdown := loss.slowdown) is not None:
        part = part if slowdown.cause is loss.cause else PARTS[slowdown.cause]
        before, after = duration(slowdown.before), duration(slowdown.after)
        where = f", mostly in {GROWN_PHASES[slowdown.phase]}" if slowdown.is_in_torch else ""
        if slowdown.is_steady:
            return f"{part} grows steadily, from {before} to {after} per step{where}"
        return f"since step {slowdown.step}, {part} takes {after} per step instead of {before}{where}"
    if subject not in OF_NOBODY:
        return f"{part} holds up all workers for {duration(per_step)} per step"
    evidence = OF_NOBODY[subject].format(duration(per_step), script=facts.script)
    if subject is not FindingCause.UNKNOWN:
        return evidence
    if facts.blind_spot:
        return f"the workers' own work differs by {duration(per_step)} per step, but none is named: {facts.blind_spot}"
    return evidence if cpu.is_contended else f"{evidence}, and the measurements do not say why"


def _count(number: int, one: str, several: str) -> str:
    return f"{number} {one if number == 1 else several}"
