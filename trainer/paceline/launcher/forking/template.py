"""The runner's side of one template process (paceline/_torch/startup/paceline_fork_template.py)."""

import ctypes
import json
import os
import select
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from paceline._torch import startup
from paceline.launcher.forking.forked_process import ForkedProcess
from paceline.launcher.forking.program import Program

SCRIPT = startup.FOLDER / "paceline_fork_template.py"
PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h
POLL_MILLISECONDS = 100
PID_BYTES = 4
# Each fork overwrites this much padding with its own command line, and as much with its variables.
ROOM_BYTES = 16 << 10


class Template:
    """A process that imports modules once and forks on request. It ends with the runner. Raises OSError."""

    def __init__(self, environment: Mapping[str, str], folder: Path) -> None:
        self._environment = environment
        self._connection, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        room = " " * ROOM_BYTES
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, str(SCRIPT), str(theirs.fileno()), room],
                env={**environment, "PACELINE_ROOM": room},
                cwd=folder,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,  # Python sets up sys.stdout for a pipe, which is what each fork gets.
                stderr=subprocess.STDOUT,
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )

    def prepare(self, program: Program, keep_waiting: Callable[[], bool]) -> bool:
        """Import a program's modules. Returns False if it cannot be forked, or once `keep_waiting` does."""
        try:
            self._send({"modules": program.modules, "first_path": program.first_path})
            answer = select.poll()
            answer.register(self._connection, select.POLLIN)
            while not answer.poll(POLL_MILLISECONDS):
                if not keep_waiting():
                    self.close()
                    return False
            return self._connection.recv(1) == b"1"
        except OSError:  # The template has ended.
            return False

    def fork(
        self,
        program: Program,
        command: Sequence[str],
        environment: Mapping[str, str],
        descriptors: Sequence[int],
        umask: int,
    ) -> ForkedProcess | None:
        """Start a prepared program as a child of this process, in its own session. Returns None if that fails."""
        variables = {name: value for name, value in environment.items() if self._environment.get(name) != value}
        request = {
            "executable": program.executable,
            "arguments": program.arguments,
            "first_path": program.first_path,
            "command": command,
            "variables": variables,
            "descriptors": [1, *descriptors],
            "umask": umask,
        }
        if len(json.dumps(request)) >= ROOM_BYTES:
            return None
        output, theirs = os.pipe()
        with open(theirs, "wb") as end, _adopting_orphans() as adopts:  # The template forks twice.
            with suppress(OSError):  # The template has ended.
                if adopts:
                    self._send(request, [theirs, *descriptors])
            end.close()
            pid = os.read(output, PID_BYTES)  # The fork's output starts with its PID.
        if not pid:
            os.close(output)
            return None
        return ForkedProcess(int.from_bytes(pid), open(output, "rb"))

    def close(self) -> None:
        """End the template. Its forks are not affected."""
        self._connection.close()
        with self._process:
            self._process.kill()

    def _send(self, request: Mapping[str, Any], descriptors: Sequence[int] = ()) -> None:
        socket.send_fds(self._connection, [json.dumps(request).encode()], descriptors)


@contextmanager
def _adopting_orphans() -> Iterator[bool]:
    """Be the parent of descendants that lose theirs within this context. Yields False if the system forbids that."""
    libc = ctypes.CDLL(None)
    try:
        yield libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
    finally:
        libc.prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
