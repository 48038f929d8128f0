"""Warn about the threads and processes that keep a worker alive after its script has ended.

Paceline waits for them too, because they may still be training or saving.
"""

import logging
import multiprocessing
import threading
import time

# The delay before the first warning, and between later ones.
FIRST_SECONDS = 5.0
NEXT_SECONDS = 60.0
log = logging.getLogger("paceline")


def watch(name: str) -> None:
    """Start a thread that waits for the script's end."""
    threading.Thread(target=_watch, args=(name,), name="script-end", daemon=True).start()


def _watch(name: str) -> None:
    threading.main_thread().join()
    pause = FIRST_SECONDS
    while True:
        time.sleep(pause)
        waited_for = lasting()
        if not waited_for:
            return
        pause = NEXT_SECONDS
        log.warning(
            "the script of %s has ended, but Python is waiting for its %s; stop that or make it a daemon, or end the "
            "run with Ctrl-C or spec.runPolicy.activeDeadlineSeconds",
            name,
            ", ".join(waited_for),
        )


def lasting() -> list[str]:
    """Return the threads and processes that Python waits for after the main thread has ended."""
    own = (threading.main_thread(), threading.current_thread())
    threads = [f"thread {t.name!r}" for t in threading.enumerate() if t not in own and not t.daemon]
    return threads + [f"process {p.name!r} ({p.pid})" for p in multiprocessing.active_children() if not p.daemon]
