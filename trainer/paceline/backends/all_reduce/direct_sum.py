"""A sum over all workers that takes few messages, for the gradients of small models on CPUs.

gloo's ring sends 2(n - 1) messages one after the other, each handed from thread to thread: where the processors sleep
in between, that takes longer than the bytes. Here every worker has a connection to the first, at which the training's
own thread sends and waits. Two workers give each other their tensors, and both add; of more, the first adds up in the
order of the workers, and sends the sum to all.
"""

import errno
import secrets
import select
import socket
import struct
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch

MOST_BYTES = 256 * 1024  # of all tensors together, since all pass the first worker
MOST_BYTES_OF_TWO = 1 << 20  # of each: two workers send no more than gloo's do
TOKEN_BYTES, RANK = 16, struct.Struct("!I")
GREETING_SECONDS = 1.0  # for one that has connected
LONGEST = (1 << 31) - 1  # milliseconds that poll(2) takes
MOST_WORKERS = 64  # each costs the first a connection, and of more only the smallest gradients are small enough
NOTHING = memoryview(b"")
NOWHERE = "-"  # in place of an address, where the first worker cannot tell its own


def is_small(tensor: torch.Tensor, workers: int) -> bool:
    """Whether to sum it in this way."""
    if not tensor.is_cpu or tensor.layout is not torch.strided:
        return False
    return tensor.nbytes <= MOST_BYTES_OF_TWO if workers == 2 else tensor.nbytes * workers <= MOST_BYTES


