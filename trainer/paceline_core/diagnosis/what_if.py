"""Divide a step's lost time among its causes and the workers that have them.

In the ideal step no worker waits for data or for the garbage collector, all stages and inputs are equally large, and
every worker is as fast as the healthy ones. A worker is *late* by how much longer its own work took than that.

The losses of steps add up, so the whole run needs no more memory than a window of it.
"""

import operator
import statistics
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from paceline_core.diagnosis.baseline import Baseline, lower_quartile
from paceline_core.diagnosis.findings import FindingCause
from paceline_core.diagnosis.measurements import Phase, Work

FREEZE = 0.5  # A worker freezes if it alone costs this share of a step.
# The causes that can make one worker later than another.
PER_WORKER = (
    FindingCause.COMPUTE,
    FindingCause.DATA,
    FindingCause.SEND,
    FindingCause.UNEVEN_BATCHES,
    FindingCause.UNEVEN_STAGES,
    FindingCause.GARBAGE_COLLECTION,
    FindingCause.BETWEEN_STEPS,
)


class StepTimeLosses(NamedTuple):
    """The analysis of one step's lost time, in seconds. Each list has one value for each of `workers`."""

    seconds: float
    workers: list[int]
    # How much longer each worker took. It is negative where a worker was faster.
    excess: dict[FindingCause, list[float]]
    lost: dict[FindingCause, list[float]]  # How much of the step each worker's excess cost.
    shared: dict[FindingCause, float]  # What all workers lost alike.
    routine: dict[FindingCause, float]  # The compute time and the time between steps of the ideal step.
    size: float  # The mean input size.
    periodic: float  # The time between steps that all workers have beyond that of most steps.
    phases: Mapping[Phase, float]  # Of the worker that computed least.


def analyze(stages: Mapping[int, Mapping[int, Work]], baseline: Baseline, in_lockstep: bool) -> StepTimeLosses:
    """Analyze a step that `baseline` has learned. `stages` holds the work of each pipeline stage's workers.

    In lockstep, the step lasts until the latest worker is done. Otherwise, each worker loses only its own time, and
    the step is the time in which the workers make one step each on average.
    """
    workers = [worker for step in stages.values() for worker in step]
    works = [work for step in stages.values() for work in step.values()]
    excess, compute = _compute_excess(stages, baseline)
    link = lower_quartile(work.link for work in works)
    between = min(work.between for work in works)
    excess[FindingCause.BETWEEN_STEPS] = [work.between - between for work in works]
    excess[FindingCause.SEND] = [work.link - link for work in works]
    shared = {}
    for cause, values in (
        (FindingCause.DATA, [work.data for work in works]),
        (FindingCause.GARBAGE_COLLECTION, [work.collection for work in works]),
    ):
        shared[cause] = least = max(0.0, min(values))
        excess[cause] = [value - least for value in values]
    late = [sum(parts, 0.0) for parts in zip(*excess.values(), strict=True)]
    if in_lockstep:
        seconds = sum([work.wall for work in works]) / len(works)
        costs = _shares_of_delay(late)
        exchange = link + seconds - max(work.own for work in works)
    else:
        seconds = len(works) / sum(1 / work.wall for work in works)
        costs = [max(0.0, own) / work.wall * seconds / len(works) for own, work in zip(late, works, strict=True)]
        exchange = link + min(work.wait for work in works)
    if len(stages) == 1:  # A pipeline's stages also wait for it to fill and to drain.
        shared[FindingCause.SERVER] = min(max(0.0, exchange), statistics.median(work.server for work in works))
        shared[FindingCause.COMMUNICATION] = exchange - shared[FindingCause.SERVER]
    routine = {FindingCause.COMPUTE: compute, FindingCause.BETWEEN_STEPS: between}
    size = sum([work.size for work in works]) / len(works)
    periodic = max(0.0, between - baseline.between)
    phases = min(works, key=lambda work: work.compute).phases()
    return StepTimeLosses(seconds, workers, excess, _by_cause(costs, excess), shared, routine, size, periodic, phases)


