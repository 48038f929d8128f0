"""Turn summed losses into findings: decide which workers are at fault, and which lines of code."""

import math
import statistics
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import NamedTuple

from paceline_core.diagnosis import samples, settings, wording
from paceline_core.diagnosis.baseline import lower_quartile
from paceline_core.diagnosis.findings import MACHINE_CAUSES, Cause, Finding, Location
from paceline_core.diagnosis.measurements import WorkerFacts, reporting
from paceline_core.diagnosis.samples import COMPUTING, Activity, Lines, Part, select
from paceline_core.diagnosis.slowdowns import Slowdown
from paceline_core.diagnosis.what_if import PER_WORKER, Losses
from paceline_core.diagnosis.wording import Loss

MIN_COST = 0.05
# Every training has an exchange and some jitter, so these causes need a higher cost.
MIN_COSTS = {Cause.COMMUNICATION: 0.2, Cause.SERVER: 0.2, Cause.UNKNOWN: 0.1}
# A named worker exceeds the others by these seconds per step, and by this share of the worst worker's excess.
MIN_EXCESS = 0.001
SHARE_OF_WORST = 0.25
SLOW_ALONE = 0.25  # A worker that nobody waits for is named from this excess, as a share of the step, at any cost.
# Every script does some work of its own. It is a finding from this share of the step, and these seconds per step.
MIN_ROUTINE_COST = 0.1
MIN_ROUTINE_SECONDS = 0.005
RARE = 0.1  # A line is new if others, or earlier steps, spend less than this share of its time on it.
# What a loss means if it moves from worker to worker.
WITHOUT_WORKER = {Cause.COMPUTE: Cause.UNKNOWN, Cause.SEND: Cause.COMMUNICATION}
SAMPLED_PARTS = {Cause.DATA: Part.DATA, Cause.BETWEEN_STEPS: Part.BETWEEN, Cause.GARBAGE_COLLECTION: Part.COLLECTION}
OWN_WORK = (Activity.SCRIPT, Activity.PYTHON_LOOP, Activity.FETCHING, Activity.AWAITING_LOADER)
USERS = frozenset(Activity) - {Activity.PACELINE}


class Period(NamedTuple):
    """The measurements of some steps. `facts` is indexed by rank, and `lines` takes one."""

    losses: Losses
    facts: Sequence[WorkerFacts]
    slowdowns: Mapping[Cause, Slowdown]
    lines: Callable[[int], Lines]
    earlier: Lines  # The workers' lines before the latest slowdown.
    in_lockstep: bool


def explain(period: Period) -> list[Finding]:
    """Return the findings, the most costly first."""
    losses = period.losses
    if losses.seconds <= 0:
        return []
    found: list[Loss] = []
    remaining = defaultdict[Cause, float](float, losses.shared)
    for cause in PER_WORKER:
        gaps = _at_fault(losses, cause, period.facts)
        seconds = sum(losses.lost[cause][worker] for worker in gaps)
        if seconds < MIN_COST * losses.seconds:
            least = math.inf if period.in_lockstep else SLOW_ALONE * losses.seconds / losses.steps
            gaps = {worker: gap for worker, gap in gaps.items() if gap >= least}
            seconds = sum(losses.lost[cause][worker] for worker in gaps)
        found += _of_workers(period, cause, gaps) if gaps else ()
        remaining[WITHOUT_WORKER.get(cause, cause)] += sum(losses.lost[cause]) - seconds
    found += _SharedLosses(period, remaining).divide()
    return sorted((wording.finding(loss, losses, period.facts) for loss in found), key=lambda finding: -finding.cost)


def _of_workers(period: Period, cause: Cause, gaps: Mapping[int, float]) -> Iterator[Loss]:
    """Compare slow workers' lines with the others'. Those that run other code are not slow machines."""
    stages = {period.facts[worker].stage for worker in gaps}
    others = [rank for rank in reporting(period.facts) if rank not in gaps and period.facts[rank].stage in stages]
    usual = samples.mean(map(period.lines, samples.spread_over(others)))

    def loss(named: Cause, workers: Collection[int], lines: Lines) -> Loss:
        seconds = sum(period.losses.lost[cause][worker] for worker in workers)
        return Loss(named, seconds, lines, {worker: gaps[worker] for worker in workers})

    if cause is not Cause.COMPUTE:
        own = period.lines(max(gaps, key=gaps.__getitem__))
        yield loss(cause, gaps, _lines_of(cause, samples.beyond(own, usual)))
        return
    extra = {worker: _other_code(period.lines(worker), usual, period.facts[worker].is_throttled) for worker in gaps}
    scripts = {worker: gap for worker, gap in gaps.items() if sum(extra[worker].values()) >= gap / 2}
    if scripts:
        yield loss(Cause.SCRIPT, scripts, extra[max(scripts, key=gaps.__getitem__)])
    if machines := [worker for worker in gaps if worker not in scripts]:
        yield loss(cause, machines, {})


