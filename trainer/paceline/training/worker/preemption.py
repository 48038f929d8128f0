"""Handle SIGTERM in a worker of a training that saves checkpoints: exit once one is complete, and lose no step.

Python runs signal handlers only in the main thread, which may be blocked in torch's C++ code, so a thread watches
signal.set_wakeup_fd instead. After the snapshot for the checkpoint is sent, the script is held between two steps. A
second thread polls the control server until the checkpoint is complete.
"""

import logging
import os
import select
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import NoReturn

from paceline.diagnosis.probe import failure
from paceline.training.control.collectives.store_client import StoreClient
from paceline_core.errors import PacelineError, PeerLost
from paceline_core.lifecycle import limits
from paceline_core.lifecycle.launch import ProcessSettings

POLL_SECONDS = 0.1  # The polling interval.
CONNECT_SECONDS = 1.0  # The connect timeout for polling; a server that is gone is not waited for.
EXIT = 128 + signal.SIGTERM  # The code that a shell reports for a process killed by SIGTERM.
# The bytes in the pipe: the system delivered the signal, Python's handler ran, or the script is held.
SIGNAL = bytes([signal.SIGTERM])
HANDLED = b"h"
HELD = b"s"
log = logging.getLogger("paceline")


class Preemption:
    """One worker's SIGTERM handling. It does nothing if the script installs its own handler, before or after.

    The `preemption` thread waits for the signal, and another polls the server until the checkpoint is saved. The
    training thread blocks in `hold` meanwhile.
    """

    def __init__(
        self, launch: ProcessSettings, abort: Callable[[], None], last_update: Callable[[], dict[str, int]]
    ) -> None:
        self._abort = abort  # Sends the remaining step reports.
        self._last_update = last_update
        self._launch = launch
        self._client = StoreClient(launch, CONNECT_SECONDS)
        self._is_terminating = False
        self._held = 0  # The checkpoint that the script is held for, or 0.
        self._leaving = False
        self._failure: Exception | None = None
        self._released = threading.Event()
        self._answered = threading.Event()
        self._lock = threading.Lock()  # Orders a normal exit against an exit by the signal.
        self._poller: threading.Thread | None = None
        self._forking = threading.local()
        self._watches = self._is_free() and self._watch()

    def hold(self, checkpoint: int, last: bool) -> None:
        """Block between two steps if the training ends with the checkpoint whose snapshot was just sent.

        Raises PeerLost if the control server has exited.
        """
        if not (last or self._is_terminating) or not self._is_ours():
            return
        self._held = checkpoint
        os.write(self._write, HELD)
        self._released.wait(self._launch.grace)
        self._held = 0  # Nothing terminated within the grace period, so training continues.
        if self._failure is not None:
            raise self._failure

    def leave(self) -> None:
        """Record that the script has ended, so that SIGTERM no longer prevents a normal exit."""
        with self._lock:
            self._leaving = True

    @staticmethod
    def _is_free() -> bool:
        main = threading.current_thread() is threading.main_thread()
        return main and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL

    def _is_ours(self) -> bool:
        """Return True unless the script handles SIGTERM itself."""
        return self._watches and signal.getsignal(signal.SIGTERM) == self._handle

    def _watch(self) -> bool:
        self._read, self._write = os.pipe()
        os.set_blocking(self._write, False)
        signal.signal(signal.SIGTERM, self._handle)
        signal.siginterrupt(signal.SIGTERM, False)  # Library calls could otherwise fail with EINTR.
        before = signal.set_wakeup_fd(self._write, warn_on_full_buffer=False)
        if before != -1:  # The script uses the wakeup descriptor, so rely on `_handle`.
            signal.set_wakeup_fd(before)
        os.register_at_fork(before=self._forks, after_in_parent=self._has_forked, after_in_child=self._forked)
        self._thread = threading.Thread(target=self._run, name="preemption", daemon=True)
        self._thread.start()
        return True

    def _handle(self, *_: int | FrameType | None) -> None:
        if not self._thread.is_alive():
            self._exit()
        with suppress(BlockingIOError):
            os.write(self._write, HANDLED)

    def _forks(self) -> None:
        """Block SIGTERM during a fork, because the child would report it to this process's pipe."""
        self._forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def _has_forked(self) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self._forking.mask)

    def _forked(self) -> None:
        """Restore the default SIGTERM handling in a forked child."""
        if signal.getsignal(signal.SIGTERM) == self._handle:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if (found := signal.set_wakeup_fd(-1)) != self._write:
            signal.set_wakeup_fd(found)
        self._has_forked()

    def _run(self) -> None:
        try:
            self._wait_for_signals()
        except Exception:  # Training continues, and SIGTERM now exits at once.
            log.exception("SIGTERM can no longer trigger a checkpoint")

    def _wait_for_signals(self) -> None:
        """Read the pipe. Each signal appears twice, or once if the script has taken the wakeup descriptor."""
        seen = {SIGNAL: 0, HANDLED: 0}
        until = None
        same_until = 0.0
        while until is None or time.monotonic() < until:
            left = None if until is None else max(0.0, until - time.monotonic())
            event = os.read(self._read, 1) if select.select([self._read], [], [], left)[0] else b""
            if event == HELD:
                self._start_polling()
            elif event in seen and self._is_ours():
                seen[event] += 1
                if time.monotonic() < same_until:
                    seen[event] = 1
                elif max(seen.values()) > 1:
                    self._end("exits at once after a second SIGTERM")
                if until is None:
                    # The runner forwards the same signal shortly afterwards.
                    until = self._begin()
                    same_until = time.monotonic() + 2 * limits.SAME_ORDER_SECONDS
        self._end(f"exits without a checkpoint: none was complete within {self._launch.end_limit:.3g} s")

    def _begin(self) -> float:
        """Start terminating, and return the deadline."""
        log.warning(
            "%s received SIGTERM and will exit once a checkpoint is saved after the next update, within %.3g s at "
            "most; a second SIGTERM stops it at once",
            self._launch.name,
            self._launch.end_limit,
        )
        deadline = time.monotonic() + self._launch.end_limit
        self._answered.clear()
        self._is_terminating = True
        self._start_polling()
        # Connecting to a machine without power can take longer than the time that is left until SIGKILL.
        if not (self._answered.wait(CONNECT_SECONDS) or self._leaving):
            self._record_last_update()
        return deadline

    def _start_polling(self) -> None:
        if self._poller is None:
            self._poller = threading.Thread(target=self._poll_until_over, name="preemption-questions", daemon=True)
            self._poller.start()

    def _poll_until_over(self) -> None:
        while not self._leaving:
            try:
                if self._is_terminating or self._held:
                    self._poll_once()
            except Exception as error:  # The held script must be released.
                self._nobody_answers(error)
                return
            time.sleep(POLL_SECONDS)

    def _poll_once(self) -> None:
        over, saved = self._client.ending(self._held, self._is_terminating)
        self._answered.set()
        if over and self._is_terminating:
            self._abort()
            self._end(f"exits; the newest checkpoint is at step {saved}" if saved else "exits: nothing to save")

    def _nobody_answers(self, error: Exception) -> None:
        if self._is_terminating:
            self._record_last_update()
            self._end(f"exits: {error}")
        gone = f"{self._launch.control_server} exited after the checkpoint at step {self._held}"
        named = isinstance(error, PacelineError) and error.from_peer
        self._failure = error.with_traceback(None) if named else PeerLost(f"{gone}: {error}")
        self._released.set()

    def _record_last_update(self) -> None:
        """Write the step to the failure file. If the server's node is lost, only the workers know it."""
        failure.write_unless_failed(self._last_update(), self._launch.termination_log)

    def _end(self, why: str) -> None:
        with self._lock:
            if not self._leaving:
                log.warning("%s %s", self._launch.name, why)
                self._exit()

    @staticmethod
    def _exit() -> NoReturn:
        os._exit(EXIT)
