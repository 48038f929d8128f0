"""The faults of the punisher happen: a punisher whose faults do nothing would find nothing."""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.faults import Fault, Machine, clock_library, kinds, machine
from tests.support.runs import eventually

TALKS = """
import socket, sys, time
listener = socket.create_server(("127.0.0.1", 0))
here = socket.create_connection(listener.getsockname())
there, _ = listener.accept()
for line in sys.stdin:
    began = time.monotonic()
    try:
        here.sendall(b"x")
        there.recv(1)
        print(time.monotonic() - began, time.time(), flush=True)
    except OSError as error:
        print(type(error).__name__, 0, flush=True)
"""


@pytest.fixture
def here(tmp_path: Path) -> Iterator[Machine]:
    if not {"cut", "clock"} <= kinds().keys():
        pytest.skip("this user has no namespaces, or there is no C compiler")
    with machine(tmp_path, clock_library(tmp_path)) as made:
        yield made


@pytest.fixture
def talking(here: Machine) -> Iterator[tuple[int, Callable[[], list[str]]]]:
    """A process with a connection to itself, and what it tells of one byte: seconds or an error, and the time of day."""
    words, told = here.inside(sys.executable, "-c", TALKS), os.environ | here.variables()
    with subprocess.Popen(words, env=told, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def ask() -> list[str]:
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write("\n")
            process.stdin.flush()
            return process.stdout.readline().split()

        ask()
        yield process.pid, ask
        process.communicate()


@pytest.mark.cluster
def test_connections_are_silent_for_a_while_and_then_cut(
    here: Machine, talking: tuple[int, Callable[[], list[str]]]
) -> None:
    pid, ask = talking
    delay = threading.Thread(target=Fault("delay", "runner", 0, 1).happen, args=(pid, here))
    delay.start()
    eventually(lambda: float(ask()[0]) > 0.2)
    delay.join()
    Fault("cut", "runner", 0, 0).happen(pid, here)
    assert ask()[0] in ("ConnectionAbortedError", "ConnectionResetError", "BrokenPipeError")


@pytest.mark.cluster
def test_a_clock_is_wrong_from_then_on(here: Machine, talking: tuple[int, Callable[[], list[str]]]) -> None:
    pid, ask = talking
    assert abs(float(ask()[1]) - time.time()) < 60
    Fault("clock", "runner", 0, 0).happen(pid, here)
    wrong_by = int((here.clocks / "runner").read_text())
    assert abs(wrong_by) > 200
    assert abs(float(ask()[1]) - time.time() - wrong_by) < 60


@pytest.mark.cluster
def test_a_disk_is_full_for_a_while(here: Machine) -> None:
    disk = here.checkpoints.parent
    fill = threading.Thread(target=Fault("fill", "runner", 0, 1).happen, args=(os.getpid(), here))
    fill.start()
    eventually(lambda: os.statvfs(disk).f_bavail == 0)
    with pytest.raises(OSError, match="No space left"):
        (disk / "another").write_bytes(b"x")
    fill.join()
    (disk / "another").write_bytes(b"x")
