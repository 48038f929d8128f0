"""The entrypoint's side of a restart in place: read the operator's orders, and report to it.

`paceline_core/lifecycle/in_place.py` describes the contract.
"""

import hmac
import ipaddress
import os
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from paceline.base.transport import listening, silent_peers, tcp_state
from paceline.launch.processes.signals import start_without_signals
from paceline_core.lifecycle import in_place, signatures
from paceline_core.lifecycle.in_place import Exit, Order, OrderAction, ProbeResult, RecordState, Report
from paceline_core.lifecycle.launch import PREFIX
from paceline_core.lifecycle.timeouts import Timeouts

POLL_SECONDS = 0.1
MAX_STRANGERS = 32  # Connections that have not sent the password. A new one displaces the oldest.
MAX_LINKS = 4  # A lost operator leaves a connection behind, until the next report fails.
MAX_PROBES = 32  # At once. Further requests get no answer.
LONGEST_LINE = 256  # bytes
CONNECT_SECONDS = 20.0  # An operator that can reach a new pod connects within this time.
SEND_SECONDS = 1.0
SILENT_MILLISECONDS = 30_000  # A link is broken if a report stays unacknowledged for this long.
OnEvents = Callable[[bytes], None]


class OperatorLink:
    """One pod's orders and links. The main thread calls the methods, and a thread of its own serves the connections.

    The entrypoint waits for a restart only if an operator has connected. If none can reach the pod, it therefore
    exits with its processes. So does a pod without the `folder` of the orders.

    `on_events` gets the JSON of the events that the operator sends. Without the training's `key`, the pod's ID is the
    password.
    """

    def __init__(
        self,
        folder: Path | None,
        pod_id: bytes,
        attempt: int,
        listener: socket.socket,
        timeouts: Timeouts,
        on_events: OnEvents | None = None,
        key: str = "",
    ) -> None:
        self._folder = folder
        self._pod_id = pod_id.strip()
        self._password = signatures.link_password(key, self._pod_id) if key else self._pod_id
        self._signed_order: Order | None = None  # The latest one that has arrived over a link.
        self._has_news = threading.Event()
        self._on_events = on_events
        self._listener = listener
        self._timeout = timeouts.operator_return
        self._expected_by = time.monotonic() + CONNECT_SECONDS
        self._port = listener.getsockname()[1]  # All pods of a training have the same.
        self._probing = threading.Semaphore(MAX_PROBES)
        self._is_saving = False
        self._lock = threading.Lock()  # Guards the rest.
        self._report = Report(attempt=attempt, takes_events=on_events is not None, revision=1)
        self._reported_at = time.monotonic()
        self._links: list[socket.socket] = []
        self._unlinked_at: float | None = None  # When a link last broke.
        self._is_over = False  # No restart will follow.
        start_without_signals(threading.Thread(target=self._serve, name="operator-link", daemon=True))

    def order_to_stop(self) -> Order | None:
        """Return the most urgent order to stop the running processes, or None. A signal handler may call this."""
        attempt = self._report.attempt
        stops = (order for order in self._orders() if order.action is OrderAction.STOP and order.attempt == attempt)
        return min(stops, key=lambda order: order.grace, default=None)

    def await_first_start(self, is_terminating: Callable[[], bool]) -> Order | None:
        """Return the order that starts the pod's first attempt, or None if a standby pod is not needed after all."""
        if self._folder is None:
            return Order(action=OrderAction.START, attempt=self._report.attempt)
        return self._await_start(self._report.attempt, lambda: not (is_terminating() or self._is_over))

    def may_restart(self) -> bool:
        """Return True if an operator may still order a restart."""
        with self._lock:
            was_linked = bool(self._links) or self._unlinked_at is not None
            return self._folder is not None and not self._is_over and was_linked

    def await_operator(self, is_terminating: Callable[[], bool]) -> None:
        """Wait for the first connection, if the pod has only just started."""
        while self._folder and time.monotonic() < self._expected_by:
            if self.may_restart() or self._is_over or is_terminating():
                return
            time.sleep(POLL_SECONDS)

    @property
    def is_released(self) -> bool:
        """Return True if the operator has said that the training has finished."""
        return self._is_over

    def report(self, ended: Exit | None = None, results: str = "", details: str = "") -> None:
        """Report the end of the processes, which later reports repeat, or the state of their results."""
        ended = ended or self._report.exit
        self._publish(exit=ended, results=results, results_details=details[: in_place.DETAILS_LENGTH])

    def report_saving(self, is_saving: bool) -> None:
        """Report whether a save delays the processes' end. A signal handler may call this, so it takes no lock."""
        if is_saving != self._is_saving:
            self._is_saving = is_saving
            start_without_signals(threading.Thread(target=self._publish, name="save-report", daemon=True))

    def report_record(self, state: RecordState) -> None:
        """Report the state of the pod's uploads to the record. Any thread may call this."""
        self._publish(record=state)

    def await_restart(self, is_terminating: Callable[[], bool]) -> Order | None:
        """Return the order to start the next attempt, or None if none comes."""
        return self._await_start(
            self._report.attempt + 1, lambda: not is_terminating() and self.may_restart() and not self._is_abandoned()
        )

    def close(self) -> None:
        """Break all links and accept no more, so that the operator does not count on this pod for a restart."""
        with self._lock:
            self._is_over = True
            for connection in (self._listener, *self._links):
                _shut_down(connection)

    def _orders(self) -> list[Order]:
        """Return the order in the file and the one from the link. Either may be the newer one."""
        orders = (read_order(self._folder), self._signed_order) if self._folder else ()
        return [order for order in orders if order is not None]

    def _await_start(self, first_attempt: int, may_come: Callable[[], bool]) -> Order | None:
        while may_come():
            self._has_news.clear()
            for order in self._orders():
                if order.action is OrderAction.START and order.attempt >= first_attempt:
                    self._publish(attempt=order.attempt, exit=None, results="", results_details="")
                    return order
            self._has_news.wait(POLL_SECONDS)
        return None

    def _take_order(self, signed: bytes) -> None:
        """Keep an order that is signed by the key in the file. Any other is ignored, and the file decides."""
        stored = read_order(self._folder) if self._folder else None
        if stored is None or not stored.key:
            return
        with suppress(ImportError):  # The import is slow, and an image may lack the package.
            from paceline_credentials import orders

            if (text := orders.verified(stored.key, self._pod_id, signed)) is not None:
                self._signed_order = Order.parse(text)
                self._has_news.set()
                if callable(signal.getsignal(signal.SIGALRM)):  # The main thread polls the orders in that handler.
                    os.kill(os.getpid(), signal.SIGALRM)

    def _is_abandoned(self) -> bool:
        with self._lock:
            since = max(self._reported_at, self._unlinked_at or 0.0)
            return not self._links and time.monotonic() > since + self._timeout

    def _publish(self, **changes: object) -> None:
        with self._lock:
            report = self._report.model_copy(update=changes | {"is_saving": self._is_saving})
            if report == self._report:
                return
            if self._report.exit is None:
                self._reported_at = time.monotonic()
            self._report = report
            for link in self._links:
                self._send(link)

    def _send(self, link: socket.socket) -> None:
        report = self._report
        if report.exit is not None:
            aged = report.exit.model_copy(update={"seconds_ago": time.monotonic() - self._reported_at})
            report = report.model_copy(update={"exit": aged})
        _send_line(link, report)

    def _probe(self, link: socket.socket, request: bytes) -> None:
        """Answer a request to probe another pod. It must be an IP address, so that no name is ever looked up."""
        try:
            address = str(ipaddress.ip_address(request.decode()))
            result = ProbeResult(address=address, answers=silent_peers.answers(address, self._port))
            with self._lock:
                _send_line(link, result)
        except ValueError:
            pass
        finally:
            self._probing.release()

    def _serve(self) -> None:
        unread: dict[socket.socket, bytes] = {}  # The unfinished line of each connection, oldest first.
        try:
            while True:
                for ready in _readable([self._listener, *unread]):
                    if ready is self._listener:
                        with suppress(ConnectionError):
                            unread[_accepted(self._listener)] = b""
                    elif not self._read(ready, unread):
                        self._drop(ready, unread)
                strangers = [connection for connection in unread if connection not in self._links]
                for connection in (*strangers[:-MAX_STRANGERS], *self._links[:-MAX_LINKS]):
                    self._drop(connection, unread)
        except Exception as error:  # After `close`, accepting fails.
            if not self._is_over:
                _cannot_restart(error)
            self.close()

    def _read(self, connection: socket.socket, unread: dict[socket.socket, bytes]) -> bool:
        """Handle what has arrived. Return False if the connection has ended or has broken the protocol."""
        longest = in_place.EVENTS_BYTES if connection in self._links else LONGEST_LINE
        try:
            data = connection.recv(longest)
        except OSError:
            return False
        *lines, unread[connection] = (unread[connection] + data).split(b"\n")
        is_open = bool(data) and len(unread[connection]) <= longest
        with self._lock:
            for line in lines:
                if connection in self._links and line.startswith(in_place.PROBE):
                    if self._probing.acquire(blocking=False):
                        request = connection, line.removeprefix(in_place.PROBE)
                        threading.Thread(target=self._probe, args=request, name="probe", daemon=True).start()
                elif connection in self._links and line.startswith(in_place.ORDER):
                    self._take_order(line.removeprefix(in_place.ORDER))
                elif connection in self._links and line.startswith(in_place.EVENTS):
                    if self._on_events is not None:
                        self._on_events(line.removeprefix(in_place.EVENTS))
                elif connection in self._links:
                    self._is_over = self._is_over or line + b"\n" == in_place.RELEASE
                elif hmac.compare_digest(line, self._password):
                    self._links.append(connection)
                    self._send(connection)
                elif line != self._pod_id:
                    return False
        return is_open

    def _drop(self, connection: socket.socket, unread: dict[socket.socket, bytes]) -> None:
        del unread[connection]
        with self._lock:
            if connection in self._links:
                self._links.remove(connection)
                self._unlinked_at = time.monotonic()
        connection.close()


