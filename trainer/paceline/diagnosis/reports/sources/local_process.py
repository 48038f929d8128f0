"""Query a process of a local run over HTTP."""

import re
import time
import urllib.request
from http.client import HTTPException, HTTPResponse
from typing import Any
from urllib.error import HTTPError

from paceline.base.files import bounded_reading
from paceline.base.terminal.text import printable
from paceline_core.errors import SpecError

SECONDS = 3.0
# Only URLs of the form that a run records are ever requested.
ADDRESS = re.compile(r"http://127\.0\.0\.1:[0-9]{1,5}/[a-z]{1,20}")


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    """A handler that refuses redirects, because a run's processes never send any."""

    def redirect_request(self, *_: Any) -> None:
        return None


# Bypass proxies, which cannot reach this machine's loopback address.
_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}), _NoRedirect())


class NoAnswer(SpecError):
    """A request that got no usable response. `silent` means that the port is open but the request timed out."""

    def __init__(self, problem: str, silent: bool) -> None:
        super().__init__([problem])
        self.silent = silent


def get(url: str, seconds: float | None = None, query: str = "") -> Any:
    """Return the JSON at a loopback URL, to which a `query` is added. Raises NoAnswer."""
    if not ADDRESS.fullmatch(url):
        raise NoAnswer(f"{printable(url)} is not the address of a process of a run", silent=False)
    seconds = seconds or SECONDS
    try:
        with _OPENER.open(f"{url}?{query}" if query else url, timeout=seconds) as answer:
            return bounded_reading.json_value(_whole(answer, seconds), bounded_reading.MAX_TRACED)
    except (OSError, ValueError, HTTPException) as error:
        reason = getattr(error, "reason", None) or error
        if isinstance(error, HTTPError):
            error.close()  # It holds the response.
        raise NoAnswer(f"{url}: {printable(str(reason))}", silent=isinstance(reason, TimeoutError)) from None


def _whole(answer: HTTPResponse, seconds: float) -> bytes:
    data = bytearray()
    deadline = time.monotonic() + seconds
    while chunk := answer.read1(bounded_reading.CHUNK):
        data += chunk
        if len(data) > bounded_reading.MAX_JSON:
            raise ValueError("the response is too large")
        if time.monotonic() > deadline:
            raise TimeoutError("the response timed out")
    return bytes(data)
