"""The inputs of a finding: the measurements of a period, and the seconds that one cause has cost in it."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from paceline_core.diagnosis.findings import FindingCause
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.diagnosis.samples import Lines, Stack
from paceline_core.diagnosis.slowdowns import StepGrowth
from paceline_core.diagnosis.what_if import TimeLosses

MIN_COST = 0.05


class Period(NamedTuple):
    """The measurements of a range of steps. `facts` is indexed by rank, and `lines` and `stacks` take a rank."""

    losses: TimeLosses
    facts: Sequence[WorkerFacts]
    slowdowns: Mapping[FindingCause, StepGrowth]
    lines: Callable[[int], Lines]
    stacks: Callable[[int], Mapping[Stack, float]]  # Of the whole run.
    earlier: Lines  # The workers' lines before the latest slowdown.
    in_lockstep: bool


class Kind(Enum):
    """A specific kind of lost time that is recognized within a `FindingCause`."""

    ANOMALY_DETECTION = auto()
    COMPILING = auto()
    NEEDLESS_EXCHANGES = auto()
    TOO_FEW_CPUS = auto()
    LAUNCHING = auto()
    COLLECTIVES = auto()
    SHARDS = auto()
    STREAMS = auto()
    HELD_CLOCK = auto()


@dataclass(frozen=True)
class LostTime:
    """The time lost to one cause in a period, which is unrelated to the model's loss.

    `seconds` is the total, and `lines` holds the seconds per step of the lines that were sampled for it.
    """

    cause: FindingCause
    seconds: float
    lines: Lines = field(default_factory=dict)
    gaps: Mapping[int, float] = field(default_factory=dict)  # The workers at fault, with their excess per step.
    slowdown: StepGrowth | None = None
    kind: Kind | None = None
