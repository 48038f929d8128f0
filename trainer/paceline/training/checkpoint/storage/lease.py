"""Keep two trainings from using one checkpoint folder, where each would delete the other's checkpoints.

A training's control server rewrites the file `.lease` every few seconds, and removes it when it ends. A server that
finds another training's lease watches it. If it changes, that training is alive, and this one fails. If it stays the
same, as after a power loss, this one takes the folder. So no clocks are compared, and no write has to be conditional.

Each renewal begins with the same check. Of two trainings that start together, or where one was cut off from the storage
for a while, only the last writer therefore continues. The attempts of one training share its lease, and
`base/storage/fence.py` keeps them apart.
"""

import logging
import platform
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from paceline.base import storage
from paceline.base.storage.folder_store import FolderStore
from paceline.base.terminal.text import printable
from paceline.training.checkpoint.storage import lookup
from paceline_core.errors import UsageError
from paceline_core.lifecycle.launch import ProcessSettings

FILE = ".lease"  # A random token, a space and the holder.
MAX_BYTES = 4096
MISSED_RENEWALS = 4  # A holder that misses this many in a row has ended.
RELEASE_SECONDS = 2.0  # An exit waits no longer for a storage that hangs.
WAITING = "%s: waiting up to %g s to see whether %s still uses this folder"
IN_USE = (
    "spec.checkpoint.to: {url} is in use by {holder}, and two trainings would delete each other's checkpoints; stop "
    "that training first, or choose another folder or another name"
)
log = logging.getLogger("paceline")


class Lease:
    """One training's view of a checkpoint folder's lease. `holder` names that training, and `seconds` is the period."""

    def __init__(self, url: str, holder: str, seconds: float) -> None:
        self._store = storage.of(url, timeout=0.0)
        self._holder = printable(holder, MAX_BYTES // 8)
        self._seconds = seconds

    def check_free(self) -> None:
        """Raise UsageError if another training renews the lease. This takes a while if one has left it behind."""
        first = self._read()
        if (holder := first.partition(" ")[2]) in ("", self._holder):
            return
        holder = printable(holder, MAX_BYTES)
        log.info(WAITING, self._store.url, MISSED_RENEWALS * self._seconds, holder)
        for _ in range(MISSED_RENEWALS):
            time.sleep(self._seconds)
            if (latest := self._read()).partition(" ")[2] in ("", self._holder):
                return
            if latest != first:
                raise UsageError(IN_USE.format(url=self._store.url, holder=holder))

    def renew(self) -> None:
        """Take or keep the lease. Raises UsageError."""
        self.check_free()
        with suppress(Exception):  # Saves report a storage that fails, and the next renewal tries again.
            self._store.write(FILE, f"{secrets.token_hex(8)} {self._holder}".encode())

    def release(self) -> None:
        """Remove the lease, unless another training has taken it."""
        if self._read().partition(" ")[2] == self._holder:
            with suppress(Exception):
                self._store.remove([FILE])

    def _read(self) -> str:
        """Return the lease, or "" if there is none or it cannot be read."""
        with suppress(Exception):
            if isinstance(self._store, FolderStore):
                self._store.names("")  # This refreshes an NFS client's cache.
            return (self._store.read(FILE, MAX_BYTES) or b"").decode(errors="replace")
        return ""


@contextmanager
def held(launch: ProcessSettings, on_lost: Callable[[UsageError], object]) -> Iterator[None]:
    """Hold the lease of `spec.checkpoint.to`, if this is the control server. Raises UsageError.

    Another thread calls `on_lost` if another training takes the folder later.
    """
    policy = launch.spec.checkpoint
    if policy is None or policy.to is None or not launch.is_control_server or (root := lookup.root(launch)) is None:
        yield
        return
    holder = f"the training with the UID {launch.uid}" if launch.uid else f"the run {platform.node()}:{launch.output}"
    lease = Lease(root.url, holder, launch.timeouts.fence)
    has_ended = threading.Event()

    def keep() -> None:
        try:
            while not has_ended.wait(launch.timeouts.fence):
                lease.renew()
            lease.release()
        except UsageError as error:
            on_lost(error)

    lease.renew()
    thread = threading.Thread(target=keep, name="lease", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join(RELEASE_SECONDS)
