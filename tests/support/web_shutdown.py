"""Stop a metrics server without waiting half a second for its next poll, which adds up in large tables."""

import socket
from contextlib import suppress
from socketserver import BaseServer


def shutdown_at_once(server: BaseServer) -> None:
    """Do what `server.shutdown()` does, and wake the server's thread with a connection."""
    server._BaseServer__shutdown_request = True
    with suppress(OSError):
        socket.create_connection(server.server_address[:2], timeout=1).close()
    BaseServer.shutdown(server)
