"""LocalSteps: each worker makes many steps with the script's own optimizer; an update merges a quorum's changes.

A. Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models" (arXiv 2311.08105): with P the
servers' parameters and P_m worker m's parameters after its steps, D = mean(P - P_m) is a pseudo-gradient for SGD with
Nesterov momentum. As in "Decoupled DiLoCo" (arXiv 2604.21428), the servers end a round, not the worker: once a quorum
has made its steps, they request the other workers' changes so far.
"""

from typing import Annotated, Literal

from pydantic import Field

from paceline_core.knobs import Encoding, Knobs, LocalRounds
from paceline_core.resource import GREATEST_COUNT, LONGEST_SECONDS, Strict
from paceline_core.strategies.declaration import Strategy


class Outer(Strict):
    """The servers' outer optimizer: SGD that uses the workers' merged change as its gradient.

    By default an update is the mean of the workers' parameters. The papers' learning rate of 0.7 and momentum of 0.9
    need a long training and harm a short one.
    """

    learning_rate: float = Field(
        default=1.0, gt=0, le=10, description="Its learning rate; 0.7 with a momentum of 0.9. Default: 1."
    )
    momentum: float = Field(
        default=0.0,
        ge=0,
        lt=1,
        description="Its momentum; 0.9 may help a training of more than a hundred updates, and harms a shorter one. "
        "Default: 0, each update is the mean of the workers' parameters.",
    )
    nesterov: bool = Field(default=True, description="Nesterov's form of momentum. Default: true.")


class LocalSteps(Strict):
    """Settings of the LocalSteps strategy."""

    steps: int = Field(
        default=100,
        ge=1,
        le=GREATEST_COUNT,
        description="Steps that a worker makes with its own optimizer between two exchanges. Default: 100.",
    )
    outer: Outer = Field(default=Outer(), description="The servers' optimizer.")
    quorum: Literal["All"] | Annotated[int, Field(ge=1, le=GREATEST_COUNT)] = Field(
        default="All",
        description="Workers that must have made their `steps` before an update is made; the others are then called, "
        "and bring the steps that they have. A number, where more than there are mean all, or All. Default: All.",
    )
    grace_seconds: float | None = Field(
        default=None,
        ge=0,
        le=LONGEST_SECONDS,
        description="How long those that were called are waited for, in seconds; what comes later counts in the next "
        "update. Default: 4 % of the time that the quorum took.",
    )
    max_staleness: int | None = Field(
        default=None,
        ge=0,
        le=GREATEST_COUNT,
        description="Updates after which a change that was begun before them is rejected. Default: none.",
    )
    weighting: Literal["Samples", "Equal"] = Field(
        default="Samples",
        description="What a worker's change counts in the mean: as many times as there were Samples behind it, or each "
        "Equal. Default: Samples.",
    )
    encoding: Encoding = Field(
        default=Encoding.FLOAT32,
        description="How changes travel to the servers: as they are (Float32), or in half as many bytes (BFloat16), a "
        "quarter (Int8) or an eighth (Int4). What rounding leaves out is kept by the worker, and sent with its next "
        "change. Default: Float32.",
    )
    overlap_steps: int = Field(
        default=0,
        ge=0,
        le=GREATEST_COUNT,
        description="Steps that a worker goes on while its change travels and the others' come, so that a slow network "
        "holds up nobody; fewer than `steps`. What they change is kept. Default: 0, each exchange is waited for.",
    )
    updates: int | None = Field(
        default=None,
        ge=1,
        le=GREATEST_COUNT,
        description="Updates after which the training is over: paceline.shard() gives no more batches, and "
        "paceline.finished() is true. Default: none, each script ends by itself.",
    )


def knobs(settings: LocalSteps, world_size: int) -> Knobs:
    """Return knobs for rounds of local steps. A round never waits for a lost worker's replacement."""
    rounds = LocalRounds(
        steps=settings.steps,
        learning_rate=settings.outer.learning_rate,
        momentum=settings.outer.momentum,
        nesterov=settings.outer.nesterov and settings.outer.momentum > 0,
        by_samples=settings.weighting == "Samples",
        grace=settings.grace_seconds,
        updates=settings.updates,
        encoding=settings.encoding,
        overlap=settings.overlap_steps,
    )
    quorum = world_size if settings.quorum == "All" else min(settings.quorum, world_size)
    return Knobs(quorum=quorum, greatest_delay=settings.max_staleness, replaces_alone=True, local=rounds)


def problem(settings: LocalSteps, world_size: int) -> str | None:
    """Return an error message unless each exchange ends before the next one begins."""
    del world_size
    if settings.overlap_steps < settings.steps:
        return None
    return (
        f"`localSteps.overlapSteps` is {settings.overlap_steps}, but there are {settings.steps} steps between two "
        "exchanges: it must be less"
    )


LOCAL_STEPS = Strategy(
    "LocalSteps",
    "lets each worker make many steps of its own, and merges what these changed",
    knobs,
    LocalSteps,
    problem,
)
