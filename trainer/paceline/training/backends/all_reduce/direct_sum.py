"""An all-reduce with few messages, for the gradients of small models on CPUs.

gloo's ring sends 2(n - 1) messages in sequence and passes each between threads, which takes longer than the transfer.
Here each worker's training thread uses a direct connection to rank 0. Two workers swap their tensors, and both add.
With more, rank 0 adds in rank order and sends the sum to all.
"""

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

from paceline.training.backends.all_reduce.peer_connections import (
    NOWHERE,
    answer,
    as_bytes,
    broken,
    call,
    listen,
    offer,
    poll_until,
    try_transfer,
)

MAX_BYTES = 256 * 1024  # Summed over all workers, because everything passes through rank 0.
MAX_BYTES_OF_TWO = 1 << 20  # Per worker. Two workers send no more this way than with gloo.
MAX_WORKERS = 64  # Each worker costs rank 0 a connection, and with more, few gradients are small enough.
NOTHING = memoryview(b"")


def is_small(tensor: torch.Tensor, workers: int) -> bool:
    """Return True if the tensor should be summed directly."""
    if not tensor.is_cpu or tensor.layout is not torch.strided:
        return False
    return tensor.nbytes <= MAX_BYTES_OF_TWO if workers == 2 else tensor.nbytes * workers <= MAX_BYTES


class PeerLine:
    """A connection to another worker, with a queue for data that the kernel cannot take yet.

    `limit` is the timeout for the peer. Errors are RuntimeError, as in torch.distributed.
    """

    def __init__(self, connection: socket.socket, limit: timedelta) -> None:
        seconds = limit.total_seconds()
        connection.settimeout(None)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(
            socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", int(seconds), int(seconds % 1 * 1e6))
        )
        self.connection = connection
        self._seconds = seconds
        self._waiting = deque[Any]()  # Byte arrays.
        self._begun = self._sent = 0  # Total bytes queued, and sent.

    def send(self, data: Any) -> int:
        """Queue data, and return the offset to pass to `receive` to finish sending it.

        A broken connection raises there and not here, because a ring can be rebuilt only during a wait.
        """
        self._waiting.append(data)
        self._begun += len(data)
        with suppress(RuntimeError):
            self._push()
        return self._begun

    def receive(self, buffer: Any, sent: int) -> None:
        """Receive into `buffer` while sending the queued data up to the offset `sent`.

        The two must overlap, because the peer may be doing the same.
        """
        filled = 0
        deadline = time.monotonic() + self._seconds
        while self._sent < sent:
            events = select.POLLOUT | (select.POLLIN if filled < len(buffer) else 0)
            poll_until({self.connection: events}, deadline)
            self._push()
            if filled < len(buffer):
                filled += try_transfer(self.connection.recv_into, buffer[filled:], 0, socket.MSG_DONTWAIT)
        while filled < len(buffer):
            poll_until({self.connection: select.POLLIN}, deadline)
            # The receive may be partial, or not block at all if the script has called socket.setdefaulttimeout().
            filled += try_transfer(self.connection.recv_into, buffer[filled:], 0, socket.MSG_WAITALL)

    def _push(self) -> None:
        while self._waiting:
            first = self._waiting[0]
            try:
                sent = self.connection.send(first, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return
            except OSError as error:
                raise broken(error) from error
            self._sent += sent
            if sent < len(first):
                self._waiting[0] = first[sent:]
            else:
                self._waiting.popleft()


class Star:
    """One worker's connections: from rank 0 to all others in rank order, or from another rank to rank 0."""

    def __init__(self, lines: Sequence[PeerLine], rank: int, workers: int) -> None:
        self.lines = lines
        self.rank = rank
        self.workers = workers
        self._room = torch.empty(0, dtype=torch.uint8, device="cpu")

    def sum(self, tensor: torch.Tensor) -> "DirectSum":
        """Start summing a contiguous tensor over all workers, in place."""
        return DirectSum(self, tensor)

    def room_like(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return a receive buffer with this tensor's shape and dtype. All calls share the same memory."""
        if len(self._room) < tensor.nbytes:
            self._room = torch.empty(tensor.nbytes, dtype=torch.uint8, device="cpu")
        return self._room[: tensor.nbytes].view(tensor.dtype).view(tensor.shape)

    def descriptors(self) -> set[int]:
        """Return the file descriptors of the connections."""
        return {line.connection.fileno() for line in self.lines}

    def shut_down(self) -> None:
        """Shut down the connections, which wakes anyone waiting at either end."""
        for line in self.lines:
            with suppress(OSError):  # It is already closed.
                line.connection.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the sockets."""
        for line in self.lines:
            line.connection.close()


class DirectSum:
    """An in-place sum in progress. It completes in `wait`, which all workers call in the same order."""

    def __init__(self, star: Star, tensor: torch.Tensor) -> None:
        self._star = star
        self._tensor = tensor
        self._own = as_bytes(tensor)
        self._sent = star.lines[0].send(self._own) if star.rank or star.workers == 2 else 0

    def wait(self) -> None:
        """Wait for the sum. Raises RuntimeError if the ring is broken, on every call."""
        try:
            self._finish()
        except RuntimeError:
            self._star.shut_down()  # Wake the workers that wait for this one.
            raise

    def _finish(self) -> None:
        star = self._star
        tensor = self._tensor
        if star.rank and star.workers > 2:
            star.lines[0].receive(self._own, self._sent)
            return
        other = star.room_like(tensor)
        for line in star.lines:
            line.receive(as_bytes(other), self._sent)
            first, second = (other, tensor) if star.rank else (tensor, other)
            torch.add(first, second, out=tensor)  # The order matters: the sum of two NaNs has the first one's bits.
        if star.workers > 2:
            for line, sent in [(line, line.send(self._own)) for line in star.lines]:
                line.receive(NOTHING, sent)


def connect(
    rank: int, workers: int, host: str | None, store: Any, key: str, connects: timedelta, limit: timedelta
) -> Star | None:
    """Connect all workers to rank 0. Return None if there are too many, or rank 0 does not know its address (`host`).

    Rank 0 publishes its address and a token, which keeps strangers out, under `key`. `connects` is the timeout for
    connecting, and `limit` the one for a sum. Raises RuntimeError if a worker does not connect.
    """
    if workers > MAX_WORKERS:
        return None
    if rank:
        address = store.get(key).decode()
        lines = None if address == NOWHERE else [call(address, rank, connects)]
    elif (listener := listen(host, workers)) is None:
        store.set(key, NOWHERE)
        lines = None
    else:
        with listener:
            address, token = offer(listener)
            store.set(key, address)
            lines = answer(listener, token, workers - 1, time.monotonic() + connects.total_seconds())
    return None if lines is None else Star([PeerLine(each, limit) for each in lines], rank, workers)
