"""The injected faults take effect, so that the tests that use them are meaningful."""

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
    with machine(tmp_path, clock_library(tmp_path)) as instance:
        yield instance


@pytest.fixture
def talking(here: Machine) -> Iterator[tuple[int, Callable[[], list[str]]]]:
    """Yield a process's pid, and a function that returns its loopback latency or error, and its wall time."""
    words, variables = here.inside(sys.executable, "-c", TALKS), os.environ | here.variables()
    with subprocess.Popen(words, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def probe() -> list[str]:
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write("\n")
            process.stdin.flush()
            return process.stdout.readline().split()

        probe()
        yield process.pid, probe
        process.communicate()


@pytest.mark.cluster
def test_network_faults_delay_and_cut_connections(here: Machine, talking: tuple[int, Callable[[], list[str]]]) -> None:
    pid, probe = talking
    delay = threading.Thread(target=Fault("delay", "runner", 0, 1).happen, args=(pid, here))
    delay.start()
    eventually(lambda: float(probe()[0]) > 0.2)
    delay.join()
    Fault("cut", "runner", 0, 0).happen(pid, here)
    assert probe()[0] in ("ConnectionAbortedError", "ConnectionResetError", "BrokenPipeError")


@pytest.mark.cluster
def test_clock_fault_shifts_wall_time(here: Machine, talking: tuple[int, Callable[[], list[str]]]) -> None:
    pid, probe = talking
    assert abs(float(probe()[1]) - time.time()) < 60
    Fault("clock", "runner", 0, 0).happen(pid, here)
    wrong_by = int((here.clocks / "runner").read_text())
    assert abs(wrong_by) > 200
    assert abs(float(probe()[1]) - time.time() - wrong_by) < 60


@pytest.mark.cluster
def test_disk_fault_fills_disk_temporarily(here: Machine) -> None:
    disk = here.checkpoints.parent
    fill = threading.Thread(target=Fault("fill", "runner", 0, 1).happen, args=(os.getpid(), here))
    fill.start()
    eventually(lambda: os.statvfs(disk).f_bavail == 0)
    with pytest.raises(OSError, match="No space left"):
        (disk / "another").write_bytes(b"x")
    fill.join()
    (disk / "another").write_bytes(b"x")
