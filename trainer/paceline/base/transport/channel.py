"""A channel is one connection that carries frames. It is blocking, and used by one thread at a time.

The kernel sends the heartbeats, as TCP keepalive, because a Python thread cannot while the script holds the GIL. Every
channel breaks once its peer's machine has been silent for 30 s; see silent_peers.py.
"""

import errno
import os
import select
import socket
import ssl
import struct
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import Any, TypeVar

from paceline.base.transport import silent_peers, tcp_state
from paceline.base.transport.bounded_connections import BoundedConnections
from paceline.base.transport.frames import HEADER_BYTES, FrameKind, Header, from_json, to_json
from paceline.base.transport.messages import Hello, JournalPart, Message, PeerError, parse
from paceline_core import errors
from paceline_core.errors import PeerLost, ProtocolError
from paceline_core.lifecycle import limits

T = TypeVar("T")
SENDMSG_LIMIT = 512  # Buffers per sendmsg call; Linux accepts 1024.
DRAIN_MILLISECONDS = 1
LARGE_BYTES = 256 << 10  # A larger control frame is received only when there is a free slot for it.
SMALL_BYTES = 128 << 10  # With TLS, smaller pieces are joined, because each call produces at least one record.
PIECE_BYTES = 1 << 20  # With TLS, larger pieces are split, because the timeout applies to a whole call.
# These TCP keepalive settings add up to silent_peers.SILENT_SECONDS.
KEEP_IDLE_SECONDS = 10
KEEP_INTERVAL_SECONDS = 5
KEEP_PROBES = 4
SOON = 2, 1, 3  # The same three settings, for detection after 5 s.
VANISHED = errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH
if sys.platform == "darwin":
    IDLE_OPTION = socket.TCP_KEEPALIVE
else:
    IDLE_OPTION = socket.TCP_KEEPIDLE


