"""A run's listening sockets. The runner binds them, so that a port in use is reported before any process starts."""

import errno
import itertools
import os
import socket
import sys
from contextlib import suppress

from paceline_core.errors import SpecError

HOST = "127.0.0.1"
# These keep the listeners of gloo, NCCL and torch's RPC on the loopback interface.
INTERFACES = dict.fromkeys(
    ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "TP_SOCKET_IFNAME"), "lo0" if sys.platform == "darwin" else "lo"
)
# These are below the ephemeral ports, so the system gives none of them to a connection or to a bind to port 0.
UNASSIGNED_PORTS = range(10000, 29000)
PORTS_PER_PROCESS = 7
# Processes that run at the same time begin at different ports.
_next_index = itertools.count(os.getpid() * PORTS_PER_PROCESS)


def bind(port: int, option: str) -> socket.socket:
    """Return an inheritable listening socket on `port`, or on any port for 0. Raises SpecError naming `option`."""
    try:
        listener = socket.create_server((HOST, port), backlog=512)
    except OSError as error:
        if error.errno in (errno.EADDRINUSE, errno.EACCES):
            why = "is in use" if error.errno == errno.EADDRINUSE else "needs privileges"
            raise SpecError([f"{option}: port {port} {why}; choose another, or omit {option}"]) from None
        raise
    except OverflowError:
        raise SpecError([f"{option}: {port} is not a port; the maximum is 65535"]) from None
    listener.set_inheritable(True)
    return listener


def rebind(port: int) -> socket.socket:
    """Return a listening socket on a previously used port, or on any free port if that one is now taken."""
    try:
        return bind(port, "")
    except SpecError:
        return bind(0, "")


def address(listener: socket.socket) -> str:
    """Return the socket's address as host:port."""
    return f"{HOST}:{listener.getsockname()[1]}"


def unused_port() -> int:
    """Return a free port for a program that binds it itself, perhaps many seconds later. Raises SpecError."""
    for index in itertools.islice(_next_index, len(UNASSIGNED_PORTS)):
        port = UNASSIGNED_PORTS[index % len(UNASSIGNED_PORTS)]
        with suppress(SpecError), bind(port, ""):
            return port
    raise SpecError([f"all ports from {UNASSIGNED_PORTS[0]} to {UNASSIGNED_PORTS[-1]} are in use; free one of them"])
