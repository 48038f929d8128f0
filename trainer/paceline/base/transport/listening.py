"""Open a listening socket. This needs no TLS library."""

import socket

BACKLOG = 512


def listen(address: str) -> socket.socket:
    """Return a listening socket for `host:port`, or the inherited one named by `fd:N`.

    `[::]:port` listens on all addresses of this machine, both IPv4 and IPv6 where available.
    """
    if address.startswith("fd:"):
        return socket.socket(fileno=int(address[3:]))
    host, port = host_and_port(address)
    if host == "::":
        if socket.has_dualstack_ipv6():
            return socket.create_server((host, port), family=socket.AF_INET6, backlog=BACKLOG, dualstack_ipv6=True)
        host = "0.0.0.0"
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server((host, port), family=family, backlog=BACKLOG)


def host_and_port(address: str) -> tuple[str, int]:
    """Split `host:port`. An IPv6 address is written in brackets."""
    host, _, port = address.rpartition(":")
    return host.removeprefix("[").removesuffix("]"), int(port)
