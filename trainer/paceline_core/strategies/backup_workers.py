"""BackupWorkers: every update is the mean of the first gradients to arrive; the slowest workers' are dropped.

J. Chen, X. Pan, R. Monga, S. Bengio, R. Jozefowicz, "Revisiting Distributed Synchronous SGD" (arXiv 1604.00981): of
N + b workers the first N gradients of each step are applied, and those of the b stragglers are dropped.
"""

from pydantic import Field

from paceline_core.knobs import Knobs
from paceline_core.resource import MAX_COUNT, Strict
from paceline_core.strategies.declaration import Strategy


class BackupWorkers(Strict):
    """Settings of the BackupWorkers strategy."""

    backups: int = Field(
        default=1,
        ge=1,
        le=MAX_COUNT,
        description="Number of slowest workers that each update does not wait for. Their gradients are rejected as "
        "stale when they arrive. Default: 1.",
    )


def knobs(settings: BackupWorkers, world_size: int) -> Knobs:
    """Return knobs with a quorum of all but the backups. A gradient that misses its update is rejected as stale."""
    return Knobs(quorum=world_size - settings.backups, greatest_delay=0, replaces_alone=True)


def problem(settings: BackupWorkers, world_size: int) -> str | None:
    """Return an error message unless at least one gradient is left for each update."""
    if settings.backups < world_size:
        return None
    return (
        f"`backupWorkers.backups` is {settings.backups}, but there are {world_size} workers: it must be less, because "
        "an update needs at least one gradient"
    )


BACKUP_WORKERS = Strategy(
    "BackupWorkers",
    "applies the mean of the first gradients to arrive and drops the slowest",
    knobs,
    BackupWorkers,
    problem,
)
