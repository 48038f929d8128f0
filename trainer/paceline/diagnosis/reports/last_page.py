"""Tell an open live page how its training has ended, once the process that served the page is gone.

The page asks for `PATH` before each refresh. The answer is empty while the training runs.
"""

import threading
import time
from contextlib import suppress
from urllib.parse import urlsplit

from paceline.diagnosis.telemetry.http_pages import serve
from paceline.diagnosis.telemetry.metrics import DETAILED, Instruments

PATH = "ended"
WATCHED = "watched"  # A file in the run folder, whose time is that of an open page's last request.
WAIT_SECONDS = 5.0  # An open page asks every 2 s.
LINGER_SECONDS = 2.5  # For the answer to be sent, and for other open pages.


def hand_over(address: str, page: str) -> None:
    """Serve the last page at a live page's address, until a browser has fetched it or none can be open."""
    url = urlsplit(address)
    fetched = threading.Event()

    def answer(path: str) -> bytes | None:
        if path != url.path + PATH:
            return None
        fetched.set()
        return page.encode()

    with suppress(OSError, KeyboardInterrupt), serve(url.netloc, Instruments((), {}, DETAILED), {}, answer) as server:
        if fetched.wait(WAIT_SECONDS):
            time.sleep(LINGER_SECONDS)
        server.shutdown()
