"""Show a progress message when an operation is slow, so that the terminal does not appear to hang."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

SECONDS = 1.0


@contextmanager
def announce(message: str, show: Callable[[str], object], seconds: float | None = None) -> Iterator[None]:
    """Call `show` with the message if the block is still running after these seconds, or SECONDS."""
    timer = threading.Timer(seconds or SECONDS, show, [message])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
