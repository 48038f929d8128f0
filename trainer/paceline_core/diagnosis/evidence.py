"""The general evidence about a training, which states what was measured and holds no verdict.

The probe creates these types, and `evidence.json` stores them, so a new field needs a default. They hold no tensor's
contents and no source text. Steps count from the start of the process, so a view adds `Evidence.first_step`.
"""

from __future__ import annotations

from dataclasses import field
from typing import Annotated

from paceline_core import lazy_bounds as bounds
from paceline_core.backports import dataclass

FILE = "evidence.json"
DETAILED_RANKS = 8  # The ranks below this one report all their evidence. The others report a summary.
MAX_ROWS = 2000  # Of a detailed rank's parameters. More are merged by module.
SUMMARY_ROWS = 24
MAX_OPERATIONS = 40
MAX_NAMED = 20  # Parameters that a graph does not reach, its other leaves, and a period's lines and calls.
MAX_GROUPS = 32  # Of ranks with the same last collective.
NOT_FINITE = ("nan", "inf", "-inf")


@dataclass(frozen=True, slots=True)
class Sizes:
    """The root mean squares of a parameter's values on one rank in one step. None means not measured."""

    step: bounds.LongCount
    weight: bounds.Size = None
    gradient: bounds.Size = None  # As the optimizer gets it, after any clipping.
    update: bounds.Size = None  # Estimated from a sample of the values.
    has_gradient: bool = False


@dataclass(frozen=True, slots=True)
class Parameter:
    """A parameter of a model or of an optimizer, or `count` similar ones together."""

    name: bounds.Text
    elements: bounds.LongCount  # On this rank.
    shape: bounds.Text = ""  # With its dtype, such as `float32[10, 32]`.
    count: bounds.LongCount = 1
    optimizer: bounds.LongCount = 0  # The number of the optimizer that holds it, or 0 if none that has stepped does.
    is_trainable: bool = True
    is_in_model: bool = True
    is_sharded: bool = False
    is_released: bool = False  # It has no memory, as FSDP2's gathered copies between their uses.
    has_changed: bool | None = None  # By a checksum of all its values, between `start` and `late`.
    start: Sizes | None = None  # Before its first step.
    early: Sizes | None = None
    late: Sizes | None = None  # The latest sampled step, unless that has made its weight non-finite.
    end: Sizes | None = None  # When the script ended, or when its weight was first seen not to be finite.

    @property
    def samples(self) -> list[Sizes]:
        """Return the sizes that were measured, the earliest first."""
        return [each for each in (self.start, self.early, self.late, self.end) if each is not None]

    @property
    def is_finite(self) -> bool:
        """Return False if its weight or its gradient was seen not to be finite."""
        return not any(each.weight in NOT_FINITE or each.gradient in NOT_FINITE for each in self.samples)


@dataclass(frozen=True, slots=True)
class Operation:
    """A node of the backward graph, under the name of its forward operation."""

    name: bounds.Text
    shape: bounds.Text = ""  # Of its result.
    consumer: bounds.LongCount | None = None  # The index of the operation that uses its result. None for a loss.


@dataclass(frozen=True, slots=True)
class Leaf:
    """A tensor that gets a gradient, but is no parameter of a known model or optimizer."""

    shape: bounds.Text
    nbytes: bounds.LongCount


@dataclass(frozen=True, slots=True)
class Graph:
    """The backward graphs of one step's `passes`. The operations are those of the first pass."""

    step: bounds.LongCount
    line: bounds.Text
    passes: bounds.LongCount
    size: bounds.LongCount  # The nodes of the largest one.
    operations: Annotated[tuple[Operation, ...], bounds.Meta(max_length=MAX_OPERATIONS)]
    # The trainable parameters that none of the passes reaches. The count is None if a framework hides them.
    unreached_count: bounds.LongCount | None = None
    unreached: Annotated[tuple[bounds.Text, ...], bounds.Meta(max_length=MAX_NAMED)] = ()
    leaf_count: bounds.LongCount = 0
    leaves: Annotated[tuple[Leaf, ...], bounds.Meta(max_length=MAX_NAMED)] = ()  # The largest first.


