"""A process's HTTP endpoints: /metrics for Prometheus, JSON pages such as /status, and an HTML page.

`PATHS` lists all public paths. Anyone who can reach the port may request them, because they expose no secrets and
change nothing. Any other request is rejected and its connection closed, and a server counts the rejection.

A worker also has the *action* /profile, which starts work, and so checks a signature in its query. It is never cached,
and is refused to browsers, so that a web page cannot trigger it.

Logs may contain secrets, so they are served under a path that only the run folder's owner knows
(`reports/watch_page.py`). To prevent DNS rebinding, HTML pages and logs are served only if the Host header
is an IP address or a name without a dot, which an outside site cannot own.
"""

import ipaddress
import logging
import socket
import sys
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import IO, Any
from urllib.parse import urlsplit

from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from paceline.base import json_text
from paceline.base.transport.bounded_connections import BoundedConnections
from paceline.base.transport.listening import listen
from paceline.diagnosis.telemetry.metrics import PEERS_REJECTED, Instruments

METHOD = "GET"
HTML = "text/html; charset=utf-8"
TEXT = "text/plain; charset=utf-8"
MOVE_PORT = "choose a free port with spec.observability.metricsPort"
PATHS = {  # Content type by path. Each process serves a subset of these.
    "/metrics": CONTENT_TYPE_LATEST,
    "/trace": "application/json",
    "/stacks": "application/json",  # Workers, and the control server for those that cannot answer.
    "/status": "application/json",  # The control server only.
    "/code": "application/json",  # The control server only.
    "/": HTML,  # The control server only.
}
MAX_REQUESTS = 64  # Concurrent requests.
REQUEST_SECONDS = 1.0  # Above that limit, the oldest requests are dropped once they are this old.
REQUEST_BYTES = 16 << 10  # Limit for the request line and all headers together.
SILENT_SECONDS = 10  # Timeout for an idle client.
REST_FACTOR = 10  # A response that took 1 s to render is cached for 10 s.
HTML_FACTOR = 100  # HTML pages stay open for long, so rendering them may use only 1% of the time.
FORBIDDEN = 403
BROWSER_HEADERS = ("Sec-Fetch-Site", "Origin", "Referer")
OTHER_NAME = "This page is served only at an IP address or at a host name without a dot, such as localhost."
FOR_PEOPLE = {"Cache-Control": "no-store", "Referrer-Policy": "no-referrer", "X-Content-Type-Options": "nosniff"}
log = logging.getLogger("paceline")


@dataclass(frozen=True)
class Html:
    """An HTML page with its Content-Security-Policy."""

    text: str
    policy: str


Page = Callable[[], dict[str, Any] | Html]
Texts = Callable[[str], bytes | None]  # Looks up a text by its path.
Action = Callable[[str], dict[str, Any]]  # Answers a query string. Raises ValueError if that is invalid.


