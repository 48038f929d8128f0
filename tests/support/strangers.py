"""Peers with valid and invalid certificates and claimed roles, for authorization tests."""

import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from paceline.base.transport import endpoint
from paceline.base.transport.channel import Channel
from paceline.base.transport.connections import CONNECTIONS
from paceline.base.transport.frames import BULK, FrameKind, Header
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.metrics import Instruments
from paceline_core.errors import PacelineError
from tests.support.inprocess import ID

TRAINING, ANOTHER_TRAINING = bytes.fromhex(ID), bytes(16)


@dataclass(frozen=True)
class Stranger:
    """`certificate` is a folder, or None for a connection without TLS; `says` is the role in the HELLO."""

    name: str
    certificate: str | None
    says: str
    ordinal: int
    training: bytes = TRAINING
    asks_nobody: bool = False  # takes any server, and shows its own certificate only if it has one


def strangers(tls: bool) -> list[Stranger]:
    """Return the peers to test: worker 0 and server 1 are valid, and ordinal 2 does not exist."""
    if not tls:
        return [
            Stranger("worker", None, "worker", 0),
            Stranger("server", None, "server", 1),
            Stranger("worker that there is not", None, "worker", 2),
            Stranger("server that there is not", None, "server", 2),
            Stranger("worker of another training", None, "worker", 0, ANOTHER_TRAINING),
            Stranger("server of another training", None, "server", 1, ANOTHER_TRAINING),
            Stranger("nobody", None, "nobody", 0),
        ]
    return [
        Stranger("worker", "worker-0", "worker", 0),
        Stranger("server", "ps-1", "server", 1),
        Stranger("worker that there is not", "worker-2", "worker", 2),
        Stranger("server that there is not", "ps-2", "server", 2),
        Stranger("worker that says another", "worker-0", "worker", 1),
        Stranger("server that says another", "ps-0", "server", 1),
        Stranger("worker that says server", "worker-1", "server", 1),
        Stranger("server that says worker", "ps-0", "worker", 0),
        Stranger("worker of another training", "another/worker-0", "worker", 0, asks_nobody=True),
        Stranger("server of another training", "another/ps-1", "server", 1, asks_nobody=True),
        Stranger("nobody, without TLS", None, "worker", 0),
        Stranger("nobody, without a certificate", "", "worker", 0, asks_nobody=True),
    ]


def may_open(stranger: Stranger, channel: str, tls: bool) -> bool:
    """Return whether `CONNECTIONS` in paceline/base/transport/connections.py allows this peer the channel."""
    kind = CONNECTIONS.get(channel)
    known = stranger.ordinal < 2 and stranger.training == TRAINING and not stranger.asks_nobody
    own = f"{'worker' if stranger.says == 'worker' else 'ps'}-{stranger.ordinal}"
    proved = stranger.certificate == own if tls else True
    return kind is not None and known and proved and kind.role == stranger.says


def connect(stranger: Stranger, address: str, credentials: Path) -> Channel:
    """Connect as this peer, raising PacelineError or OSError if the handshake fails."""
    if not stranger.asks_nobody:
        folder = None if stranger.certificate is None else str(credentials / stranger.certificate)
        return endpoint.connect(address, stranger.training, "ps-0", folder, 0, 10)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if stranger.certificate:
        folder = str(credentials / stranger.certificate)
        context.load_cert_chain(f"{folder}/cert.pem", f"{folder}/key.pem")
    plain = endpoint.connect(address, stranger.training, "ps-0", None, 0, 10)
    return Channel(context.wrap_socket(plain.connection), stranger.training, "ps-0", 10)


def hello(stranger: Stranger) -> Header:
    return Header(FrameKind.HELLO, stranger.training, worker=stranger.ordinal)


def send(channel: Channel, header: Header) -> None:
    """A frame with the smallest payload."""
    channel.send(header, (memoryview(b"" if header.kind in BULK else b"{}"),))


def answers(channel: Channel) -> bool:
    """Return whether the server sends a frame instead of closing the connection."""
    try:
        channel.header()
    except (PacelineError, EOFError):
        return False
    return True


def counted(instruments: Instruments) -> dict[str, float]:
    """Return the number of refused connections, by reason."""
    samples: Iterator[object] = (s for family in instruments.collect() for s in family.samples)
    return {s.labels["reason"]: s.value for s in samples if s.name == metrics.PEERS_REJECTED.name}  # type: ignore[attr-defined]