@dataclass(frozen=True, slots=True)
class Graphs:
    """One rank's sampled backward graphs."""

    early: Graph
    late: Graph
    incomplete: Graph | None = None  # The latest sampled pass that has left more parameters without a gradient.


@dataclass(frozen=True, slots=True)
class LineTime:
    """The seconds per step that the training thread spends in a line, estimated from samples of its stack."""

    line: bounds.Text
    seconds: bounds.Seconds
    cpu_seconds: bounds.Seconds | None = None


@dataclass(frozen=True, slots=True)
class CallCount:
    """A line's number of calls per step of a model, a backward pass, an optimizer or a collective."""

    line: bounds.Text
    call: bounds.Text
    count: bounds.Seconds


@dataclass(frozen=True, slots=True)
class PeriodMeans:
    """The means per step over a range of one rank's steps."""

    first_step: bounds.LongCount
    last_step: bounds.LongCount
    phases: Annotated[dict[bounds.Text, bounds.Seconds], bounds.Meta(max_length=MAX_NAMED)]
    lines: Annotated[tuple[LineTime, ...], bounds.Meta(max_length=2 * MAX_NAMED)] = ()
    calls: Annotated[tuple[CallCount, ...], bounds.Meta(max_length=2 * MAX_NAMED)] = ()

    @property
    def seconds(self) -> float:
        """Return the duration of a step."""
        return sum(self.phases.values())


@dataclass(frozen=True, slots=True)
class Resources:
    """The resources of a rank's process after a step. None means that the system does not report one."""

    step: bounds.LongCount
    memory: bounds.LongCount | None = None  # Bytes, as are the next two.
    loader_memory: bounds.LongCount | None = None
    device_memory: bounds.LongCount | None = None  # The peak so far.
    processes: bounds.LongCount | None = None  # Its children.
    threads: bounds.LongCount | None = None
    files: bounds.LongCount | None = None


@dataclass(frozen=True, slots=True)
class EarlyAndLate:
    """One rank's first and latest steps. Each period is at most about a quarter of its run."""

    early: PeriodMeans
    late: PeriodMeans
    first: Resources | None = None
    last: Resources | None = None


@dataclass(frozen=True, slots=True)
class CollectiveCall:
    """A call of a collective from Python, or a backward pass in which DDP may exchange gradients."""

    operation: bounds.Text
    shape: bounds.Text = ""  # Of its input.
    line: bounds.Text = ""
    number: bounds.LongCount = 0  # Among this rank's calls.
    step: bounds.LongCount = 0  # The steps before it.
    group_size: bounds.LongCount | None = None
    is_last: bool = False  # Otherwise the rank may have made more calls after its last report.


@dataclass(frozen=True, slots=True)
class RankEvidence:
    """One rank's evidence. A report leaves out the parts that have not changed since the previous one."""

    rank: bounds.Count = 0  # The analysis sets it.
    parameters: Annotated[tuple[Parameter, ...], bounds.Meta(max_length=MAX_ROWS)] = ()
    graphs: Graphs | None = None
    periods: EarlyAndLate | None = None
    collective: CollectiveCall | None = None


@dataclass(frozen=True, slots=True)
class LastCollective:
    """The ranks whose last collective is the same."""

    ranks: bounds.Text  # In words, such as `workers 0-6`.
    call: CollectiveCall


@dataclass(frozen=True, slots=True)
class Losses:
    """A summary of the losses of all ranks and optimizers."""

    count: bounds.Count = 0
    first: bounds.Finite | None = None  # The workers' mean for the first optimizer, if that was finite.
    not_finite: bounds.Count = 0
    # The earliest of those, with the script's own step.
    not_finite_step: bounds.LongCount = 0
    not_finite_worker: bounds.Count = 0


@dataclass(frozen=True, slots=True)
class Evidence:
    """The evidence about one start of a job. `ranks` has the first ranks, and some that differ from them."""

    first_step: bounds.LongCount = 0
    losses: Losses = field(default_factory=Losses)
    ranks: Annotated[tuple[RankEvidence, ...], bounds.Meta(max_length=2 * DETAILED_RANKS)] = ()
    collectives: Annotated[tuple[LastCollective, ...], bounds.Meta(max_length=MAX_GROUPS)] = ()