def _lines_of(cause: Cause, lines: Lines) -> Lines:
    return select(lines, [SAMPLED_PARTS[cause]], USERS) if cause in SAMPLED_PARTS else {}


def _other_code(lines: Lines, usual: Lines, is_throttled: bool = False) -> Lines:
    """Return the time inside the step that a slower machine would not explain, because it stretches all lines alike.

    Operators count only on a line that is hardly run otherwise. A CPU limit stretches lines unevenly, so under it
    that applies to all other code, and operators never count.
    """
    if not usual:
        return {}
    stretch = _stretch(*(_totals(select(each, [Part.STEP], COMPUTING)) for each in (lines, usual)))
    lines = select(lines, [Part.STEP], USERS - {Activity.MODEL_CALL})
    own = _totals(lines)
    known = _totals(usual)
    operator_limit, limit = (0.0, RARE) if is_throttled else (RARE, 1.0)
    other = {}
    for line, seconds in lines.items():
        explained = stretch * known.get(line.location, 0.0) / own[line.location] if line.location and seconds else 1.0
        if explained < (operator_limit if line.activity is Activity.OPERATOR else limit):
            other[line] = seconds * (1 - explained)
    return other


def _totals(lines: Lines) -> dict[Location | None, float]:
    return {line.location: seconds for line, seconds in samples.by_location(lines)}


def _stretch(own: Mapping[Location | None, float], usual: Mapping[Location | None, float]) -> float:
    """Return how many times as long as usual the lines take: the median over the usual time, and at least 1."""
    ratios = sorted((own.get(location, 0.0) / seconds, seconds) for location, seconds in usual.items() if seconds)
    passed = accumulate(seconds for _, seconds in ratios)
    half = sum(usual.values()) / 2
    return next((max(1.0, ratio) for (ratio, _), total in zip(ratios, passed, strict=True) if total >= half), 1.0)


