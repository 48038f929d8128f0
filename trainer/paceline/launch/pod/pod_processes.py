"""The processes of one attempt in a pod: start them, signal them, and wait for them."""

import json
import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from paceline.base import json_text, running_saves, secret_masks
from paceline.base.terminal import standard_streams
from paceline.diagnosis.probe import failure
from paceline.launch.processes import held_stop
from paceline.launch.processes.child import Child
from paceline.launch.processes.output import RawStream
from paceline.launch.processes.signals import PEER_LOST
from paceline.launch.processes.stopped import StoppedProcesses
from paceline_core.errors import LaunchError, ProcessStopped
from paceline_core.failures import policy, symptoms
from paceline_core.failures.ends import End
from paceline_core.lifecycle import command_variables, recovery
from paceline_core.lifecycle.in_place import Order
from paceline_core.lifecycle.launch import (
    LOG_FOLDER,
    PREFIX,
    SUPERVISOR,
    UNMODIFIED_FILE,
    ProcessSettings,
    Role,
    parse_spec,
)
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.manifest.launcher import Launcher
from paceline_core.spec import TrainingSpec

TICK_SECONDS = 0.25
DRAIN_SECONDS = 1.0
TERMINATION_LOG = PREFIX + "TERMINATION_LOG"
TEMPORARY_FOLDERS = ("/tmp", "/dev/shm")  # noqa: S108 - A pod can write to the second even with a read-only root.
OnLines = Callable[[str, Sequence[bytes]], None]  # Takes a process's name and its lines, without their ends.


