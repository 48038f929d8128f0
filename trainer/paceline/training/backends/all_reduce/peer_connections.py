"""Open direct connections between the workers of a ring. Errors are RuntimeError, as in torch.distributed."""

import errno
import secrets
import select
import socket
import struct
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch

TOKEN_BYTES = 16
RANK = struct.Struct("!I")
GREETING_SECONDS = 1.0  # For a new connection to send its token.
LONGEST = (1 << 31) - 1  # The longest timeout that poll(2) accepts, in milliseconds.
NOWHERE = "-"  # Published instead of an address by a worker that does not know its own.


def listen(host: str | None, workers: int) -> socket.socket | None:
    """Listen on a free port, or return None if `host` is unknown or not local."""
    if host is None:
        return None
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with suppress(OSError):
        return socket.create_server((host, 0), family=family, backlog=workers)
    return None


def offer(listener: socket.socket) -> tuple[str, bytes]:
    """Return the address to publish for a listener, and the random token in it that peers must send."""
    token = secrets.token_bytes(TOKEN_BYTES)
    host, port = listener.getsockname()[:2]
    return f"{host} {port} {token.hex()}", token


def call(address: str, rank: int, connects: timedelta) -> socket.socket:
    """Connect to a published address, and send its token and this worker's rank."""
    host, port, token = address.split(" ")
    try:
        connection = socket.create_connection((host, int(port)), connects.total_seconds())
        connection.sendall(bytes.fromhex(token) + RANK.pack(rank))
    except OSError as error:
        raise broken(error) from error
    return connection


def answer(listener: socket.socket, token: bytes, others: int, deadline: float) -> list[socket.socket]:
    """Accept the other workers' connections, and return them in rank order."""
    found: dict[int, socket.socket] = {}
    try:
        while len(found) < others:
            listener.settimeout(max(0.001, deadline - time.monotonic()))
            connection, _ = listener.accept()
            rank = _greeted(connection, token)
            if rank is None:
                connection.close()
            else:
                found[rank] = connection
    except OSError as error:
        for connection in found.values():  # Wake the workers that have connected.
            connection.close()
        raise broken(error) from error
    return [found[rank] for rank in sorted(found)]


def _greeted(connection: socket.socket, token: bytes) -> int | None:
    """Return the peer's rank, or None if it does not send the token."""
    greeting = b""
    deadline = time.monotonic() + GREETING_SECONDS
    with suppress(OSError):
        while missing := TOKEN_BYTES + RANK.size - len(greeting):
            connection.settimeout(max(0.001, deadline - time.monotonic()))
            more = connection.recv(missing)
            if not more:
                return None
            greeting += more
        if secrets.compare_digest(greeting[:TOKEN_BYTES], token):
            return int(RANK.unpack(greeting[TOKEN_BYTES:])[0])
    return None


def poll_until(events: Mapping[socket.socket, int], deadline: float) -> None:
    """Wait for one of the events. Raises RuntimeError at the deadline."""
    poll = select.poll()
    for connection, mask in events.items():
        poll.register(connection, mask)
    if not poll.poll(min(LONGEST, max(0.0, 1e3 * (deadline - time.monotonic())))):
        raise RuntimeError("a direct sum: timed out waiting for another worker")


def try_transfer(transfer: Callable[..., int], *arguments: Any) -> int:
    """Send or receive, and return the number of bytes, or 0 if the call would block. Raises RuntimeError."""
    try:
        count = transfer(*arguments)
    except BlockingIOError:
        return 0
    except OSError as error:
        raise broken(error) from error
    if not count:
        raise broken("end of stream")
    return count


def as_bytes(tensor: torch.Tensor) -> Any:
    """Return a contiguous CPU tensor's memory as an array of bytes."""
    return tensor.view(-1).view(torch.uint8).numpy()


def broken(why: object) -> RuntimeError:
    """Return the error for a lost connection, worded like gloo's."""
    if isinstance(why, OSError):  # Its text may mention a timeout, which would be taken for a slow worker.
        why = "the worker did not connect" if why.errno is None else errno.errorcode.get(why.errno, why.errno)
    return RuntimeError(f"a direct sum: Connection closed by peer: {why}")
