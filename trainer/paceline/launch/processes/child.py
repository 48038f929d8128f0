"""One process that a local run or a pod has started: signal it, and say how it has ended."""

import math
import re
import signal
import subprocess
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from paceline.base.running_saves import UNGUARDED, WRITING, SaveLocks
from paceline.diagnosis._torch import thread_stacks
from paceline.diagnosis.probe import failure
from paceline.launch.processes import tree
from paceline.launch.processes.held_stop import HeldStop
from paceline.launch.processes.output import Output
from paceline.launch.processes.signals import STOP_SIGNALS
from paceline_core.failures import ends, symptoms
from paceline_core.failures.ends import End

QUOTED_LINES = 15
FRAMEWORK_PAUSE_SECONDS = 30.0  # A framework's save that has written nothing for this long waits for a dead rank.
AFTER_SAVE_SECONDS = 5.0  # For a checkpoint's next file, or else for an orderly exit.
# Python prints no traceback for a script that it cannot parse, only the location, line, caret and error.
UNREADABLE = re.compile(r'  File "[^"\n]+", line \d+\n(?: .*\n){1,3}(?:Syntax|Indentation|Tab)Error: .*\Z')
PRINTED_FRAME = re.compile(r'^  File "(.*)", line (\d+)(?:, in (.*))?$', re.MULTILINE)


class Child:
    """A child process, which writes its failure record to `failure_file`. The code that started it must reap it.

    A worker that keeps its progress has `held`. Its stop signal then waits for its save, and its owner must poll
    `release_signal`. A command's wrapper does that itself, which `holds_itself` says. Any worker's signal
    also waits for a save in a background thread.
    """

    def __init__(
        self,
        name: str,
        process: "subprocess.Popen[bytes]",
        failure_file: Path | None,
        environment: Mapping[str, str],
        holds_itself: bool = False,
    ) -> None:
        self.held = HeldStop.of(environment)
        self._save_locks = SaveLocks(environment)
        self._wrote_at: float | None = None
        self._saving_until = -math.inf
        self._holds_itself = holds_itself
        self._held_signal = 0
        self.name = name
        self.process = process
        self.failure_file = failure_file
        self.output = Output()
        self.was_signaled = False  # By its owner, so that its exit is no failure of its own.
        self.why_killed = ""
        self._scripts = set[int]()  # Those that it ran as a shell when it was signaled.

    @property
    def is_worker(self) -> bool:
        """Return True if this process runs the user's script."""
        return self.name.startswith("worker-")

    def signal(self, number: int) -> None:
        """Signal the process and, if it is a shell, its script.

        Other descendants get no signal, because a DataLoader's processes must run until a checkpoint is complete.
        """
        pid = self.process.pid
        own = [pid] if self.process.returncode is None else []
        self.was_signaled = self.was_signaled or bool(own)
        self._scripts.update(script for script in map(tree.command_pid, own) if script != pid)
        if number in STOP_SIGNALS:
            self._held_signal = number
            self.release_signal()
        else:
            self._send(number)

    def release_signal(self) -> None:
        """Send the stop signal that was held back, once the worker has saved or cannot save."""
        if not self._held_signal:
            return
        held = None if self._holds_itself else self.held
        if not ((held is not None and held.holds()) or self._save_locks.is_held(UNGUARDED)):
            number, self._held_signal = self._held_signal, 0
            self._send(number)
        elif self._scripts and self.process.returncode is None and held is not None and held.is_signaled():
            tree.send(self.process.pid, self._held_signal)  # The shell must start no further command.

    def is_saving(self) -> bool:
        """Return True while a save advances, so that SIGKILL should wait. Poll this once a stop has begun."""
        now = time.monotonic()
        is_agreed_save = self.held is not None and self.held.is_saving()
        if self._save_locks.is_held(WRITING) or (is_agreed_save and self._wrote_at is None):
            self._wrote_at = now
        if self._wrote_at is not None and now <= self._wrote_at + (FRAMEWORK_PAUSE_SECONDS if is_agreed_save else 0):
            self._saving_until = now + AFTER_SAVE_SECONDS
        return now < self._saving_until

    def _send(self, number: int) -> None:
        own = [self.process.pid] if self.process.returncode is None else []
        for target in (*own, *self._scripts):
            tree.send(target, number)

    def kill(self, why: str = "") -> None:
        """Kill the process, its script and its process group, and record `why` unless its failure file says so.

        Unlike an exit after `signal`, this counts as a failure of the process.
        """
        if self.process.returncode is None:
            self.why_killed = why
            for target in (tree.command_pid(self.process.pid), self.process.pid, -self.process.pid):
                tree.send(target, signal.SIGKILL)

    def is_left(self) -> bool:
        """Return True if the process has not been reaped, or if its script is still running.

        A shell that gets a signal exits without waiting for its script.
        """
        return self.process.returncode is None or any(map(tree.read, self._scripts))

    def end(self) -> End:
        """Return the record of the process's exit, from its failure file or else from its output."""
        code = self.process.returncode
        record = failure.read(self.failure_file) if self.failure_file else {}
        if "kind" in record:
            end = ends.of_exit(self.name, code, record)
        elif code in symptoms.ABORTED and symptoms.of_aborts(tail := self.output.tail()):
            end = replace(ends.of_exit(self.name, code, record, tail), traceback=self._last_output())
        else:
            output = self._last_output()
            has_traceback = output.startswith("Traceback ") or UNREADABLE.search(output) is not None
            end = replace(ends.of_exit(self.name, code, record, output if has_traceback else ""), traceback=output)
        frames = [(file, int(line), name) for file, line, name in PRINTED_FRAME.findall(end.traceback)]
        line, call = thread_stacks.line_and_call(frames[::-1] if end.process.error else ())
        return replace(end, process=replace(end.process, line=end.process.line or line, call=call))

    def _last_output(self) -> str:
        """Return the last traceback in the output, or else the last lines."""
        lines = symptoms.RANK_PREFIX.sub("", self.output.tail()).splitlines()
        starts = [i for i, line in enumerate(lines) if line.startswith("Traceback ")]
        return "\n".join(lines[starts[-1] :] if starts else lines[-QUOTED_LINES:])
