"""Find the TCP connections of this process's own work, and the processes on this machine that serve them. Linux only.

/proc/PID/io leaves out what `send` and `recv` move, so the bytes come from each socket's TCP_INFO. The sockets are read
through their descriptors, because a Python object for one could change its blocking mode.
"""

from __future__ import annotations

import ctypes
import os
import socket
import struct
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

# The layout of struct tcp_info in linux/tcp.h.
TCP_INFO_BYTES = 192
BYTES_OFFSET = 120  # Those that were acknowledged, followed by those that were received.
LISTEN = 10  # A state, from include/net/tcp_states.h.
ADDRESS_BYTES = 128
FIRST_EPHEMERAL_PORT = 32768
ring_sockets = set[str]()  # The names of those of Paceline's ring. The workers at their far ends are no servers.


class Connection(NamedTuple):
    """One TCP socket, with the bytes that it has moved."""

    port: int
    peer_port: int
    sent: int
    received: int
    is_listening: bool
    is_inheritable: bool


def of_own_work() -> dict[str, Connection]:
    """Return this process's connections by their unique names, without those of Paceline and of collectives.

    Those are the connections that it has accepted, those to the rendezvous or to Paceline's servers, and those that
    NCCL and gloo open. These two connect to ephemeral ports and leave their sockets inheritable, unlike Python.
    """
    found = dict(_connections())
    listening = {each.port for each in found.values() if each.is_listening}
    addresses = (os.environ.get("MASTER_PORT", ""), *os.environ.get("PACELINE_SERVERS", "").split(","))
    of_job = {address.rpartition(":")[2] for address in addresses}
    return {
        name: each
        for name, each in found.items()
        if each.port not in listening
        and name not in ring_sockets
        and str(each.peer_port) not in of_job
        and not (each.is_inheritable and each.peer_port >= FIRST_EPHEMERAL_PORT)
    }


def moved_bytes(before: Mapping[str, Connection], after: Mapping[str, Connection]) -> int:
    """Return the bytes that the open connections have moved between two results of `of_own_work`."""
    earlier = sum(each.sent + each.received for name, each in before.items() if name in after)
    return sum(each.sent + each.received for each in after.values()) - earlier


def has_exchange_ended(before: Mapping[str, Connection], after: Mapping[str, Connection]) -> bool:
    """Return True if a connection has got an answer and sent its next request, or was closed after a request.

    A server that only sends signs of life is not answering.
    """
    return any(
        old.sent > 1  # The handshake counts as one byte.
        if (new := after.get(name)) is None
        else new.received > old.received and new.sent > old.sent
        for name, old in before.items()
    )


def local_servers(connections: Iterable[Connection]) -> set[int]:
    """Return the PIDs of the other processes that hold the far ends of these connections, if they are visible."""
    far_ends = {(each.peer_port, each.port) for each in connections}
    names = set()
    for table in ("tcp", "tcp6") if far_ends else ():
        with suppress(OSError):
            for row in map(str.split, Path("/proc/net", table).read_text().splitlines()[1:]):
                if tuple(int(address.rpartition(":")[2], 16) for address in row[1:3]) in far_ends:
                    names.add(f"socket:[{row[9]}]")
    processes = Path("/proc").glob("[0-9]*") if names else ()
    return {int(each.name) for each in processes if not names.isdisjoint(sockets_of(each).values())} - {os.getpid()}


def sockets_of(process: Path) -> dict[int, str]:
    """Return the unique names of a process's sockets, by descriptor. `process` is its folder in /proc."""
    names = {}
    with suppress(OSError):
        for descriptor in os.listdir(process / "fd"):
            with suppress(OSError):
                names[int(descriptor)] = os.readlink(process / "fd" / descriptor)
    return {descriptor: name for descriptor, name in names.items() if name.startswith("socket:")}


def _connections() -> Iterator[tuple[str, Connection]]:
    if sys.platform != "linux":
        return
    libc = ctypes.CDLL(None)
    for descriptor, name in sockets_of(Path("/proc/self")).items():
        info = ctypes.create_string_buffer(TCP_INFO_BYTES)
        size = ctypes.c_uint(TCP_INFO_BYTES)
        if libc.getsockopt(descriptor, socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(size)):
            continue
        ports = []
        for read_address in (libc.getsockname, libc.getpeername):
            address = ctypes.create_string_buffer(ADDRESS_BYTES)
            read_address(descriptor, address, ctypes.byref(ctypes.c_uint(ADDRESS_BYTES)))
            ports.append(int.from_bytes(address.raw[2:4], "big"))
        sent, received = struct.unpack_from("=QQ", info.raw, BYTES_OFFSET)
        is_listening = info.raw[0] == LISTEN
        with suppress(OSError):  # It was closed in the meantime.
            yield name, Connection(ports[0], ports[1], sent, received, is_listening, os.get_inheritable(descriptor))
