"""StaleSynchronous: each gradient is applied when it arrives, and no worker gets too far ahead of the slowest.

Q. Ho et al., "More Effective Distributed ML via a Stale Synchronous Parallel Parameter Server" (NIPS 2013): a worker
may begin its next step while the slowest is at most `bound` steps behind. Jitter costs nothing as long as a
different worker is slow each time, but a worker that is always slow delays all the others.
"""

from pydantic import Field

from paceline_core.knobs import Knobs
from paceline_core.resource import MAX_COUNT, Strict
from paceline_core.strategies.declaration import Strategy


class StaleSynchronous(Strict):
    """Settings of the StaleSynchronous strategy."""

    bound: int = Field(
        default=4,
        ge=0,
        le=MAX_COUNT,
        description="Steps that a worker may be ahead of the slowest before it waits. With 0, all workers run the "
        "same number of steps. Default: 4.",
    )


def knobs(settings: StaleSynchronous, world_size: int) -> Knobs:
    """Return knobs with a quorum of one and a bound on how far a worker may lead the slowest."""
    del world_size
    return Knobs(quorum=1, clock_bound=settings.bound, replaces_alone=True)


STALE_SYNCHRONOUS = Strategy(
    "StaleSynchronous",
    "applies each gradient as it arrives, and limits how far a worker gets ahead",
    knobs,
    StaleSynchronous,
)