class PodProcesses:
    """One attempt's processes. All methods run in the main thread, some of them inside signal handlers.

    If a process fails, the others are terminated. A process that stays stopped is killed if the training can recover
    from that. With local steps or `reduceInPod`, the processes form one learner: if one is lost, the others have
    nothing to save and are killed.

    Each of several processes has a failure file of its own, and that of the root cause becomes the pod's.
    """

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._environment = environment
        self._runs_command = starts_own_ranks(environment)
        self._timeouts = Timeouts.from_environment(environment)
        self._files = ExitStack()
        self._unmodified_file: Path | None = None
        self._received: list[int] = []
        self._stopped = StoppedProcesses(self._timeouts.stopped)
        self._kill_at = math.inf
        self._save_until = math.inf  # A save that advances delays the kill until then.
        self._grace = 0.0  # The pod's grace period.
        self._failed: dict[Child, float] = {}  # With the Unix time of each one's exit.
        self.children: list[Child] = []
        self.was_ordered = False  # They were ordered to stop before any of them failed.

    def start(
        self,
        command: Sequence[str],
        environments: Sequence[Mapping[str, str]],
        captures: bool,
        on_lines: OnLines | None = None,
    ) -> None:
        """Start a process for each environment. Raises OSError.

        If `captures` is True, their output is copied to the pod's log and passed to `on_lines`. Otherwise, or on a
        terminal, they inherit standard output and standard error.
        """
        self._unmodified_file = self._temporary_file()
        shared = {SUPERVISOR: str(os.getpid()), UNMODIFIED_FILE: str(self._unmodified_file or "")}
        pipe = subprocess.PIPE if captures and not os.isatty(1) else None  # A script with a terminal keeps it.
        for environment in environments:
            variables = {**environment, **shared}
            if len(environments) > 1 and TERMINATION_LOG in variables:
                variables[TERMINATION_LOG] = str(self._temporary_file() or variables[TERMINATION_LOG])
            name = f"{variables.get(PREFIX + 'ROLE')}-{variables.get(PREFIX + 'ORDINAL')}"
            words = command_variables.for_process(command, variables)
            keeping = self._prepare_keeping(variables)
            variables |= keeping | self._prepare_folder(variables)
            process = subprocess.Popen(words, env=variables, stdout=pipe, stderr=pipe)
            failure_file = Path(variables[TERMINATION_LOG]) if TERMINATION_LOG in variables else None
            child = Child(name, process, failure_file, variables, holds_itself=bool(keeping) and self._runs_command)
            self.children.append(child)
            child.output.copy(process.stdout, partial(_write_lines, sys.stdout.fileno(), name, on_lines))
            child.output.copy(process.stderr, partial(_write_lines, sys.stderr.fileno(), name, on_lines))
            for early in tuple(self._received):  # Forward the signals that arrived while the child was starting.
                child.signal(early)
            if LOG_FOLDER in variables:
                from paceline.launch.ranks import (
                    worker_relay,  # Its imports are slow, so the first worker starts first.
                )

                worker_relay.start(child, variables)

    def forward(self, number: int) -> None:
        """Send a signal to all processes, including those that have yet to start."""
        if number == signal.SIGTERM and self.was_ordered:
            return  # A second SIGTERM would cut their checkpoint short.
        self._received.append(number)
        self._signal(number)

    def wait(
        self,
        order_to_stop: Callable[[], Order | None],
        is_superseded: Callable[[], bool],
        on_saving: Callable[[bool], None],
    ) -> End | None:
        """Wait for all processes and their output, and return the root cause if any has failed.

        Once `order_to_stop` returns an order, they get SIGTERM, and SIGKILL after its grace period. Once
        `is_superseded` returns True, they get only SIGKILL, because SIGTERM would make them save. While they stop,
        `on_saving` is told whether a save needs more time.
        """
        signal.signal(signal.SIGALRM, lambda *_: self._tick(order_to_stop(), is_superseded(), on_saving))
        signal.setitimer(signal.ITIMER_REAL, TICK_SECONDS, TICK_SECONDS)
        try:
            self._reap()
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, lambda *_: None)  # An order also raises this signal.
            on_saving(False)
        self._follow_agreement()
        deadline = time.monotonic() + DRAIN_SECONDS
        for child in self.children:
            child.output.drain(deadline - time.monotonic())
        with self._files:
            if not self._failed and (spec := self._spec()) is not None:
                for child in self.children:
                    if child.held is not None:
                        child.held.note_success(int(child.name.rpartition("-")[2]), spec.world_size)
            return self._root_cause() if self._failed else None

    def _reap(self) -> None:
        while any(child.is_left() for child in self.children):
            try:
                pid, status = os.wait()
            except ChildProcessError:
                break  # Another process adopts the orphans on this system.
            for child in self.children:
                if child.process.pid == pid and child.process.returncode is None:  # Any other is an adopted orphan.
                    child.process.returncode = os.waitstatus_to_exitcode(status)
                    if child.process.returncode:
                        self._note_failure(child)

    def _note_failure(self, child: Child) -> None:
        """Record a process's failure. If it is the first one, end the other processes."""
        self._follow_agreement()
        self._failed[child] = time.time()
        if child.why_killed:  # The operator reads only the record.
            failure.write(ProcessStopped(child.why_killed), child.failure_file)
        if len(self._failed) > 1 or all(other.process.returncode is not None for other in self.children):
            return
        spec = self._spec()
        if not self._is_agreed():
            self._cancel_saves()
        self._signal(signal.SIGKILL if spec and spec.knobs.learner > 1 else signal.SIGTERM)
        # In a ring, they may be blocked in a collective with the process that failed, and never handle the signal.
        if spec and spec.ring and signal.SIGTERM not in self._received:
            self._kill_within(recovery.worker_grace(spec, self._timeouts, may_save=False))

    def _root_cause(self) -> End:
        """Return the root cause, and make its record the pod's termination message.

        The processes after the first were terminated, so they have failed by themselves only if they left a record.
        """
        first = next(iter(self._failed))
        ends = {replace(child.end(), time=at): child for child, at in self._failed.items()}
        cause = policy.by_blame(end for end, child in ends.items() if end.kind or child is first)[0]
        own, of_pod = ends[cause].failure_file, self._environment.get(TERMINATION_LOG)
        with suppress(OSError):
            if of_pod and cause.process.symptom and not cause.process.error:  # Only its output explains its abort.
                Path(of_pod).write_text(json_text.dumps(symptoms.fields_of(cause.process)))
            elif own and of_pod and own != Path(of_pod):
                Path(of_pod).write_bytes(own.read_bytes())
        return cause

    def _tick(self, order_to_stop: Order | None, is_superseded: bool, on_saving: Callable[[bool], None]) -> None:
        self._follow_agreement()
        if is_superseded:
            self._signal(signal.SIGKILL)
        elif order_to_stop is not None:
            if order_to_stop.grace < self._grace:  # The operator cuts the grace period short once a peer is gone.
                self._cancel_saves()
            if not self._failed and signal.SIGTERM not in self._received:
                self.forward(signal.SIGTERM)
                self.was_ordered = True
            self._kill_within(order_to_stop.grace)
            if order_to_stop.has_lost_peer and self._runs_command:
                self._signal(PEER_LOST)
        is_stopping = self._kill_at < math.inf or signal.SIGTERM in self._received
        is_saving = is_stopping and sum(child.is_saving() for child in self.children) > 0
        on_saving(is_saving)
        if time.monotonic() >= (max(self._kill_at, self._save_until) if is_saving else self._kill_at):
            self._signal(signal.SIGKILL)
        for child in self.children:
            child.release_signal()
        self._stopped.check(self.children, self._kills_stopped, standard_streams.say)

    def _prepare_keeping(self, variables: Mapping[str, str]) -> dict[str, str]:
        """Return the variable with which a worker keeps its progress, or {} if it does not."""
        with suppress(LaunchError):  # The process reports the same error.
            launch = ProcessSettings.from_environment(variables)
            self._grace = launch.grace if launch else 0.0
            keeps = launch is not None and launch.role is Role.WORKER and launch.spec.run_policy.keep_progress
            if launch is not None and keeps and (settings := held_stop.prepare(launch, TEMPORARY_FOLDERS)):
                self._files.callback(shutil.rmtree, settings.folder, ignore_errors=True)
                return settings.to_environment()
        return {}

    def _prepare_folder(self, variables: Mapping[str, str]) -> dict[str, str]:
        """Create a process's private folder, and return the variables for its save locks and a worker's log."""
        has_log = variables.get(PREFIX + "ROLE") == Role.WORKER and not self._runs_command
        for parent in TEMPORARY_FOLDERS:
            with suppress(OSError):
                folder = tempfile.mkdtemp(prefix="paceline-saves-", dir=parent)
                self._files.callback(shutil.rmtree, folder, ignore_errors=True)
                return {running_saves.VARIABLE: f"{folder}/"} | ({LOG_FOLDER: folder} if has_log else {})
        return {LOG_FOLDER: ""} if has_log else {}

    def _is_agreed(self) -> bool:
        return any(child.held is not None and child.held.is_agreed() for child in self.children)

    def _follow_agreement(self) -> None:
        """Take a stop that the ranks have agreed on for another pod's sake as an order, which may have yet to come."""
        if signal.SIGTERM not in self._received and not self._failed and self._is_agreed():
            self.forward(signal.SIGTERM)
            self.was_ordered = True

    def _cancel_saves(self) -> None:
        for child in self.children:
            if child.held is not None:
                child.held.cancel()

    def _signal(self, number: int) -> None:
        for child in self.children:
            child.signal(number)

    def _kill_within(self, seconds: float) -> None:
        self._save_until = min(self._save_until, time.monotonic() + self._grace)
        self._kill_at = min(self._kill_at, time.monotonic() + seconds)

    def _kills_stopped(self, child: Child) -> bool:
        spec = self._spec()
        is_marked = self._unmodified_file is not None and self._unmodified_file.stat().st_size > 0
        if spec is None:
            return False
        return recovery.kills_stopped(spec, is_worker=child.is_worker, is_unmodified=is_marked or spec.runs_command)

    def _spec(self) -> TrainingSpec | None:
        text = self._environment.get(PREFIX + "SPEC")
        return None if text is None else parse_spec(text)

    def _temporary_file(self) -> Path | None:
        """Create an unnamed temporary file that the processes can open until they have ended."""
        for folder in TEMPORARY_FOLDERS if os.path.isdir("/proc/self") else ():
            with suppress(OSError):
                file = self._files.enter_context(tempfile.TemporaryFile(dir=folder))
                return Path("/proc", os.readlink("/proc/self"), "fd", str(file.fileno()))
        return None


def starts_own_ranks(environment: Mapping[str, str]) -> bool:
    """Return True in a worker's pod under the launcher Command."""
    workers = json.loads(environment.get(PREFIX + "SPEC", "{}")).get("workers", {})
    return environment.get(PREFIX + "ROLE") == Role.WORKER and workers.get("launcher") == Launcher.COMMAND


def _write_lines(descriptor: int, name: str, on_lines: OnLines | None, lines: list[bytes]) -> None:
    """Write complete lines to the pod's log, and pass them to `on_lines`. Neither gets a secret."""
    lines = secret_masks.masked_bytes(b"\n".join(lines)).split(b"\n") if lines else []
    if on_lines is not None:
        on_lines(name, lines)
    with suppress(OSError):
        RawStream(descriptor).write(b"".join(line + b"\n" for line in lines))
