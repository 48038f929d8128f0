"""Ringmaster: each gradient is applied when it arrives, unless too many updates were made while it was computed.

A. Maranjyan, A. Tyurin, P. Richtarik, "Ringmaster ASGD: The First Asynchronous SGD with Optimal Time Complexity" (arXiv
2501.16168, algorithm 4): a gradient whose delay is at least the threshold R is dropped, and its worker restarts from
the latest parameters. The best R depends on the gradient noise, which is unknown. Twice the number of workers keeps
every gradient of similarly fast workers, and only the fresh ones of a much slower worker.
"""

from typing import Annotated, Literal

from pydantic import Field

from paceline_core.knobs import Knobs
from paceline_core.resource import MAX_COUNT, Strict
from paceline_core.strategies.declaration import Strategy

UPDATES_EACH = 2  # The Auto threshold, in updates per worker.


class Ringmaster(Strict):
    """Settings of the Ringmaster strategy."""

    threshold: Literal["Auto"] | Annotated[int, Field(ge=1, le=MAX_COUNT)] = Field(
        default="Auto",
        description="Staleness, in updates, at which a gradient is rejected: a number, or Auto for twice the number "
        "of workers. Default: Auto.",
    )


def knobs(settings: Ringmaster, world_size: int) -> Knobs:
    """Return knobs with a quorum of one that accept only staleness below the threshold."""
    threshold = UPDATES_EACH * world_size if settings.threshold == "Auto" else settings.threshold
    return Knobs(quorum=1, greatest_delay=threshold - 1, replaces_alone=True, repeats=True)


RINGMASTER = Strategy(
    "Ringmaster",
    "applies each gradient as it arrives, unless it is too stale",
    knobs,
    Ringmaster,
)
