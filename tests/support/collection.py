"""A pytest plugin that makes collection cheaper, because every pytest-xdist worker collects all tests."""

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