def _compute_excess(
    stages: Mapping[int, Mapping[int, Work]], baseline: Baseline
) -> tuple[dict[FindingCause, list[float]], float]:
    """Return each worker's extra compute time by cause, and the ideal compute time.

    The causes are the worker's speed, its input size and its pipeline stage.
    """
    batches: list[float] = []
    speeds: list[float] = []
    usual: list[float] = []
    for stage, step in stages.items():
        effects = baseline.stages[stage].size_effects(step)
        computes = {worker: work.compute - effects[worker] for worker, work in step.items()}
        healthy = baseline.stages[stage].usual(computes)
        batches += effects.values()
        speeds += [seconds - healthy for seconds in computes.values()]
        usual += [healthy] * len(step)
    ideal = sum(usual) / len(usual)
    heavy = [seconds - ideal if len(stages) > 1 else 0.0 for seconds in usual]
    return {
        FindingCause.COMPUTE: speeds,
        FindingCause.UNEVEN_BATCHES: batches,
        FindingCause.UNEVEN_STAGES: heavy,
    }, ideal


def _shares_of_delay(late: list[float]) -> list[float]:
    """Divide the latest worker's delay among the workers: each moment is shared by those that were still busy.

    These are the Shapley values. Two equally slow workers each cost half, although fixing one alone saves nothing.
    """
    shares = [0.0] * len(late)
    order = sorted((index for index, seconds in enumerate(late) if seconds > 0), key=late.__getitem__)
    share = 0.0
    before = 0.0
    for position, index in enumerate(order):
        share += (late[index] - before) / (len(order) - position)
        shares[index] = share
        before = late[index]
    return shares


def _by_cause(costs: list[float], excess: Mapping[FindingCause, list[float]]) -> dict[FindingCause, list[float]]:
    """Divide each worker's cost among the causes that made it late, in proportion to their excess."""
    lost = {cause: [0.0] * len(costs) for cause in excess}
    for index, (cost, values) in enumerate(zip(costs, zip(*excess.values(), strict=True), strict=True)):
        total = sum([value for value in values if value > 0]) if cost else 0.0
        for own, value in zip(lost.values(), values, strict=True) if total else ():
            if value > 0:
                own[index] = value * cost / total
    return lost


@dataclass
class TimeLosses:
    """The lost time of many steps: the sum of their `StepTimeLosses`. The lists are indexed by rank."""

    excess: dict[FindingCause, list[float]]
    squares: dict[FindingCause, list[float]]  # Of the excess, to tell a slow worker from chance.
    lost: dict[FindingCause, list[float]]
    freezes: dict[FindingCause, list[float]]  # Numbers of steps.
    shared: Counter[FindingCause] = field(default_factory=Counter)
    compute: float = 0.0  # The ideal compute time.
    seconds: float = 0.0
    steps: int = 0
    periodic: float = 0.0

    @classmethod
    def empty(cls, world_size: int) -> "TimeLosses":
        """Return the sum of no steps."""
        excess, squares, lost, freezes = ({cause: [0.0] * world_size for cause in PER_WORKER} for _ in range(4))
        return cls(excess, squares, lost, freezes)

    def add(self, step: StepTimeLosses) -> None:
        """Add a step."""
        for cause, values in step.excess.items():
            if not any(values):
                continue
            excess, squares, lost = self.excess[cause], self.squares[cause], self.lost[cause]
            for worker, value, cost in zip(step.workers, values, step.lost[cause], strict=True):
                if value:
                    excess[worker] += value
                    squares[worker] += value * value
                    lost[worker] += cost
                    if cost >= FREEZE * step.seconds:
                        self.freezes[cause][worker] += 1
        self.shared.update(step.shared)
        self.compute += step.routine[FindingCause.COMPUTE]
        self.seconds += step.seconds
        self.steps += 1
        self.periodic += step.periodic

    def since(self, earlier: "TimeLosses") -> "TimeLosses":
        """Return the sum of the steps that were added after `earlier` was copied."""
        excess, squares, lost, freezes = (
            {cause: list(map(operator.sub, now[cause], then[cause])) for cause in PER_WORKER}
            for now, then in zip(self.tables(), earlier.tables(), strict=True)
        )
        shared = self.shared.copy()
        shared.subtract(earlier.shared)
        totals = self.compute - earlier.compute, self.seconds - earlier.seconds, self.steps - earlier.steps
        return TimeLosses(excess, squares, lost, freezes, shared, *totals, self.periodic - earlier.periodic)

    def copy(self) -> "TimeLosses":
        """Return a copy that later steps do not change."""
        excess, squares, lost, freezes = ({cause: own.copy() for cause, own in each.items()} for each in self.tables())
        return replace(self, excess=excess, squares=squares, lost=lost, freezes=freezes, shared=self.shared.copy())

    def tables(self) -> tuple[dict[FindingCause, list[float]], ...]:
        """Return the tables that have one sum for each cause and worker."""
        return self.excess, self.squares, self.lost, self.freezes
