"""This worker's data-parallel rank, which differs from its global rank under tensor parallelism.

It is kept in the environment, so that a DataLoader's processes have it even if they are spawned.
"""

import os

from paceline.base.terminal import script_warnings

VARIABLE = "PACELINE_DATA_PARALLEL"
ASKED_EARLY = (
    "the script read its data-parallel rank or size before paceline.distribute(), and got that of a model without "
    "tensor parallelism; call paceline.distribute() first"
)


class DataParallel:
    """The data-parallel rank and size of one process."""

    def __init__(self, rank: int, world_size: int) -> None:
        self._own = rank, world_size
        self._was_read = False

    def read(self) -> tuple[int, int]:
        """Return the data-parallel rank and size."""
        self._was_read = True
        rank, _, size = os.environ.get(VARIABLE, "").partition("/")
        return (int(rank), int(size)) if size else self._own

    def set(self, rank: int, size: int) -> None:
        """Set the data-parallel rank and size of a distributed model. Warn if the script has read other values."""
        was_read = self._was_read
        if (rank, size) != self.read():
            os.environ[VARIABLE] = f"{rank}/{size}"
            if was_read:
                script_warnings.warn(ASKED_EARLY)
