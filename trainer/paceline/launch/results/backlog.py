"""Track the files in a pod's working directory that are waiting to be uploaded."""

import time
from collections.abc import Collection, Mapping

from paceline.launch.results.captured_files import Obstacle

# In intervals between passes. A save of 100 GB takes a few minutes to write, and as long to upload.
BLOCKED_INTERVALS = 1.5
SLOW_INTERVALS = 5.0
SLOW = "the upload is slow or waits for another file; save less, or use faster storage"
ALTERNATIVES = "or else use --shared-dir or --exclude-results"


class Backlog:
    """The files of one attempt that are not uploaded yet. The uploader updates it. Any thread may call `describe`."""

    def __init__(self, interval: float) -> None:
        self._interval = interval
        self._since: dict[str, float] = {}  # When a pass first found each of them.
        self._obstacles: Mapping[str, Obstacle] = {}
        self._waiting_since: dict[str, float] = {}  # By folder that has had a changing file in every pass.
        self.overtaken = set[str]()  # These were rewritten during an upload, so they are uploaded from a local copy.
        self.error = ""  # Of the last pass.

    def begin_pass(self, names: Collection[str]) -> None:
        """Record the files that an upload pass has found changed, and since when each has been waiting."""
        self._since = _continued(self._since, names)

    def end_pass(self, pending: Collection[str], obstacles: Mapping[str, Obstacle], folders: Mapping[str, str]) -> None:
        """Record the files that a pass could not upload, and why. `folders` maps each file to its folder."""
        self._since = _continued(self._since, [*obstacles, *pending])
        self._obstacles = obstacles
        changing = [folders[name] for name, obstacle in obstacles.items() if obstacle is Obstacle.CHANGING]
        self._waiting_since = _continued(self._waiting_since, changing)
        self.error = ""

    def has(self, name: str) -> bool:
        """Return True if this file is already known to be waiting for its upload."""
        return name in self._since

    def may_wait_for(self, folder: str) -> bool:
        """Return True if later uploads may still wait for a changing file in this folder.

        The wait is limited, so that a folder that the script writes to constantly does not delay the others forever.
        """
        now = time.monotonic()
        return now - self._waiting_since.get(folder, now) < SLOW_INTERVALS * self._interval

    def describe(self) -> str:
        """Return a message that names a file whose upload is overdue, with the cause and the fix, or ""."""
        since = self._since
        obstacles = self._obstacles
        name = min(since, key=lambda name: (name not in obstacles, since[name]), default="")
        seconds = time.monotonic() - since[name] if name else 0.0
        if self.error:
            cause = f"the upload fails ({self.error}); check the storage's free space and the pods' access to it"
        elif seconds > self._interval * (BLOCKED_INTERVALS if name in obstacles else SLOW_INTERVALS):
            cause = f"{obstacles[name].value if name in obstacles else SLOW}, {ALTERNATIVES}"
        else:
            return ""
        files = (repr(name) + (" and other files" if len(since) > 1 else "")) if name else "its files"
        # Each doubling changes the text, and with it the status.
        age = f" for over {1 << (int(seconds // 60).bit_length() - 1)} min" if seconds >= 60 else ""
        return f"has not stored {files}{age}: {cause}"


def _continued(times: Mapping[str, float], names: Collection[str]) -> dict[str, float]:
    now = time.monotonic()
    return {name: times.get(name, now) for name in names}
