"""Threads that outlive their test reach nobody any more.

A worker in a thread stands for a process. One that has failed would be gone, but here its threads stay, and try the
port of their server for minutes. The server of a later test may get that port, and would take them for its worker.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakSet

import pytest

from paceline.transport import endpoint

LEFT, HALTED = WeakSet[threading.Thread](), WeakSet[threading.Thread]()


@contextmanager
def leaving_threads() -> Iterator[None]:
    """Threads that begin within it, and still run at its end, are left over."""
    before = set(threading.enumerate())
    try:
        yield
    finally:
        LEFT.update(it for it in threading.enumerate() if it.daemon and it not in before)


def halt_at_next_connection(patch: pytest.MonkeyPatch) -> None:
    """A thread that is left over stands still for ever before its next attempt to connect."""
    parse = endpoint._host_and_port

    def unless_left(address: str) -> tuple[str, int]:
        if threading.current_thread() in LEFT:
            HALTED.add(threading.current_thread())
            threading.Event().wait()
        return parse(address)

    patch.setattr(endpoint, "_host_and_port", unless_left)
