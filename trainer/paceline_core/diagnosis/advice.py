"""Recommend a faster strategy for a training, based on its recent step times. This module is pure."""

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from paceline_core import modes
from paceline_core.knobs import Knobs
from paceline_core.updates.simulation import StepTimes, Throughput, throughput

EXCHANGE = ("send", "wait", "receive")  # Phases in which a step depends on other processes.
MIN_STEPS = 10  # Steps needed from each worker.
MAX_WORKERS = 256  # Larger trainings get no advice.
WORTH = 1.1  # The smallest speedup that justifies changing the strategy.


@dataclass(frozen=True)
class Advice:
    """A recommended strategy, which would multiply the batches per second by `times`."""

    strategy: str
    times: float


def split(wall: float, phases: Mapping[str, float]) -> tuple[float, float]:
    """Split a step's wall time into the worker's own seconds and the seconds of the exchange."""
    exchange = min(wall, sum(phases.get(phase, 0.0) for phase in EXCHANGE))
    return wall - exchange, exchange


def step_times(steps: Mapping[int, Sequence[tuple[float, float]]]) -> StepTimes | None:
    """Build StepTimes from each worker's recent `split` results. Return None for too few steps or too many workers.

    When N workers wait for each other, one of them waits for nobody in each step, so the shortest 1/N of the exchanges
    show the cost of an exchange alone. Steps without an exchange, such as local steps, are left out of that estimate.
    """
    if not steps or min(map(len, steps.values())) < MIN_STEPS or len(steps) > MAX_WORKERS:
        return None
    exchanges = sorted(exchange for splits in steps.values() for _, exchange in splits if exchange > 0) or [0.0]
    own = {index: [seconds for seconds, _ in steps[worker]] for index, worker in enumerate(sorted(steps))}
    return StepTimes(own, statistics.median(exchanges[: max(1, len(exchanges) // len(steps))]))


def compared(times: StepTimes, mode: str, knobs: Knobs) -> dict[str, Throughput]:
    """Return each strategy's estimated throughput by name, starting with the training's own mode.

    A ring is simulated as the default strategy, because both wait for all workers.
    """
    others = {name: other for name, other in modes.servers_knobs(len(times.own)) if name != mode}
    own = others[modes.DEFAULT] if modes.mode(mode).ring else knobs
    return {mode: _of_learners(own, times)} | {name: throughput(other, times) for name, other in others.items()}


def _of_learners(knobs: Knobs, times: StepTimes) -> Throughput:
    """Return the throughput when each group of processes that averages gradients steps at the pace of its slowest."""
    count = len(times.own)
    groups = [range(first, min(first + knobs.learner, count)) for first in knobs.members(count)]
    own = {n: list(map(max, zip(*([*times.own[w]] for w in group), strict=False))) for n, group in enumerate(groups)}
    result = throughput(replace(knobs, learner=1), replace(times, own=own))
    return replace(result, batches=result.batches * knobs.learner)


def best(throughputs: Mapping[str, Throughput], mode: str) -> Advice | None:
    """Return the strategy with the highest throughput, or None if the gain is too small."""
    name = max(throughputs, key=lambda strategy: throughputs[strategy].batches)
    current = throughputs[mode].batches
    times = throughputs[name].batches / current if current > 0 else 1.0
    return Advice(name, times) if times >= WORTH else None