class Server(ThreadingHTTPServer):
    """An HTTP server that uses one thread per request and ignores clients that disconnect early."""

    daemon_threads = True

    def __init__(
        self,
        listener: socket.socket,
        pages: Mapping[str, "_Answer"],
        texts: Texts,
        metrics: Instruments,
        actions: Mapping[str, Action],
    ) -> None:
        super().__init__(("127.0.0.1", 0), PageRequest, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        self.server_address = listener.getsockname()
        self.pages = pages
        self.texts = texts
        self.actions = actions
        self._metrics = metrics
        self._open = BoundedConnections(MAX_REQUESTS, REQUEST_SECONDS, lambda: self.refused("crowded"))

    def refused(self, why: str) -> None:
        """Count a rejected request."""
        self._metrics.add(PEERS_REJECTED, 1, f"http_{why}")

    def process_request(self, request: Any, client_address: Any) -> None:
        """Track the connection and handle its request in a new thread."""
        self._open.add(request)
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        """Stop tracking the connection and close it."""
        self._open.remove(request)
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Print the traceback, unless the client disconnected or timed out."""
        if not isinstance(sys.exception(), ConnectionError | TimeoutError):
            super().handle_error(request, client_address)


class PageRequest(BaseHTTPRequestHandler):
    """The handler of one request. The connection is closed afterwards."""

    server: Server
    timeout = SILENT_SECONDS
    default_request_version = "HTTP/1.0"  # For a request line without a version.
    # These defaults apply until the request is parsed.
    command = ""
    requestline = ""
    request_version = default_request_version

    def handle(self) -> None:
        """Read the request and answer it."""
        self.close_connection = True
        self.rfile: Any = _BoundedReader(self.rfile, REQUEST_BYTES)
        try:
            self.raw_requestline = self.rfile.readline()
            if self.raw_requestline and self.parse_request():
                path, _, query = self.path.partition("?")
                self._answer(path, query)
        except _TooLongError:
            self.send_error(431)
        except TimeoutError:
            self.server.refused("slow")

    def send_error(self, code: int, message: str | None = None, explain: str | None = None) -> None:
        """Count the rejection and send a plain-text error response."""
        del message, explain  # They would echo the client's input.
        self.server.refused(str(int(code)))
        usage = f"{METHOD} {' '.join(path for path in self.server.pages if path in PATHS)}"
        body = OTHER_NAME if code == FORBIDDEN else usage
        self._send(int(code), {"Content-Type": "text/plain"}, f"{body}\n".encode())

    def log_message(self, *_: object) -> None:
        """Do nothing, to keep requests out of the training's log."""

    def _answer(self, path: str, query: str) -> None:
        if self.command != METHOD:
            self.send_error(405)
        elif path in self.server.pages:
            head, body = self.server.pages[path].get()
            self._show(head, body)
        elif path in self.server.actions:
            self._act(self.server.actions[path], query)
        elif (text := self.server.texts(path)) is not None:
            self._show({"Content-Type": TEXT, **FOR_PEOPLE}, text)
        else:
            self.send_error(404)

    def _act(self, action: Action, query: str) -> None:
        if any(name in self.headers for name in BROWSER_HEADERS):
            self.send_error(400)
            return
        try:
            body = action(query)
        except ValueError:
            self.send_error(400)
        else:
            self._send(200, {"Content-Type": "application/json"}, json_text.dumps(body).encode())

    def _show(self, head: Mapping[str, str], body: bytes) -> None:
        if FOR_PEOPLE.keys() <= head.keys() and not is_own(self.headers.get("Host", "")):
            self.send_error(FORBIDDEN)
        else:
            self._send(200, head, body)

    def _send(self, code: int, head: Mapping[str, str], body: bytes) -> None:
        self.send_response(code)
        for name, value in head.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def is_own(host: str) -> bool:
    """Return True if a Host header is safe from DNS rebinding: an IP address or a dotless name such as `localhost`."""
    try:
        name = urlsplit(f"//{host}").hostname or ""
        return "." not in name or bool(ipaddress.ip_address(name))
    except ValueError:
        return False


class _Answer:
    """A cached response. One thread renders it at a time, and it is reused for `factor` times its rendering time."""

    def __init__(self, make: Callable[[], tuple[Mapping[str, str], bytes]], factor: int) -> None:
        self._make = make
        self._factor = factor
        # None before the first rendering, whose time is not counted because it may include slow imports.
        self._until: float | None = None
        self._found: tuple[Mapping[str, str], bytes] = {}, b""
        self._lock = threading.Lock()

    def get(self) -> tuple[Mapping[str, str], bytes]:
        """Return the headers and body, rendering them again if the cached ones have expired."""
        with self._lock:
            if self._until is None or time.monotonic() >= self._until:
                began = time.thread_time()  # CPU time, because wall time includes waiting for a CPU.
                self._found = self._make()
                spent = 0.0 if self._until is None else time.thread_time() - began
                self._until = time.monotonic() + self._factor * spent
            return self._found


class _TooLongError(Exception):
    """The request exceeds the size limit."""


class _BoundedReader:
    """A line reader that limits the total size of a request."""

    def __init__(self, file: IO[bytes], most: int) -> None:
        self._file = file
        self._left = most

    def readline(self, most: int = -1) -> bytes:
        """Read one line. Raises _TooLongError."""
        line = self._file.readline(self._left + 1 if most < 0 else min(most, self._left + 1))
        self._left -= len(line)
        if self._left < 0:
            raise _TooLongError
        return line

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def serve(
    address: str,
    metrics: Instruments,
    pages: Mapping[str, Page],
    texts: Texts = lambda _: None,
    actions: Mapping[str, Action] | None = None,
) -> Server:
    """Start serving in a background thread, on `host:port` or on an inherited socket `fd:N`.

    `pages` and `actions` are keyed by path. The `texts`, and pages that are not in `PATHS`, are unlisted: a client must
    know their paths.
    """
    metrics_headers = {"Content-Type": PATHS["/metrics"]}
    responses = {"/metrics": _Answer(lambda: (metrics_headers, generate_latest(metrics)), REST_FACTOR)}
    responses |= {
        path: _Answer(_made(page), HTML_FACTOR if PATHS.get(path, HTML) == HTML else REST_FACTOR)
        for path, page in pages.items()
    }
    server = Server(listen(address), responses, texts, metrics, actions or {})
    threading.Thread(target=_serve, args=(server,), name="web", daemon=True).start()
    return server


def serve_if_free(
    address: str, metrics: Instruments, pages: Mapping[str, Page], actions: Mapping[str, Action] | None = None
) -> Server | None:
    """Serve a worker's pages, or warn and return None if another program has the port. A training needs no pages."""
    try:
        return serve(address, metrics, pages, actions=actions)
    except OSError as error:
        print(f"paceline: no metrics are served at {address}: {error.strerror}; {MOVE_PORT}", file=sys.stderr)
        return None


def _made(page: Page) -> Callable[[], tuple[Mapping[str, str], bytes]]:
    def make() -> tuple[Mapping[str, str], bytes]:
        body = page()
        if isinstance(body, Html):
            return {"Content-Type": HTML, "Content-Security-Policy": body.policy, **FOR_PEOPLE}, body.text.encode()
        return {"Content-Type": "application/json"}, json_text.dumps(body).encode()

    return make


def _serve(server: Server) -> None:
    """Serve until shutdown. After an error, log a warning; the training continues without these endpoints."""
    try:
        server.serve_forever()
    except Exception as error:
        log.warning("stopped serving metrics and status: %r", error)
