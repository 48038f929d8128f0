"""A pytest plugin that records the CPU time of each test, with that of its child processes. Linux only.

With `--cpu-log=FOLDER`, each pytest process appends lines of seconds and test IDs to a file of its own there.
`cpu_budget.py` adds them up. Whatever tests share, such as a template or an undisturbed run, counts for the first one
that needs it.
"""

import os
import time
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest

COLLECTION = "(collection)"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cpu-log", type=Path, metavar="FOLDER", help="record each test's CPU time in this folder")


def pytest_configure(config: pytest.Config) -> None:
    if (folder := config.getoption("cpu_log")) is not None:
        folder.mkdir(parents=True, exist_ok=True)
        config.pluginmanager.register(CpuLog(folder.absolute() / f"{os.getpid()}.tsv"))


class CpuLog:
    """The log of one pytest process."""

    def __init__(self, file: Path) -> None:
        self._file = file

    def pytest_collection_finish(self) -> None:
        self._append(COLLECTION, cpu_seconds())

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        before = cpu_seconds()
        try:
            return (yield)
        finally:
            self._append(item.nodeid, cpu_seconds() - before)

    def _append(self, name: str, seconds: float) -> None:
        with self._file.open("a") as file:
            file.write(f"{max(0.0, seconds):.3f}\t{name}\n")


def cpu_seconds() -> float:
    """Return the CPU time of this process and of its descendants, both those that have ended and those that run."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system + _of_descendants(os.getpid())


def _of_descendants(pid: int) -> float:
    seconds = 0.0
    for child in _children(pid):
        with suppress(OSError):  # It has just been reaped.
            fields = Path(f"/proc/{child}/stat").read_bytes().rpartition(b")")[2].split()
            ticks = sum(map(int, fields[11:15]))  # User and system time, its own and that of its reaped children.
            seconds += ticks / os.sysconf("SC_CLK_TCK") + _of_descendants(child)
    return seconds


def _children(pid: int) -> list[int]:
    children = []
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(OSError):
                children += map(int, Path(f"/proc/{pid}/task/{thread}/children").read_bytes().split())
    return children
