"""Distinguish the process that joined the training from those that it forks.

A forked process, such as a DataLoader worker, inherits the exit handlers, the training's sockets and locks that nobody
will release, but none of the threads.
"""

import os
import stat
from multiprocessing import parent_process

from paceline_core.errors import UsageError
from paceline_core.lifecycle.launch import SUPERVISOR, ProcessSettings


def is_whole_replica() -> bool:
    """Return True if this process is the replica's command itself, so that nothing runs after it.

    It is not if a shell runs several programs in sequence, or if the script trains in a multiprocessing child.
    """
    return parent_process() is None and os.environ.get(SUPERVISOR) == str(os.getppid())


def metrics_address(address: str) -> str:
    """Return the address for this process's metrics: a free port if it did not inherit the socket, as after a spawn."""
    if not address.startswith("fd:"):
        return address
    try:
        return address if stat.S_ISSOCK(os.fstat(int(address[3:])).st_mode) else ProcessSettings.metrics
    except OSError:
        return ProcessSettings.metrics


class OwnProcess:
    """A marker that is true in the process that created it, and false in any forked from that."""

    def __init__(self) -> None:
        self._number = os.getpid()

    def __bool__(self) -> bool:
        return os.getpid() == self._number

    def check(self, what: str, copy: str = "a copy of the model that was made before paceline.distribute()") -> None:
        """Raise UsageError in a forked process. For the message, `what` names the call, and `copy` an alternative."""
        if not self:
            raise UsageError(
                f"{what} was called in a forked process; call it in the process that joined the training, or on {copy}"
            )
