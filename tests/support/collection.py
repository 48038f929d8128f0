"""A pytest plugin that makes it cheaper to collect tests, which every pytest-xdist worker does, and garbage."""

import fcntl
import gc
import sys
from collections.abc import Generator

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from scanning the modules and tests, which live until the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(scope="module", autouse=True)
def short_collector_pauses() -> None:
    """Keep the garbage collector from scanning what earlier test files have imported and cached.

    That would stop all threads for over a second, which is longer than the timeouts of some in-process servers.
    """
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one worker compile a new test file, while the others wait for its bytecode."""
    if not isinstance(collector, pytest.Module) or sys.dont_write_bytecode:
        return (yield)
    with collector.path.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if any(collector.path.parent.glob(f"__pycache__/{collector.path.stem}.*-pytest-*.pyc")):
            fcntl.flock(lock, fcntl.LOCK_UN)
        return (yield)