class Channel:
    """A connected socket that carries the frames of one training.

    Payloads are sent from and received into the caller's memory without a copy. Every call times out after `timeout`
    seconds without progress, and raises PeerLost (gone or too slow) or ProtocolError (not a frame of this training).
    """

    def __init__(self, connection: socket.socket, training: bytes, peer: str, timeout: float) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        _keep_alive(connection, KEEP_IDLE_SECONDS, KEEP_INTERVAL_SECONDS, KEEP_PROBES)
        connection.settimeout(timeout)
        self.connection = connection
        self.training = training
        self.peer = peer
        self.timeout = timeout
        self.sent = self.received = 0  # Payload bytes.
        self.has_vanished = False  # The peer's machine stopped answering; `notice_soon` shortens the detection.
        # The frame kinds that the connecting peer may send, its ordinal and its incarnation.
        self._opener: tuple[frozenset[FrameKind], int, int] | None = None
        self._header = memoryview(bytearray(HEADER_BYTES))
        self._large: BoundedConnections | None = None
        self._kept = b""  # Small frames that are buffered until the next send.
        self._is_silent = False
        silent_peers.watch(connection, self._give_up)

    def bound(self, large: BoundedConnections) -> None:
        """Limit large control frames: this connection may receive one only while it holds a slot of `large`."""
        self._large = large

    def notice_soon(self) -> None:
        """Break the connection within seconds if the peer's machine vanishes, even with data in flight.

        Do not use this if the peer may be slow to read: a TCP window that stays full also counts as vanished.
        """
        idle, interval, probes = SOON
        _keep_alive(self.connection, idle, interval, probes)
        if sys.platform == "linux":
            milliseconds = 1000 * (idle + interval * probes)
            self.connection.setsockopt(socket.IPPROTO_TCP, tcp_state.TCP_USER_TIMEOUT, milliseconds)

    def bind(self, frames: frozenset[FrameKind], hello: Header, peer: str) -> None:
        """Accept only these frame kinds from now on, and only from the sender of `hello`, whose name is `peer`."""
        self.peer = peer
        self._opener = frames, hello.worker, hello.incarnation

    def set_timeout(self, seconds: float) -> None:
        """Set the timeout."""
        self.timeout = seconds
        self.connection.settimeout(seconds)

    def send(self, header: Header, pieces: Sequence[memoryview] = (), more: bool = False) -> None:
        """Send one frame whose payload is the concatenation of `pieces`.

        Set `more` if another frame follows immediately; a small frame is then buffered and sent with it.
        """
        nbytes = sum(map(len, pieces))
        start = self._kept + header.pack_for(self.training, nbytes)
        self._kept = b"".join([start, *pieces]) if more and len(start) + nbytes < SMALL_BYTES else b""
        if self._kept:
            self.sent += nbytes
            return
        try:
            if isinstance(self.connection, ssl.SSLSocket):
                for piece in _joined(start, pieces):
                    self.connection.sendall(piece)
            else:
                _send_vector(self.connection, [memoryview(start), *pieces])
        except (OSError, ssl.SSLError) as error:
            raise self._lost(error) from _told_apart(error)
        self.sent += nbytes

    def send_json(self, header: Header, message: Message | Mapping[str, Any]) -> None:
        """Send a control frame."""
        self.send(header, (memoryview(to_json(message)),))

    def reply(self, kind: FrameKind, message: Message | None = None) -> None:
        """Send a control frame whose header needs nothing but its kind."""
        self.send_json(Header(kind, self.training), message or Message())

    def header(self, idle: bool = False) -> Header:
        """Receive the next header. If `idle` is True, wait without a timeout as long as the peer is alive.

        Raises EOFError if the peer closed the connection between two frames.
        """
        if idle:
            wait_for_bytes(self)
            self._check_unbroken()
        self._fill(self._header, at_start=True)
        header = Header.unpack(self._header)
        if header.training != self.training:
            raise ProtocolError("wrong_training", f"{self.peer} belongs to another training")
        if self._opener is not None:
            frames, ordinal, incarnation = self._opener
            if header.kind not in frames:
                raise ProtocolError("unexpected", f"unexpected {header.kind.name} from {self.peer} on this connection")
            if (header.worker, header.incarnation) != (ordinal, incarnation):
                raise ProtocolError(
                    "bad_worker", f"{self.peer} claims to be worker {header.worker}, incarnation {header.incarnation}"
                )
        return header

    def into(self, header: Header, *targets: memoryview) -> None:
        """Receive the payload of `header` into `targets`, whose total size must be exactly right."""
        if header.nbytes != (size := sum(map(len, targets))):
            raise ProtocolError("bad_size", f"{header.kind.name} has {header.nbytes} bytes, {size} expected")
        for target in targets:
            self._fill(target)
        self.received += header.nbytes

    def skip(self, header: Header) -> None:
        """Receive the payload of `header` and drop it."""
        for _ in self.pieces(header):
            pass

    def pieces(self, header: Header) -> Iterator[memoryview]:
        """Yield a payload in pieces. Each piece overwrites the previous one's buffer."""
        scratch = memoryview(bytearray(min(1 << 20, header.nbytes)))
        left = header.nbytes
        while left:
            part = scratch[: min(left, len(scratch))]
            self._fill(part)
            left -= len(part)
            yield part

    def json(self, header: Header) -> dict[str, Any]:
        """Receive the payload of a control frame."""
        large = self._large if header.nbytes > LARGE_BYTES else None
        with nullcontext() if large is None else large.holding(self.connection):
            return from_json(self.bytes(header), header.kind)

    def message(self, header: Header, kind: type[T]) -> T:
        """Receive the payload of a control frame as a message of this type."""
        return parse(self.json(header), kind)

    def bytes(self, header: Header) -> bytearray:
        """Receive a payload of any size. Memory grows as bytes arrive, so a false size in the header costs nothing."""
        data = bytearray()
        while len(data) < header.nbytes:
            part = memoryview(bytearray(min(1 << 16, header.nbytes - len(data))))
            self._fill(part)
            data += part
        return data

    def expect(self, *kinds: FrameKind) -> Header:
        """Receive a header of one of `kinds`; an ERROR from the peer is raised as the error that it names."""
        try:
            header = self.header()
        except EOFError as error:
            raise PeerLost(f"{self.peer} closed the connection") from error
        if header.kind is FrameKind.ERROR:
            raise remote_error(self.json(header))
        if header.kind not in kinds:
            raise ProtocolError("unexpected", f"{self.peer} sent {header.kind.name}; expected {kinds[0].name}")
        return header

    def control(self, kind: FrameKind) -> dict[str, Any]:
        """Receive a control frame of `kind`, as `expect` does, and return its payload."""
        return self.json(self.expect(kind))

    def introduce(
        self,
        hello: Header,
        request: Hello,
        recovery_parts: Callable[[], Iterable[list[Any]]] = lambda: [[]],
    ) -> dict[str, Any]:
        """Send HELLO and return READY's payload. On failure, close the connection and raise as `control` does.

        `recovery_parts` returns the state that a replacement coordinator requests with AGAIN, one part per frame.
        """
        try:
            self.send_json(hello, request)
            while (header := self.expect(FrameKind.READY, FrameKind.AGAIN)).kind is FrameKind.AGAIN:
                self.json(header)
                for part in recovery_parts():
                    self.send_json(replace(hello, kind=FrameKind.AGAIN), JournalPart(part, more=True))
                self.send_json(replace(hello, kind=FrameKind.AGAIN), JournalPart([], more=False))
            return self.json(header)
        except BaseException:
            self.close()
            raise

    def drain(self) -> None:
        """Wait until all sent data has left this machine, or until the peer starts to answer."""
        try:
            poll = select.poll()
            poll.register(self.connection, select.POLLIN)
            limit = time.monotonic() + self.timeout
            while tcp_state.unsent(self.connection) and not poll.poll(DRAIN_MILLISECONDS):
                if time.monotonic() > limit:
                    raise self._lost(TimeoutError())
        except (OSError, ValueError) as error:
            raise PeerLost(f"the connection to {self.peer} was closed") from error

    def pace(self, bytes_per_second: float) -> None:
        """Limit the sending rate."""
        try:
            tcp_state.pace(self.connection, bytes_per_second)
        except OSError as error:
            raise PeerLost(f"the connection to {self.peer} was closed") from error

    def peer_host(self) -> str:
        """Return the peer's address. Raises PeerLost."""
        try:
            host: str = self.connection.getpeername()[0]
            return host
        except OSError as error:
            raise self._lost(error) from error

    def is_broken(self) -> bool:
        """Return True if the connection has ended.

        Anything readable counts as the end, so use this only if the peer sends nothing unrequested.
        """
        try:
            poll = select.poll()
            poll.register(self.connection, select.POLLIN)
            return bool(poll.poll(0))
        except (OSError, ValueError):
            return True

    def end(self) -> None:
        """Shut the connection down. Calls blocked in other threads raise PeerLost, and one of them closes it."""
        try:
            self.connection.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass  # The connection is already closed.

    def close(self) -> None:
        """Shut the connection down and close its socket."""
        self.end()
        self.connection.close()

    def _fill(self, target: memoryview, at_start: bool = False) -> None:
        done = 0
        size = len(target)
        # TLS needs one call per record, and recv_into() only wraps read(), so call read() directly.
        read: Any = self.connection.read if isinstance(self.connection, ssl.SSLSocket) else None
        receive = self.connection.recv_into
        try:
            while done < size:
                left = target[done:]
                count = receive(left) if read is None else read(size - done, left)
                if count == 0 and self._is_silent:
                    raise ConnectionAbortedError
                if count == 0:
                    if at_start and done == 0:
                        raise EOFError(self.peer)
                    raise ProtocolError("truncated", f"{self.peer} closed the connection in the middle of a frame")
                done += count
        except (OSError, ssl.SSLError, ValueError) as error:
            if read is None and not isinstance(error, OSError):
                raise
            # A ValueError means that the TLS socket was closed locally.
            raise self._lost(error) from _told_apart(error)

    def _check_unbroken(self) -> None:
        """Raise the socket's pending error, which TLS would report only as the end of the stream."""
        try:
            code = self.connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        except OSError as error:  # The socket was closed locally.
            raise self._lost(error) from error
        if code:
            raise self._lost(OSError(code, os.strerror(code)))

    def _give_up(self) -> None:
        self._is_silent = True
        # Unlike `end`, this leaves the TLS state to the thread that uses it. The close then sends nothing again.
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        socket.socket.shutdown(self.connection, socket.SHUT_RDWR)

    def _lost(self, error: Exception) -> PeerLost:
        self.has_vanished = self._is_silent or getattr(error, "errno", None) in VANISHED
        if self._is_silent:
            return PeerLost(f"the machine of {self.peer} has not answered for {silent_peers.SILENT_SECONDS} s")
        if isinstance(error, TimeoutError) and error.errno is None:
            return PeerLost(f"{self.peer} did not answer within {limits.words(self.timeout)}")
        return PeerLost(f"the connection to {self.peer} broke: {error}")


