"""Forward the requests for a pod's /trace and /profile to its ranks; see `diagnosis/observe/rank_pages.py`.

Without a query, either page lists the pod's ranks. With `rank=R`, it is that rank's page, which gets the rest of the
query and checks a profile's signature itself.
"""

import re
import socket
from collections.abc import Callable
from functools import partial
from typing import Any

from paceline.base.files import bounded_reading
from paceline.diagnosis.telemetry.http_pages import Action
from paceline_core.reporting import profiling

QUERY = re.compile(r"rank=([0-9]{1,6})(?:&([0-9a-z=&]{1,100}))?")
ANSWER_SECONDS = 10.0


class ForwardedPages:
    """The pages of one pod's running ranks. HTTP threads call `ports`, which returns their ports by rank."""

    def __init__(self, ports: Callable[[], dict[int, int]]) -> None:
        self._ports = ports
        self.offset = 0.0  # The seconds by which the coordinator's clock is ahead of this pod's.

    def actions(self) -> dict[str, Action]:
        """Return the HTTP server's actions, by path."""
        return {f"/{page}": partial(self._answer, page) for page in ("trace", profiling.PAGE)}

    def _answer(self, page: str, query: str) -> dict[str, Any]:
        """Return a page. Raises ValueError, or ConnectionError or TimeoutError if the rank does not answer."""
        ports = self._ports()
        if not query:
            return {"ranks": sorted(ports)}
        asked = QUERY.fullmatch(query)
        if asked is None or int(asked[1]) not in ports:
            raise ValueError("invalid query")
        with socket.create_connection(("127.0.0.1", ports[int(asked[1])]), ANSWER_SECONDS) as connection:
            connection.sendall(f"{page}?{asked[2] or ''}\n".encode())
            with connection.makefile("rb") as file:
                data = file.read(bounded_reading.MAX_JSON)
        body: dict[str, Any] = bounded_reading.json_value(data, bounded_reading.MAX_TRACED)
        return body if page == profiling.PAGE else body | {"offset": self.offset}
