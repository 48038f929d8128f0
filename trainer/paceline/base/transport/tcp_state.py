"""The kernel's view of a TCP connection's sending side. It is available only on Linux.

Send time comes from the kernel, because a socket accepts bytes long before they leave the machine.
"""

import socket
import struct
import sys

# The layout of struct tcp_info in linux/tcp.h.
TCP_INFO_BYTES = 192
NOTSENT_OFFSET = 144
RETRANSMITS_OFFSET = 2  # The number of unanswered probes follows it.
LAST_ACK_OFFSET = 56
# States from include/net/tcp_states.h.
ESTABLISHED = 1
LISTEN = 10
SO_MAX_PACING_RATE = 47
TCP_USER_TIMEOUT = 18  # Some of conda's builds of Python lack this constant.
KNOWN = sys.platform == "linux"


def unsent(connection: socket.socket) -> int:
    """Return the bytes that are queued in the kernel and have not been sent yet. Raises OSError."""
    if sys.platform != "linux":
        return 0
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO_BYTES)
    nbytes: int = struct.unpack_from("=I", info, NOTSENT_OFFSET)[0]
    return nbytes


def unanswered_seconds(connection: socket.socket) -> float:
    """Return the seconds since the peer last answered, if it has ignored several packets since, or else 0.

    Raises OSError.

    A peer that reads nothing answers each probe of its full window, even though those become rare.
    """
    if sys.platform != "linux":
        return 0.0
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO_BYTES)
    retransmits, probes = struct.unpack_from("=BB", info, RETRANSMITS_OFFSET)
    milliseconds: int = struct.unpack_from("=I", info, LAST_ACK_OFFSET)[0]
    return milliseconds / 1000 if max(retransmits, probes) > 1 else 0.0


def has_ended(connection: socket.socket) -> bool:
    """Return True if either side has closed the connection, or it broke. Raises OSError."""
    if sys.platform != "linux":
        return False
    state = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]
    return state not in (ESTABLISHED, LISTEN)


def pace(connection: socket.socket, bytes_per_second: float) -> None:
    """Limit the sending rate. Raises OSError."""
    rate = max(1, min(int(bytes_per_second), 2**31 - 1))
    connection.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, rate)
