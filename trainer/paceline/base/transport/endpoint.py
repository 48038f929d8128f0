"""Listen, connect, and identify a peer by its certificate."""

import ipaddress
import select
import socket
import ssl
import time
from typing import Any

from paceline.base.transport.channel import Channel
from paceline.base.transport.listening import host_and_port
from paceline.base.transport.tls_contexts import ServerContext, client_context
from paceline_core.errors import ProtocolError, Unreachable
from paceline_core.lifecycle import limits
from paceline_credentials import host_name

# The pause between attempts is a share of the time waited so far, within these bounds. In a cluster, each attempt at a
# name that does not exist yet costs about ten DNS queries.
RETRY_SECONDS = 0.05
LONGEST_RETRY_SECONDS = 2.0
RETRY_SHARE = 0.05
MOVED_SECONDS = 1.0  # The pause before retrying an address at which a different process answered.
# The query VALIDATE and its magic number, from torch/csrc/distributed/c10d/TCPStoreBackend.hpp.
TORCH_STORE = b"\0" + (0x3C85F7CE).to_bytes(4, "little")
FIRST_BYTES_MILLISECONDS = 200
HANDSHAKE_SECONDS = 10.0


def address_of(listener: socket.socket) -> str:
    """Return the listener's address as `host:port`."""
    host, port = listener.getsockname()[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def connect(
    address: str,
    training: bytes,
    peer: str,
    tls: str | None,
    connect_timeout: float,
    timeout: float,
    moves: bool = False,
) -> Channel:
    """Connect to `host:port`, retrying for `connect_timeout` seconds. Raises Unreachable.

    With TLS, the server's certificate must name `peer`, for example ps-0. Set `moves` if the peer can change its
    address, so that another process may answer at the old one for a while. That process is sent nothing, and the
    connection is retried. The same holds for any host name, which a DNS cache may still resolve to an earlier pod.
    """
    start = time.monotonic()
    limit = start + connect_timeout
    while True:
        try:
            raw = socket.create_connection(host_and_port(address), timeout=HANDSHAKE_SECONDS)
            return _channel(raw, tls, training, peer, timeout)
        except ssl.SSLCertVerificationError as error:
            if not (moves or _has_host_name(address)) or time.monotonic() > limit:
                raise Unreachable(
                    f"the process at {address} has no certificate for {peer} of this training: {error.verify_message}"
                ) from error
            time.sleep(MOVED_SECONDS)
        except OSError as error:
            if time.monotonic() > limit:
                raise Unreachable(
                    f"cannot reach {peer} at {address} after {limits.words(connect_timeout)}: {error}"
                ) from error
            time.sleep(retry_pause(time.monotonic() - start))


def retry_pause(waited: float) -> float:
    """Return the seconds until the next attempt to connect, after trying for `waited` seconds."""
    return min(max(RETRY_SECONDS, RETRY_SHARE * waited), LONGEST_RETRY_SECONDS)


def secured(raw: socket.socket, tls: ServerContext | None) -> socket.socket:
    """Wrap an accepted connection in TLS, if enabled, without reading from it. Raises ProtocolError."""
    try:
        if tls is None:
            return raw
        return tls.newest().wrap_socket(raw, server_side=True, do_handshake_on_connect=False)
    except (OSError, ValueError) as error:  # The connection has already ended.
        raw.close()
        raise ProtocolError("no_credential", f"no connection: {error}") from error


def is_torch_store(connection: socket.socket) -> bool:
    """Return True if an accepted connection starts as torch's TCPStore does. Nothing is read from it."""
    try:
        poll = select.poll()
        poll.register(connection, select.POLLIN)
        is_readable = bool(poll.poll(FIRST_BYTES_MILLISECONDS))
        # This bypasses TLS, whose handshake has not begun.
        return is_readable and socket.socket.recv(connection, len(TORCH_STORE), socket.MSG_PEEK) == TORCH_STORE
    except (OSError, ValueError):
        return False


def shake_hands(connection: socket.socket, training: bytes) -> tuple[Channel, frozenset[str] | None]:
    """Return a channel for an accepted connection, and the names in the peer's certificate (None without TLS).

    Raises ProtocolError.
    """
    connection.settimeout(HANDSHAKE_SECONDS)
    try:
        if not isinstance(connection, ssl.SSLSocket):
            return Channel(connection, training, "a peer", HANDSHAKE_SECONDS), None
        connection.do_handshake()
        certificate = connection.getpeercert() or {}
        alternatives: Any = certificate.get("subjectAltName", ())
        names = frozenset(str(value) for kind, value in alternatives if kind == "DNS")
        return Channel(connection, training, "a peer", HANDSHAKE_SECONDS), names
    except (OSError, ValueError) as error:
        raise ProtocolError("no_credential", f"no connection: {error}") from error


def _has_host_name(address: str) -> bool:
    try:
        ipaddress.ip_address(host_and_port(address)[0])
    except ValueError:
        return True
    return False


def _channel(raw: socket.socket, tls: str | None, training: bytes, peer: str, timeout: float) -> Channel:
    secure = raw
    try:
        if tls is not None:
            secure = client_context(tls).wrap_socket(raw, server_hostname=host_name(peer))
        return Channel(secure, training, peer, timeout)
    except BaseException:
        secure.close()
        raw.close()
        raise
