"""Keeps threads that outlive their test from connecting to a later test's server.

A worker in a thread stands in for a process. A failed process would be gone, but these threads keep retrying their
server's port for minutes. A later test's server may get that port and mistake them for its own workers.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakSet

import pytest

from paceline.base.transport import endpoint

LEFT, HALTED = WeakSet[threading.Thread](), WeakSet[threading.Thread]()


@contextmanager
def leaving_threads() -> Iterator[None]:
    """Mark as left over the daemon threads that start in this block and outlive it."""
    before = set(threading.enumerate())
    try:
        yield
    finally:
        LEFT.update(thread for thread in threading.enumerate() if thread.daemon and thread not in before)


def halt_at_next_connection(patch: pytest.MonkeyPatch) -> None:
    """Block each left-over thread forever at its next attempt to connect."""
    parse = endpoint.host_and_port

    def unless_left(address: str) -> tuple[str, int]:
        if threading.current_thread() in LEFT:
            HALTED.add(threading.current_thread())
            threading.Event().wait()
        return parse(address)

    patch.setattr(endpoint, "host_and_port", unless_left)