class _SharedLosses:
    """The losses that no particular worker causes.

    The clocks show the `remaining` seconds. What all workers do in every step shows only in their stacks.
    """

    def __init__(self, period: Period, remaining: defaultdict[Cause, float]) -> None:
        self._period = period
        self._losses = period.losses
        self._remaining = remaining
        ranks = samples.spread_over(reporting(period.facts))
        self._facts = [period.facts[rank] for rank in ranks]
        self._workers = [lines for lines in map(period.lines, ranks) if lines] or [{}]
        self._mean = samples.mean(self._workers)

    def divide(self) -> list[Loss]:
        """Return the losses that are large enough for a finding. Each rule removes its seconds from the others'."""
        in_step = [loss for loss in map(self._setting, settings.SAMPLED) if loss.seconds]
        in_step += self._notable(self._script())
        found = [*in_step, *self._notable(self._data(), self._between_steps())]
        found = [self._with_its_garbage(loss) for loss in found]
        remaining = self._remaining
        for loss in self._notable(settings.needless_exchanges(remaining[Cause.COMMUNICATION], self._facts)):
            remaining[Cause.COMMUNICATION] -= loss.seconds
            found.append(loss)
        explained = sum(loss.seconds for loss in in_step) + remaining[Cause.COMPUTE]
        for loss in self._notable(
            settings.too_few_cpus(self._losses, explained, remaining[Cause.UNKNOWN], self._facts)
        ):
            del remaining[Cause.UNKNOWN]
            found.append(loss)
        return found + self._notable(*map(self._timed, [*remaining]))

    def _notable(self, *losses: Loss | None) -> list[Loss]:
        def least(loss: Loss) -> float:
            return (MIN_COST if loss.slowdown else MIN_COSTS.get(loss.cause, MIN_COST)) * self._losses.seconds

        return [loss for loss in losses if loss is not None and loss.seconds >= least(loss)]

    def _timed(self, cause: Cause) -> Loss:
        """Take what the clocks show of a cause. After a slowdown, its lines are those that have grown."""
        slowdown = self._period.slowdowns.get(cause)
        lines = _lines_of(cause, self._mean)
        grown = samples.beyond(lines, self._period.earlier) if slowdown else {}
        lines = {line: lines[line] for line in grown if grown[line] >= max(grown.values()) / 2} or lines
        return Loss(cause, self._remaining.pop(cause, 0.0), lines, slowdown=slowdown)

    def _routine(
        self, parts: Collection[Part], activities: Collection[Activity], least: float | None = None
    ) -> tuple[float, Lines]:
        """Return the seconds that even a fast worker spends on these activities, and its lines, if they matter."""
        losses = self._losses
        ranked = sorted(
            (select(each, parts, activities) for each in self._workers), key=lambda each: sum(each.values())
        )
        lines = ranked[(len(ranked) - 1) // 4]
        per_step = sum(lines.values())
        usual = max(MIN_ROUTINE_SECONDS, MIN_ROUTINE_COST * losses.seconds / losses.steps)
        matters = per_step > (usual if least is None else least)
        return (per_step * losses.steps, lines) if matters else (0.0, {})

    def _take(self, cause: Cause, seconds: float) -> None:
        self._remaining[cause] = max(0.0, self._remaining[cause] - seconds)

    def _setting(self, activity: Activity) -> Loss:
        steps = self._losses.steps
        # Most of the cost of anomaly detection is hidden in the backward pass, so any trace of it counts.
        least = 0.0 if activity is Activity.ANOMALY_DETECTION else None
        seconds, lines = self._routine([Part.STEP, Part.BETWEEN], [activity], least)
        for part, cause in ((Part.STEP, Cause.COMPUTE), (Part.BETWEEN, Cause.BETWEEN_STEPS)):
            self._take(cause, steps * sum(select(lines, [part]).values()))
        return settings.sampled(activity, seconds / steps, lines, steps)

    def _script(self) -> Loss:
        seconds, lines = self._routine([Part.STEP], OWN_WORK)
        slowdown = self._period.slowdowns.get(Cause.COMPUTE)
        grown = _other_code(self._mean, self._period.earlier) if slowdown else {}
        added = self._remaining[Cause.COMPUTE]
        if not (added and sum(grown.values()) * self._losses.steps >= added / 2):
            return Loss(Cause.SCRIPT, seconds, lines)
        del self._remaining[Cause.COMPUTE]
        return Loss(Cause.SCRIPT, max(seconds, added), {**grown, **lines}, slowdown=slowdown)

    def _data(self) -> Loss:
        """Take the time in loaders. A script that does not call Paceline starts their processes between steps."""
        loss = self._timed(Cause.DATA)
        starts = select(self._mean, [Part.BETWEEN], [Activity.STARTING_LOADER])
        seconds = sum(starts.values()) * self._losses.steps
        self._take(Cause.BETWEEN_STEPS, seconds)
        return replace(loss, seconds=loss.seconds + seconds, lines={**loss.lines, **starts})

    def _between_steps(self) -> Loss:
        loss = self._timed(Cause.BETWEEN_STEPS)
        seconds, lines = self._routine([Part.BETWEEN], OWN_WORK)
        if seconds <= loss.seconds:
            return loss
        in_loops = sum(select(lines, [Part.BETWEEN], [Activity.PYTHON_LOOP]).values())
        cause = Cause.SCRIPT if in_loops > sum(lines.values()) / 2 else loss.cause
        return Loss(cause, seconds, lines, slowdown=loss.slowdown)

    def _with_its_garbage(self, loss: Loss) -> Loss:
        """Add the garbage collections that a loss's most costly line sets off by allocating."""
        pauses = select(self._mean, [Part.COLLECTION])
        for main, _ in samples.by_location(loss.lines)[:1]:
            own = {line: seconds for line, seconds in pauses.items() if line.location == main.location}
            if sum(own.values()) > sum(pauses.values()) / 2 and main.call != "gc.collect":
                seconds = self._remaining.pop(Cause.GARBAGE_COLLECTION, 0.0)
                return replace(loss, seconds=loss.seconds + seconds, lines={**loss.lines, **own})
        return loss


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
    if cause is Cause.COMPUTE:  # Its excess is already over the healthy workers, which one fast worker is not.
        usual = {group: max(0.0, value) if len(peers[group]) > 2 else value for group, value in usual.items()}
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
