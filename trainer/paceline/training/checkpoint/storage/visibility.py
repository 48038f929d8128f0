"""Wait until files that another machine wrote are visible on this one."""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

TIMEOUT_SECONDS = 70.0  # By default NFS caches a missing name for up to 60 s (acdirmax).
FIRST_PAUSE_SECONDS = 0.02
LONGEST_PAUSE_SECONDS = 1.0
SHARE_THE_FOLDER = (
    "Every process that writes checkpoints must see the same folder: put spec.checkpoint.to on a ReadWriteMany "
    "volume or in an object store. A hostPath is local to its node, and an ephemeral volume to its pod."
)


def wait_until_visible(folder: Path, find_problems: Callable[[], list[str]]) -> list[str]:
    """Poll `find_problems` until it returns nothing or the timeout passes, and return its last result."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    pause = FIRST_PAUSE_SECONDS
    while (problems := find_problems()) and time.monotonic() < deadline:
        time.sleep(pause)
        pause = min(2 * pause, LONGEST_PAUSE_SECONDS)
        _refresh(folder)
    return problems


def _refresh(folder: Path) -> None:
    """List the folder and its parent, which makes an NFS client revalidate the names that it has cached."""
    for path in (folder.parent, folder):
        with suppress(OSError):
            os.listdir(path)
