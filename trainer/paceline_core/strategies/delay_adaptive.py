"""DelayAdaptive: each gradient is applied when it arrives, with a learning rate that falls with its staleness.

This is the delay-adaptive rate of A. Koloskova, S. Stich, M. Jaggi, "Sharper Convergence Guarantees for Asynchronous
SGD for Distributed and Federated Learning" (arXiv 2206.08307). The learning rate is unchanged up to a delay of the
number of workers, which is about what equally fast workers have, and falls with 1 / delay beyond it. Nothing is
rejected, but the gradients of a much slower worker count less.
"""

from dataclasses import dataclass

from paceline_core.knobs import Knobs
from paceline_core.strategies.declaration import Strategy


@dataclass(frozen=True)
class DelayScaledRate:
    """A learning-rate rule that scales stale gradients down."""

    workers: int

    def __call__(self, delay: int) -> float:
        """Return the learning-rate factor for a staleness of `delay` updates."""
        return 1.0 if delay <= self.workers else self.workers / delay


def knobs(settings: None, world_size: int) -> Knobs:
    """Return knobs with a quorum of one and no staleness limit."""
    del settings
    return Knobs(quorum=1, learning_rate=DelayScaledRate(world_size), replaces_alone=True)


DELAY_ADAPTIVE = Strategy(
    "DelayAdaptive", "applies each gradient as it arrives, with a lower learning rate the staler it is", knobs
)