class PeerLine:
    """A connection to another worker. What is to be sent waits here while the kernel has no room for it.

    `limit`: how long one waits for the other. Raises RuntimeError, as torch.distributed does.
    """

    def __init__(self, connection: socket.socket, limit: timedelta) -> None:
        seconds = limit.total_seconds()
        connection.settimeout(None)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(
            socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", int(seconds), int(seconds % 1 * 1e6))
        )
        self.connection, self._seconds = connection, seconds
        self._waiting = deque[Any]()  # arrays of bytes
        self._begun = self._sent = 0  # bytes since the beginning

    def send(self, data: Any) -> int:
        """Begin to send; gives the place up to which to `receive` until all of it has gone.

        A connection that has ended is told there: a ring can be made anew where one waits, and not here.
        """
        self._waiting.append(data)
        self._begun += len(data)
        with suppress(RuntimeError):
            self._push()
        return self._begun

    def receive(self, room: Any, sent: int) -> None:
        """Fill the room, and have sent all up to a place. Both at a time: the other may do the same."""
        filled, ends = 0, time.monotonic() + self._seconds
        while self._sent < sent:
            asked = select.POLLOUT | (select.POLLIN if filled < len(room) else 0)
            self._poll(asked, ends)
            self._push()
            if filled < len(room):
                with suppress(BlockingIOError):
                    filled += self._fill(room[filled:], socket.MSG_DONTWAIT)
        while filled < len(room):
            self._poll(select.POLLIN, ends)
            with suppress(BlockingIOError):  # it stopped within the tensor, or socket.setdefaulttimeout() is at work
                filled += self._fill(room[filled:], socket.MSG_WAITALL)

    def _push(self) -> None:
        while self._waiting:
            first = self._waiting[0]
            try:
                sent = self.connection.send(first, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return
            except OSError as error:
                raise _broken(error) from error
            self._sent += sent
            if sent < len(first):
                self._waiting[0] = first[sent:]
            else:
                self._waiting.popleft()

    def _fill(self, room: Any, how: int) -> int:
        try:
            count = self.connection.recv_into(room, 0, how)
        except BlockingIOError:
            raise
        except OSError as error:
            raise _broken(error) from error
        if not count:
            raise _broken("it has ended")
        return count

    def _poll(self, asked: int, ends: float) -> None:
        poll = select.poll()
        poll.register(self.connection, asked)
        if not poll.poll(min(LONGEST, max(0.0, 1e3 * (ends - time.monotonic())))):
            raise _late()


class Star:
    """The lines of one worker: of the first to all others, in their order, else to the first."""

    def __init__(self, lines: Sequence[PeerLine], rank: int, workers: int) -> None:
        self.lines, self.rank, self.workers = lines, rank, workers
        self._room = torch.empty(0, dtype=torch.uint8, device="cpu")

    def sum(self, tensor: torch.Tensor) -> "DirectSum":
        """Begin to sum a contiguous tensor over all workers, in place."""
        return DirectSum(self, tensor)

    def room_like(self, tensor: torch.Tensor) -> torch.Tensor:
        """Where to receive one like this; the same memory at each call."""
        if len(self._room) < tensor.nbytes:
            self._room = torch.empty(tensor.nbytes, dtype=torch.uint8, device="cpu")
        return self._room[: tensor.nbytes].view(tensor.dtype).view(tensor.shape)

    def descriptors(self) -> set[int]:
        """Those of its connections."""
        return {line.connection.fileno() for line in self.lines}

    def shut_down(self) -> None:
        """End the connections: whoever waits at one, here or at its other end, is told so at once."""
        for line in self.lines:
            with suppress(OSError):  # it has ended
                line.connection.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Give them back."""
        for line in self.lines:
            line.connection.close()


class DirectSum:
    """Sums `tensor` in place; ends within `wait`, which all workers call in the same order."""

    def __init__(self, star: Star, tensor: torch.Tensor) -> None:
        self._star, self._tensor, self._own = star, tensor, _bytes(tensor)
        self._sent = star.lines[0].send(self._own) if star.rank or star.workers == 2 else 0

    def wait(self) -> None:
        """Wait until the sum is there. Raises RuntimeError when the ring broke, also when called again then."""
        try:
            self._finish()
        except RuntimeError:
            self._star.shut_down()  # the others wait for this worker
            raise

    def _finish(self) -> None:
        star, tensor = self._star, self._tensor
        if star.rank and star.workers > 2:
            star.lines[0].receive(self._own, self._sent)
            return
        other = star.room_like(tensor)
        for line in star.lines:
            line.receive(_bytes(other), self._sent)
            first, second = (other, tensor) if star.rank else (tensor, other)
            torch.add(first, second, out=tensor)  # in this order: of two numbers that are none, the first's bits remain
        if star.workers > 2:
            for line, sent in [(line, line.send(self._own)) for line in star.lines]:
                line.receive(NOTHING, sent)


def connect(
    rank: int, workers: int, host: str | None, store: Any, key: str, connects: timedelta, limit: timedelta
) -> Star | None:
    """Connect all workers to the first; None where there are many, or that cannot tell an address of its own (`host`).

    They meet in the store, under this key. Who connects has a token from there, so that no stranger takes a place.
    `connects`: how long that may take; `limit`: how long one waits for another in a sum. Raises RuntimeError when a
    worker does not come.
    """
    if workers > MOST_WORKERS:
        return None
    if rank:
        place = store.get(key).decode()
        lines = None if place == NOWHERE else [_call(place, rank, connects)]
    elif (listener := _listen(host, workers)) is None:
        store.set(key, NOWHERE)
        lines = None
    else:
        with listener:
            token = secrets.token_bytes(TOKEN_BYTES)
            store.set(key, f"{host} {listener.getsockname()[1]} {token.hex()}")
            lines = _answer(listener, token, workers - 1, time.monotonic() + connects.total_seconds())
    return None if lines is None else Star([PeerLine(each, limit) for each in lines], rank, workers)


def _listen(host: str | None, workers: int) -> socket.socket | None:
    if host is None:
        return None
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with suppress(OSError):
        return socket.create_server((host, 0), family=family, backlog=workers)
    return None


def _call(place: str, rank: int, connects: timedelta) -> socket.socket:
    host, port, token = place.split(" ")
    try:
        connection = socket.create_connection((host, int(port)), connects.total_seconds())
        connection.sendall(bytes.fromhex(token) + RANK.pack(rank))
    except OSError as error:
        raise _broken(error) from error
    return connection


def _answer(listener: socket.socket, token: bytes, others: int, ends: float) -> list[socket.socket]:
    """The connections of so many others, by their ranks."""
    found: dict[int, socket.socket] = {}
    try:
        while len(found) < others:
            listener.settimeout(max(0.001, ends - time.monotonic()))
            connection, _ = listener.accept()
            rank = _greeted(connection, token)
            if rank is None:
                connection.close()
            else:
                found[rank] = connection
    except OSError as error:
        for connection in found.values():  # who has come waits for this worker
            connection.close()
        raise _broken(error) from error
    return [found[rank] for rank in sorted(found)]


def _greeted(connection: socket.socket, token: bytes) -> int | None:
    """The rank of who has connected; None of a stranger."""
    greeting, ends = b"", time.monotonic() + GREETING_SECONDS
    with suppress(OSError):
        while missing := TOKEN_BYTES + RANK.size - len(greeting):
            connection.settimeout(max(0.001, ends - time.monotonic()))
            more = connection.recv(missing)
            if not more:
                return None
            greeting += more
        if secrets.compare_digest(greeting[:TOKEN_BYTES], token):
            return int(RANK.unpack(greeting[TOKEN_BYTES:])[0])
    return None


def _bytes(tensor: torch.Tensor) -> Any:
    return tensor.view(-1).view(torch.uint8).numpy()


def _broken(why: object) -> RuntimeError:
    if isinstance(why, OSError):  # its text may speak of time, as of one who is only late
        why = "it did not come" if why.errno is None else errno.errorcode.get(why.errno, why.errno)
    return RuntimeError(f"a direct sum: Connection closed by peer: {why}")


def _late() -> RuntimeError:
    return RuntimeError("a direct sum: timed out while it waited for another worker")