def _readable(sockets: list[socket.socket]) -> list[socket.socket]:
    """Wait until some of the sockets can be read, and return those. Unlike select, poll takes any descriptor."""
    poll = select.poll()
    for each in sockets:
        poll.register(each, select.POLLIN)
    ready = dict(poll.poll())
    return [each for each in sockets if each.fileno() in ready]


def is_operator_too_old(environment: Mapping[str, str]) -> bool:
    """Return True in a Kubernetes pod whose operator passes no attempt, or no key for its orders."""
    if environment.get(PREFIX + "TERMINATION_LOG") != "/dev/termination-log":
        return False
    order = read_order(Path(environment[in_place.FOLDER])) if in_place.FOLDER in environment else None
    return PREFIX + "ATTEMPT" not in environment or (order is not None and not order.key)


def of_pod(environment: Mapping[str, str], on_events: OnEvents | None = None) -> OperatorLink | None:
    """Return the link of the pod with this environment, or None if it neither restarts in place nor takes events."""
    if in_place.FOLDER not in environment:
        return _without_orders(environment, on_events) if on_events else None
    folder = Path(environment[in_place.FOLDER])
    order = read_order(folder)
    if order is None:
        _cannot_restart(f"{folder} has no valid order")
        return None
    try:
        pod_id = (folder / in_place.ID_FILE).read_bytes()
        listener = listening.listen(environment[in_place.ADDRESS])
        timeouts = Timeouts.from_environment(environment)
        key = environment.get(signatures.KEY_VARIABLE, "")
        return OperatorLink(folder, pod_id, order.attempt, listener, timeouts, on_events, key)
    except OSError as error:
        _cannot_restart(error)
        return None


