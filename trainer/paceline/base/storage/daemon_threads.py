"""Run storage requests in daemon threads.

A thread pool would delay Ctrl-C, and refuses work once Python shuts down, which is when a worker's last save runs.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from functools import partial
from typing import TypeVar

TICK_SECONDS = 0.2
S = TypeVar("S")
T = TypeVar("T")


def map_ahead(function: Callable[[S], T], items: Iterable[S], threads: int) -> Iterator[T]:
    """Yield the result for each item in order, with this many calls running or waiting to be consumed."""
    pending: deque[Future[T]] = deque()
    try:
        for item in items:
            pending.append(_submit(partial(function, item)))
            if len(pending) == threads:
                yield _wait_for_result(pending.popleft())
        while pending:
            yield _wait_for_result(pending.popleft())
    except Exception:
        wait(pending)  # The caller may clean up after them.
        raise


def interruptible(request: Callable[[], T]) -> T:
    """Run a request, in another thread if this is the main one, because obstore ignores Ctrl-C while it waits."""
    return _wait_for_result(_submit(request)) if threading.current_thread() is threading.main_thread() else request()


def _submit(request: Callable[[], T]) -> "Future[T]":
    """Start a request in a daemon thread, which does not keep the process from exiting."""
    future: Future[T] = Future()

    def answer() -> None:
        try:
            future.set_result(request())
        except BaseException as error:
            future.set_exception(error)

    try:
        threading.Thread(target=answer, name="storage", daemon=True).start()
    except RuntimeError:  # Python 3.12 starts no thread in an exit handler.
        answer()
    return future


def _wait_for_result(future: "Future[T]") -> T:
    while not wait([future], TICK_SECONDS).done:
        pass  # Poll, because a signal that arrives just before a wait does not interrupt it.
    return future.result()