def _keep_alive(connection: socket.socket, idle: int, interval: int, probes: int) -> None:
    """Configure TCP keepalive: after `idle` silent seconds, send up to `probes` probes, `interval` seconds apart."""
    connection.setsockopt(socket.IPPROTO_TCP, IDLE_OPTION, idle)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, probes)


def wait_for_bytes(*channels: Channel) -> None:
    """Wait until one of the channels is readable or has ended. Raises PeerLost if one was closed locally."""
    if any(isinstance(c.connection, ssl.SSLSocket) and c.connection.pending() for c in channels):
        return
    try:
        poll = select.poll()
        for channel in channels:
            poll.register(channel.connection, select.POLLIN)
        poll.poll()
    except (OSError, ValueError) as error:
        raise PeerLost(f"the connection to {channel.peer} was closed") from error


def _told_apart(error: Exception) -> Exception:
    """Return the error, but convert a kernel ETIMEDOUT to a broken connection, unlike Paceline's own timeout."""
    if isinstance(error, TimeoutError) and error.errno is not None:
        return ConnectionAbortedError(error.errno, error.strerror)
    return error


def _joined(start: bytes, pieces: Sequence[memoryview]) -> list[memoryview]:
    """Return the buffers to write, with small pieces joined and large ones split."""
    out: list[memoryview] = []
    small = bytearray(start)
    for piece in pieces:
        if len(piece) < SMALL_BYTES:
            small += piece
            continue
        if small:
            out.append(memoryview(small))
            small = bytearray()
        out += [piece[start : start + PIECE_BYTES] for start in range(0, len(piece), PIECE_BYTES)]
    if small:
        out.append(memoryview(small))
    return out


def _send_vector(connection: socket.socket, pieces: list[memoryview]) -> None:
    first = 0
    while first < len(pieces):
        sent = connection.sendmsg(pieces[first : first + SENDMSG_LIMIT])
        while first < len(pieces) and sent >= len(pieces[first]):
            sent -= len(pieces[first])
            first += 1
        if sent:
            pieces[first] = pieces[first][sent:]


def error_to_wire(error: Exception) -> PeerError:
    """Return the payload of an ERROR frame for this error."""
    return PeerError(type(error).__name__, str(error))


def remote_error(payload: Mapping[str, Any]) -> errors.PacelineError:
    """Return the exception that a peer's ERROR frame describes."""
    reported = parse(payload, PeerError)
    kind = getattr(errors, reported.kind, None)
    message = reported.message
    known = isinstance(kind, type) and issubclass(kind, errors.PacelineError)
    takes_text = known and kind not in (ProtocolError, errors.SpecError)
    error: errors.PacelineError = kind(message) if takes_text and kind else PeerLost(message)
    error.from_peer = True
    return error
