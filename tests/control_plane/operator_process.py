"""The operator, in a process of its own that a test may kill and start again."""

import asyncio
import ctypes
import gc
import multiprocessing
import os
import re
import signal
import sys
import time
from collections.abc import Mapping
from multiprocessing.process import BaseProcess
from pathlib import Path

from kubernetes.aio.config import kube_config

from paceline_operator.__main__ import main
from paceline_operator.settings import PREFIX

# Forked where everything is imported already: that takes seconds, and is the same each time.
CONTEXT = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload([__name__])
PR_SET_PDEATHSIG = 1
END_SECONDS = 30.0
LONGEST, NOTED_SECONDS = "the event loop stood still for", 0.05
QUICK = {"WEB": "127.0.0.1:0", "POLL_SECONDS": "0.2", "RESYNC_SECONDS": "1", "FORCE_DELETE_SECONDS": "5"}


class OperatorProcess:
    """A `python -m paceline_operator` process with these settings, which ends with the tests.

    `notes_stops`: it writes to its log what holds up its event loop, which takes a sixth of its time.
    """

    def __init__(self, kubeconfig: Path, log: Path, notes_stops: bool = False, **settings: str) -> None:
        given = {PREFIX + name: value for name, value in {**QUICK, **settings}.items()}
        self._environment = {"KUBECONFIG": str(kubeconfig), **given}
        self._log, self._notes_stops = log, notes_stops
        self._process: BaseProcess | None = None
        self.starts = 0

    def start(self) -> None:
        """Start it, also again."""
        self._process = CONTEXT.Process(
            target=_run, args=(self._environment, str(self._log), self._notes_stops), daemon=True
        )
        self._process.start()
        self.starts += 1

    def end(self, how: signal.Signals = signal.SIGKILL) -> int | None:
        """Send it a signal, and wait for its end; gives its exit code."""
        assert self._process is not None, "it was started"
        if self._process.pid is not None and self._process.exitcode is None:
            os.kill(self._process.pid, how)
        self._process.join(END_SECONDS)
        return self._process.exitcode

    @property
    def pid(self) -> int:
        """Return the ID of the running process."""
        assert self._process is not None, "it was started"
        return int(self._process.pid or 0)

    @property
    def exit_code(self) -> int | None:
        """None while it runs."""
        return self._process.exitcode if self._process is not None else None

    @property
    def most_bytes(self) -> int:
        """The most memory that the process which runs has taken."""
        (kib,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.pid}/status").read_text())
        return 1024 * int(kib)

    @property
    def stops(self) -> list[float]:
        """Milliseconds for which one step held up the event loop, where that was long."""
        return [float(milliseconds) for milliseconds in re.findall(rf"{LONGEST} ([\d.]+) ms", self.log)]

    @property
    def log(self) -> str:
        """All that its processes wrote."""
        return self._log.read_text(errors="replace")


def _run(environment: Mapping[str, str], log: str, notes_stops: bool) -> None:
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    for stream in (sys.stdout, sys.stderr):
        os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND), stream.fileno())
    if notes_stops:
        _note_stops()
    os.environ.update(environment)
    kube_config.KUBE_CONFIG_DEFAULT_LOCATION = environment["KUBECONFIG"]  # which it read when it was imported
    sys.exit(main())


def _note_stops() -> None:
    """Write to the log when a step of a task, or a collection of garbage, holds up all others, and which does."""
    run, begins = asyncio.Handle._run, [0.0]

    def collects(phase: str, about: Mapping[str, int]) -> None:
        taken, begins[0] = time.thread_time() - begins[0], time.thread_time()
        if phase == "stop" and taken > NOTED_SECONDS:
            print(f"a collection of garbage took {1000 * taken:.1f} ms: {about}", flush=True)

    gc.callbacks.append(collects)

    def noted(handle: asyncio.Handle) -> None:
        begun = time.thread_time()  # of this thread: a machine that is busy is not the operator's doing
        run(handle)
        taken = time.thread_time() - begun
        if taken > NOTED_SECONDS:
            task = getattr(getattr(handle, "_callback", None), "__self__", handle)
            print(f"{LONGEST} {1000 * taken:.1f} ms: {task!r:.400}", flush=True)

    asyncio.Handle._run = noted  # type: ignore[method-assign]
