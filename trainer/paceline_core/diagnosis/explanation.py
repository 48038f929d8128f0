"""Turn summed losses into findings: decide which workers are at fault, and which lines of code."""

import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from paceline_core.diagnosis import samples, wording
from paceline_core.diagnosis.baseline import lower_quartile
from paceline_core.diagnosis.findings import MACHINE_CAUSES, Finding, FindingCause
from paceline_core.diagnosis.losses import MIN_COST, LostTime, Period
from paceline_core.diagnosis.measurements import WorkerFacts, reporting
from paceline_core.diagnosis.samples import Activity, Lines, StepPart
from paceline_core.diagnosis.shared_losses import SharedLosses
from paceline_core.diagnosis.what_if import PER_WORKER, TimeLosses

# A named worker exceeds the others by these seconds per step, and by this share of the worst worker's excess.
MIN_EXCESS = 0.001
SHARE_OF_WORST = 0.25
SLOW_ALONE = 0.25  # A worker that nobody waits for is named from this excess, as a share of the step, at any cost.
CHANCE = 0.02  # Freezes are one worker's if chance would give it as many this rarely.
# What a loss means if it moves from worker to worker.
WITHOUT_WORKER = {FindingCause.COMPUTE: FindingCause.UNKNOWN, FindingCause.SEND: FindingCause.COMMUNICATION}
# A wait that is not measured looks like one of these.
NEEDS_ALL_WAITS = (FindingCause.COMPUTE, FindingCause.UNEVEN_STAGES)
OTHER_STREAMS = "the GPU waits for other streams, whose work is not timed"


def explain(period: Period) -> list[Finding]:
    """Return the findings, the most costly first."""
    losses = period.losses
    if losses.seconds <= 0:
        return []
    if _waits_for_streams(period):
        period = period._replace(facts=[replace(each, blind_spot=OTHER_STREAMS) for each in period.facts])
    found: list[LostTime] = []
    remaining = defaultdict[FindingCause, float](float, losses.shared)
    unsure = _with_unseen_waits(period)
    for cause in PER_WORKER:
        gaps = _at_fault(losses, cause, period.facts)
        if cause is FindingCause.COMPUTE:
            gaps = {worker: gap for worker, gap in gaps.items() if not _is_unlucky(period, worker, gap)}
        if unsure and cause in NEEDS_ALL_WAITS:
            gaps = {
                worker: gap for worker, gap in gaps.items() if cause is FindingCause.COMPUTE and worker not in unsure
            }
        seconds = sum(losses.lost[cause][worker] for worker in gaps)
        if seconds < MIN_COST * losses.seconds:
            least = math.inf if period.in_lockstep else SLOW_ALONE * losses.seconds / losses.steps
            gaps = {worker: gap for worker, gap in gaps.items() if gap >= least}
            seconds = sum(losses.lost[cause][worker] for worker in gaps)
        found += _of_workers(period, cause, gaps) if gaps else ()
        rest = FindingCause.UNKNOWN if unsure and cause in NEEDS_ALL_WAITS else WITHOUT_WORKER.get(cause, cause)
        remaining[rest] += sum(losses.lost[cause]) - seconds
    found += SharedLosses(period, remaining).notable()
    return sorted((wording.finding(loss, period) for loss in found), key=lambda finding: -finding.cost)


def _is_unlucky(period: Period, worker: int, gap: float) -> bool:
    """Return True if all workers wait for the CPUs of one busy node, and this one is late because it waits longer."""
    own = period.facts[worker]
    if not all(each.node == own.node and each.cpu.is_contended for each in period.facts):
        return False
    more = own.cpu.waiting - min(each.cpu.waiting for each in period.facts)
    return more * period.losses.seconds / period.losses.steps >= gap / 2


def _waits_for_streams(period: Period) -> bool:
    """Return True if some workers, but not all, spend much time waiting for another GPU stream.

    All workers would take part in a collective, so that stream must be computing or copying. Its time is measured as
    waiting, which would wrongly make the other workers look slow.
    """
    least = MIN_COST * period.losses.seconds / period.losses.steps
    lines = filter(None, map(period.lines, samples.spread_over(reporting(period.facts))))
    waits = [samples.select(each, [StepPart.WAIT], [Activity.STREAM]) for each in lines]
    unshared = (sum(own[line] for line in own if any(line not in other for other in waits)) for own in waits)
    return any(seconds >= least for seconds in unshared)


