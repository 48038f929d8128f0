"""Print progress and warnings about a pod's results to the pod's log."""

import time
from collections.abc import Mapping, Sequence

from paceline.base.terminal import script_warnings
from paceline.base.terminal.standard_streams import say
from paceline.base.terminal.text import size_text

USE_SHARED_DIR = "submit with --storage pvc://CLAIM --shared-dir FOLDER, so that all pods write to one disk"
NAMES_SHOWN = 5
PROGRESS_SECONDS = 15.0


class TransferLog:
    """A progress log for the transfer of files with these sizes.

    With `is_announced`, the start is logged too. Otherwise only a slow transfer prints anything.
    """

    def __init__(self, action: str, sizes: Mapping[str, int], is_announced: bool = True) -> None:
        self._action = action
        self._total = sum(sizes.values())
        self._done = 0
        self._shown_at = time.monotonic()
        if sizes and is_announced:  # The script's last line may be unfinished.
            say(f"\npaceline: {action} ({len(sizes):,} file{'s' * (len(sizes) != 1)}, {size_text(self._total)})")

    def add(self, size: int) -> None:
        """Count transferred bytes."""
        self._done += size
        if time.monotonic() > self._shown_at + PROGRESS_SECONDS:
            self._shown_at = time.monotonic()
            say(f"paceline: {self._action}: {size_text(min(self._done, self._total))} of {size_text(self._total)}")


def warn_about(text: str, names: Sequence[str]) -> None:
    """Warn about these files, if there are any."""
    if names:
        more = f" and {len(names) - NAMES_SHOWN:,} more" if len(names) > NAMES_SHOWN else ""
        warn(f"{text}: {', '.join(map(repr, sorted(names)[:NAMES_SHOWN]))}{more}")


def warn(text: str) -> None:
    """Write a warning that the client repeats at the end."""
    say(script_warnings.PREFIX + text)
