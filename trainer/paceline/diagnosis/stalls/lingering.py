"""Follow a process whose main thread has ended, while other threads or child processes keep it alive."""

import multiprocessing
import threading
import time

from paceline.diagnosis.stalls.activity import WorkDetector

POLL_SECONDS = 1.0
ENDING = "the script of %s has failed, but its %s kept the process alive and did nothing for %g s"


def lasting() -> list[str]:
    """Return the threads and processes that keep Python from exiting after the main thread has ended."""
    own = (threading.main_thread(), threading.current_thread())
    threads = [f"thread {t.name!r}" for t in threading.enumerate() if t not in own and not t.daemon]
    return threads + [f"process {p.name!r} ({p.pid})" for p in multiprocessing.active_children() if not p.daemon]


def wait_until_idle(seconds: float) -> list[str]:
    """Wait until the remaining threads and child processes have been idle for `seconds`, and return their names.

    They get this time because they may still be saving. Return an empty list if they exit by themselves.
    """
    activity = WorkDetector(seconds / 2)
    worked = time.monotonic()
    while time.monotonic() < worked + seconds:
        time.sleep(POLL_SECONDS)
        if not lasting():
            return []
        if activity.has_worked(time.monotonic()):
            worked = time.monotonic()
    return lasting()
