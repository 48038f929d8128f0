"""One process of a local run. It runs in its own session, and its output is logged and displayed line by line."""

import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from paceline.base.files.buffering_log import BufferingLog
from paceline.launch.local import shadowed_modules
from paceline.launch.processes.child import Child
from paceline.launch.ranks import worker_relay
from paceline_core.errors import SpecError
from paceline_core.failures.ends import End
from paceline_core.failures.explanation import describe_exit
from paceline_core.failures.symptoms import SIGNALLED

ShowLines = Callable[[str, Sequence[str]], None]


@dataclass(frozen=True)
class Start:
    """The parameters for starting one replica's process."""

    name: str
    command: Sequence[str]
    environment: Mapping[str, str]
    folder: Path  # The working directory.
    log: Path
    failure: Path  # The file to which the process writes its termination message.
    descriptors: tuple[int, ...]
    umask: int = -1  # -1 inherits the runner's umask.
    is_wrapped: bool = False  # It is the wrapper of a command.
    is_replacement: bool = False  # It appends to the log of the process that it replaces.


class Replica(Child):
    """A started process. `ended` is the time.monotonic() at which its exit was first observed.

    The constructor raises SpecError if the process cannot be started.

    A thread of its own copies its output to the log and the display. The runner's main thread waits for it and signals
    it.
    """

    def __init__(self, start: Start, show: ShowLines) -> None:
        log = BufferingLog(start.log, start.is_replacement)
        super().__init__(start.name, _process(start), start.failure, start.environment, start.is_wrapped)
        self.start = start
        self.ended: float | None = None
        self.exit_is_harmless = False  # If set, the process needs no replacement, however it exits.

        def show_lines(lines: list[bytes]) -> None:
            if lines:
                show(start.name, [line.decode(errors="replace") for line in lines])

        self.output.copy(self.process.stdout, show_lines, log)
        worker_relay.start(self, start.environment)

    @property
    def ordinal(self) -> int:
        """Return this replica's index within its role."""
        return int(self.name.rpartition("-")[2])

    def code(self) -> int | None:
        """Return the exit code (negative for a signal), or None while running. After `mark_done`, any exit gives 0."""
        code = self.process.poll()
        if code is not None and self.ended is None:
            self.ended = time.monotonic()
        return 0 if code and self.exit_is_harmless else code

    def mark_done(self, needless: bool = False) -> str:
        """Mark the process's exit as harmless, because its work is complete. Return a message that says so."""
        how = self._describe_exit()
        scripts = "its script had" if self.is_worker else "all scripts had"
        self.exit_is_harmless = True
        return f"{self.name} {how}" + ("" if needless else f", after {scripts} finished: nothing is lost")

    def is_left(self) -> bool:
        """Return True if the process or its script is still running."""
        return self.code() is None or super().is_left()

    def end(self) -> End:
        """Return the record of the process's failure."""
        end = super().end()
        message = end.message if end.process.error or end.process.symptom else self._describe_exit()
        hint = shadowed_modules.hint(message, self.start.folder, self.start.command)
        message += f"; {hint}" if hint else ""
        return replace(end, message=message, time=self.ended, is_replacement=self.start.is_replacement)

    def _describe_exit(self) -> str:
        if self.why_killed:
            return self.why_killed
        code = self.code() or 0
        if code == SIGNALLED + signal.SIGTERM:  # It handled SIGTERM by saving a checkpoint before exiting.
            code = -signal.SIGTERM
        return describe_exit(code)


def _process(start: Start) -> subprocess.Popen[bytes]:
    try:
        return subprocess.Popen(
            list(start.command),
            env=dict(start.environment),
            cwd=start.folder,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            pass_fds=start.descriptors,
            umask=start.umask,
            start_new_session=True,
        )
    except OSError as error:  # The file is not a program, or its shebang line names none.
        raise SpecError([f"{start.command[0]!r} cannot be run: {error.strerror}"]) from error