def _with_unseen_waits(period: Period) -> set[int]:
    """Return the workers whose compute time may include waits that were not measured.

    Pipelines often use their own communication. If most workers of a stage seem slow, they may only be waiting for the
    other stages.
    """
    facts = period.facts
    if any(each.blind_spot for each in facts):
        return set(range(len(facts)))
    sizes = Counter(each.stage for each in facts)
    slow = _at_fault(period.losses, FindingCause.COMPUTE, facts) if len(sizes) > 1 else {}
    counts = Counter(facts[worker].stage for worker in slow)
    return {worker for worker in slow if 2 * counts[facts[worker].stage] > sizes[facts[worker].stage]}


def _of_workers(period: Period, cause: FindingCause, gaps: Mapping[int, float]) -> Iterator[LostTime]:
    """Yield the time lost to the slow workers in `gaps`, with the lines on which they differ from the others.

    A worker whose extra compute time is in code that the others do not run is blamed on the script, and not on its
    machine.
    """
    stages = {period.facts[worker].stage for worker in gaps}
    others = [rank for rank in reporting(period.facts) if rank not in gaps and period.facts[rank].stage in stages]
    usual = samples.mean(map(period.lines, samples.spread_over(others)))

    def loss(named: FindingCause, workers: Collection[int], lines: Lines) -> LostTime:
        seconds = sum(period.losses.lost[cause][worker] for worker in workers)
        return LostTime(named, seconds, lines, {worker: gaps[worker] for worker in workers})

    if cause is not FindingCause.COMPUTE:
        own = period.lines(max(gaps, key=gaps.__getitem__))
        yield loss(cause, gaps, samples.of_cause(cause, samples.beyond(own, usual)))
        return
    extra = {
        worker: samples.other_code(period.lines(worker), usual, period.facts[worker].is_throttled) for worker in gaps
    }
    scripts = {worker: gap for worker, gap in gaps.items() if sum(extra[worker].values()) >= gap / 2}
    if scripts:
        yield loss(FindingCause.SCRIPT, scripts, extra[max(scripts, key=gaps.__getitem__)])
    if machines := [worker for worker in gaps if worker not in scripts]:
        worst = max(machines, key=gaps.__getitem__)
        calls = samples.select(samples.beyond(period.lines(worst), usual), [StepPart.STEP], [Activity.MODEL_CALL])
        yield loss(cause, machines, calls if usual and sum(calls.values()) >= gaps[worst] / 2 else {})


def _at_fault(losses: TimeLosses, cause: FindingCause, facts: Sequence[WorkerFacts]) -> dict[int, float]:
    """Return the workers that lose significantly more time to `cause` than their peers.

    Each is mapped to its mean excess in seconds per step.
    """
    if cause is FindingCause.UNEVEN_BATCHES:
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
    if cause is FindingCause.COMPUTE:  # Its excess is already over the healthy workers, which one fast worker is not.
        usual = {group: max(0.0, value) if len(peers[group]) > 2 else value for group, value in usual.items()}
    gaps = [mean - usual[group] for group, mean in zip(groups, means, strict=True)]
    usual_variance = statistics.median(variances)
    least = max(MIN_EXCESS, MIN_COST * losses.seconds / losses.steps, SHARE_OF_WORST * max(gaps))
    # The largest of n random gaps is about sqrt(2 ln n) standard errors. A script's own work is never chance.
    errors = 0.0 if cause is FindingCause.BETWEEN_STEPS else 1 + math.sqrt(2 * math.log(len(means)))
    freezing = _freezing(losses.freezes[cause])
    return {
        worker: gap
        for worker, (gap, variance) in enumerate(zip(gaps, variances, strict=True))
        if gap >= least
        and (worker == freezing or gap >= errors * math.sqrt((variance + usual_variance) / losses.steps))
    }


def _freezing(counts: Sequence[float]) -> int | None:
    """Return the worker that has more than half of the freezes, or None if that may be chance.

    Freezes are counted separately, because they raise a worker's variance and so hide it from the usual test.
    """
    own = max(counts)
    total = sum(counts)
    if own <= total / 2:
        return None
    # The chance that any worker gets `own` of the freezes is at most C(total, own) / workers ** (own - 1).
    log_ways = math.lgamma(total + 1) - math.lgamma(own + 1) - math.lgamma(total - own + 1)
    log_chance = log_ways - (own - 1) * math.log(len(counts))
    return counts.index(own) if log_chance < math.log(CHANCE) else None
