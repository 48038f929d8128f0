"""Whether this is the process that joined the training, and not one that it forked.

A forked process (of a DataLoader, of multiprocessing, by os.fork) inherits a copy of everything: of what is called at
exit, of sockets whose other ends are the training's, of locks that nobody will release, and of no thread.
"""

import os
import stat
from multiprocessing import parent_process

from paceline_core.errors import UsageError
from paceline_core.launch import SUPERVISOR, Launch


def is_whole_replica() -> bool:
    """Whether nothing of this replica comes after this process: it is the command itself that was started.

    It is not where a shell runs one program after the other, or where a script trains in a process of multiprocessing.
    """
    return parent_process() is None and os.environ.get(SUPERVISOR) == str(os.getppid())


def metrics_address(told: str) -> str:
    """Where this process serves its metrics; a free port where it has not inherited the socket that it was told of.

    Those that multiprocessing spawns inherit none.
    """
    if not told.startswith("fd:"):
        return told
    try:
        return told if stat.S_ISSOCK(os.fstat(int(told[3:])).st_mode) else Launch.metrics
    except OSError:
        return Launch.metrics


class OwnProcess:
    """Remembers the process in which it was made; true there, false in every process forked from it."""

    def __init__(self) -> None:
        self._number = os.getpid()

    def __bool__(self) -> bool:
        return os.getpid() == self._number

    def demand(self, what: str) -> None:
        """Raise UsageError in a forked process; `what` names what it tried."""
        if not self:
            raise UsageError(
                f"{what} is for the process that takes part in the training, and was called in one forked from it: "
                "train there, or call it on a copy of the model that was made before paceline.distribute()"
            )
