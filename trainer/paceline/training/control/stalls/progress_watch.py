"""Watch a worker's progress from a thread, at no cost to its steps, and pass its state to the idle reporter process."""

import atexit
import faulthandler
import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from paceline.base.transport.frames import to_json
from paceline.diagnosis._torch import thread_stacks
from paceline.diagnosis.probe.loader_samples import LoaderSamples
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.stalls import own_stacks
from paceline.diagnosis.stalls.idle_watch import IdleWatch, thread_to_show
from paceline.training.checkpoint.progress import ProgressReporter
from paceline.training.control.own_process import OwnProcess
from paceline.training.control.stalls import idle_reporter
from paceline_core.failures import stalls
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.spec import Gradients

SAMPLE_SECONDS = 1.0
MIN_SAMPLE_SECONDS = 0.1
MIN_FROZEN_SECONDS = 1.0
REPORTS_PER_LIMIT = 20  # An idle worker reports this many times within the stall limit.
TORCH_TIMEOUT = 1800.0  # In seconds. Trainer and Lightning pass it to init_process_group unasked.
NOT_WATCHED = "a hang of %s will not be reported: %r"
log = logging.getLogger("paceline")


class WorkerWatch:
    """A monitor of one worker's progress, which feeds the idle reporter process.

    The training thread starts and stops it, the `progress` thread samples for the idle reporter, and HTTP threads call
    `stacks`.
    """

    def __init__(self, launch: ProcessSettings, clock: PhaseClock, loaders: LoaderSamples) -> None:
        self._loaders = loaders
        self._launch = launch
        self._clock = clock
        self._training_thread = threading.get_ident()
        self._own = OwnProcess()
        self._stop = threading.Event()
        timeout = min(launch.step_limit, launch.stall_timeout or launch.step_limit)
        self._limit = stalls.limit(0.0, timeout)  # The least that the server may apply.
        # A dump reads frames without the GIL, which can crash a process whose Python code is running. So the idle
        # reporter asks for one only after a silence that no busy machine explains.
        self._frozen_seconds = max(MIN_FROZEN_SECONDS, self._limit / 2)
        self._is_unmodified = False
        self._timeout: float | None = None
        self._thread: threading.Thread | None = None

    @property
    def _has_hidden_waits(self) -> bool:
        """Return True if any torch call may wait for other workers, as in an unmodified script or a ring on GPUs."""
        return self._is_unmodified or (self._launch.spec.ring and self._clock.is_on_device)

    @property
    def _report_seconds(self) -> float:
        return max(MIN_SAMPLE_SECONDS, self._limit / REPORTS_PER_LIMIT)

    def respect(self, timeout: float) -> None:
        """Include the timeout of the script's own collectives in the reports. Call this before `start`.

        A stall is then reported before that timeout expires, and Paceline does not abort it earlier. The exception is
        torch's default timeout, which frameworks pass on their own: a shorter timeout in the manifest takes precedence.
        """
        own = self._launch.step_limit
        if timeout == TORCH_TIMEOUT and own < timeout and own != Gradients().timeout_seconds:
            return
        self._timeout = timeout
        self._limit = min(self._limit, stalls.limit(0.0, timeout))

    def stacks(self) -> dict[str, Any]:
        """Return the body of a worker's /stacks."""
        stacks = own_stacks.select(thread_stacks.of_all_threads(), thread_to_show(self._training_thread))
        return {"workers": {str(self._launch.ordinal): stacks}}

    def start(self, unmodified: bool) -> None:
        """Start watching the calling thread.

        `unmodified` says that the script uses torch.distributed itself. A later call only updates these two facts.
        """
        self._is_unmodified = unmodified
        self._training_thread = threading.get_ident()
        if self._thread is not None:
            return
        try:
            process = self._start_reporter()
        except OSError as error:
            log.warning(NOT_WATCHED, self._launch.name, error)
            return
        started = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(process, started), name="progress", daemon=True)
        self._thread.start()
        started.wait()  # The script's next call may hold the GIL forever.
        atexit.register(self.stop)

    def stop(self) -> None:
        """Stop watching. A thread that is inside torch when Python shuts down would abort the process."""
        if self._own and self._thread is not None:
            self._stop.set()
            self._thread.join(SAMPLE_SECONDS)

    def _start_reporter(self) -> "subprocess.Popen[bytes]":
        """Start the idle reporter process.

        This must run in the training thread, because the script could otherwise fork or change its environment at the
        same time.
        """
        read_end, write_end = os.pipe()
        os.set_blocking(write_end, False)
        faulthandler.register(idle_reporter.DUMP, write_end, all_threads=True)
        path = [str(Path(thread_stacks.PACKAGE).parent), *map(str, sys.path)]
        arguments = [os.getpid(), read_end, self._frozen_seconds, self._report_seconds, self._timeout or 0, *path]
        try:
            return subprocess.Popen(
                [sys.executable, "-I", "-S", idle_reporter.__file__, *map(str, arguments)],
                env=os.environ | self._launch.to_environment(),
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                bufsize=0,
                pass_fds=(read_end,),
            )
        finally:
            os.close(read_end)

    def _run(self, process: "subprocess.Popen[bytes]", started: threading.Event) -> None:
        assert process.stdin is not None, "it is a pipe"
        # A parent such as `perf record` may have blocked the dump signal, so replace the inherited mask.
        signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - {idle_reporter.DUMP})
        try:
            for line in self._samples():
                process.stdin.write(line.encode())
                started.set()
                if self._stop.wait(min(SAMPLE_SECONDS, self._report_seconds)):
                    break
        except BrokenPipeError:
            pass  # A signal to the process group has ended the idle reporter.
        except Exception as error:
            log.warning(NOT_WATCHED, self._launch.name, error)
        finally:
            started.set()
            process.kill()
            process.communicate()

    def _samples(self) -> Iterator[str]:
        """Yield the worker's state as lines for the idle reporter.

        While the worker is idle, each line includes a report.
        """
        # A signal to a thread's ID goes to that thread, and so does not interrupt a system call of the script.
        target = threading.get_native_id() if sys.platform == "linux" else os.getpid()
        watch = IdleWatch(self._clock, self._loaders, self._launch.node, self._limit / 2)
        while True:
            thread = thread_to_show(self._training_thread)
            idle, report = watch.poll(thread, self._has_hidden_waits, ProgressReporter.last_advance, self._timeout)
            text = "" if report is None else to_json(report).decode()
            yield f"{idle} {target} {thread} {int(self._has_hidden_waits)} {text}\n"