def _without_orders(environment: Mapping[str, str], on_events: OnEvents) -> OperatorLink | None:
    """Return a link that takes no orders, or None. The pod then gets no events."""
    with suppress(KeyError, OSError):
        pod_id = environment[in_place.POD_ID].encode()
        attempt = int(environment[PREFIX + "ATTEMPT"])
        listener = listening.listen(environment[in_place.ADDRESS])
        key = environment.get(signatures.KEY_VARIABLE, "")
        return OperatorLink(None, pod_id, attempt, listener, Timeouts(), on_events, key)
    return None


def read_order(folder: Path) -> Order | None:
    """Return the latest order, or None if it cannot be read."""
    try:
        return Order.parse((folder / in_place.ORDER_FILE).read_bytes())
    except OSError:
        return None


def _accepted(listener: socket.socket) -> socket.socket:
    connection, _ = listener.accept()
    connection.settimeout(SEND_SECONDS)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if sys.platform == "linux":
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, SILENT_MILLISECONDS // 1000)
        connection.setsockopt(socket.IPPROTO_TCP, tcp_state.TCP_USER_TIMEOUT, SILENT_MILLISECONDS)
    return connection


def _send_line(link: socket.socket, message: in_place.LinkMessage) -> None:
    try:
        link.sendall(message.to_text().encode() + b"\n")
    except OSError:
        _shut_down(link)  # The serving thread then drops it.


def _shut_down(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


def _cannot_restart(why: object) -> None:
    print(f"paceline: this pod cannot restart in place, so a restart recreates it: {why}", file=sys.stderr, flush=True)
