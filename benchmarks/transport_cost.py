"""CPU seconds that both ends together spend on a gigabyte over loopback, beside the floors: bare sockets and the cipher.

TLS costs more than its cipher, because OpenSSL copies and sends each 16 KiB record separately. Batching the system
calls in Python gains nothing.
"""

import multiprocessing
import os
import socket
import statistics
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from paceline.base.transport import endpoint, listening
from paceline.base.transport.frames import FrameKind, Header
from paceline.base.transport.tls_contexts import ServerContext, client_context
from paceline_credentials import files as credential_files
from paceline_credentials import host_name

REPEATS = 3
BLOCK_BYTES = 4 << 20
BLOCKS = 128
TRAINING = bytes(16)


def cipher() -> None:
    """Encrypt and decrypt with AES-256-GCM, which OpenSSL prefers in TLS 1.3."""
    suite = Cipher(algorithms.AES(bytes(32)), modes.GCM(bytes(12)))
    data = bytes(BLOCK_BYTES)
    out = bytearray(BLOCK_BYTES + 16)
    for context in (suite.encryptor(), suite.decryptor()):
        for _ in range(BLOCKS):
            context.update_into(data, out)


def sockets(credentials: Path | None) -> None:
    """Send the blocks through Python's own sockets, with `ssl` if there are credentials."""

    def send(address: str) -> None:
        connection = socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2])))
        if credentials:
            context = client_context(str(credentials / "worker-0"))
            connection = context.wrap_socket(connection, server_hostname=host_name("ps-0"))
        data = bytearray(BLOCK_BYTES)
        with connection:
            for _ in range(BLOCKS):
                connection.sendall(data)

    def receive(connection: socket.socket) -> None:
        if credentials:
            connection = ServerContext(str(credentials / "ps-0")).newest().wrap_socket(connection, server_side=True)
        data = bytearray(BLOCK_BYTES)
        with connection:
            while connection.recv_into(data):
                pass

    transfer(send, receive)


def channels(credentials: Path | None) -> None:
    """Send the blocks as Paceline's frames, with TLS if there are credentials."""

    def send(address: str) -> None:
        folder = str(credentials / "worker-0") if credentials else None
        channel = endpoint.connect(address, TRAINING, "ps-0", folder, 10, 60)
        data = memoryview(bytearray(BLOCK_BYTES))
        for _ in range(BLOCKS):
            channel.send(Header(FrameKind.PUSH, TRAINING), (data,))
        channel.close()

    def receive(connection: socket.socket) -> None:
        context = ServerContext(str(credentials / "ps-0")) if credentials else None
        channel, _ = endpoint.shake_hands(endpoint.secured(connection, context), TRAINING)
        data = memoryview(bytearray(BLOCK_BYTES))
        for _ in range(BLOCKS):
            channel.into(channel.header(), data)
        channel.close()

    transfer(send, receive)


def transfer(send: Callable[[str], None], receive: Callable[[socket.socket], None]) -> None:
    """Run the two ends of one connection, each in its own process."""
    with listening.listen("127.0.0.1:0") as listener:
        sender = multiprocessing.get_context("fork").Process(target=send, args=(endpoint.address_of(listener),))
        sender.start()
        listener.settimeout(60)
        receive(listener.accept()[0])
        sender.join()
    if sender.exitcode:
        raise RuntimeError(f"the sender failed with exit code {sender.exitcode}")


def cost(work: Callable[[], None]) -> float:
    """Return the CPU seconds of `work` for each gigabyte."""
    start = sum(os.times()[:4])  # User and system time, of this process and of its children.
    work()
    return (sum(os.times()[:4]) - start) / (BLOCKS * BLOCK_BYTES / 1e9)


def rows() -> Iterator[str]:
    """The table, one line at a time."""
    yield "| transport | CPU s/GB |"
    yield "|---|---|"
    with tempfile.TemporaryDirectory() as name:
        credentials = Path(name)
        credential_files.write(credentials, "bench", ["ps-0"], 1)
        transports: dict[str, Callable[[], None]] = {
            "bare sockets": partial(sockets, None),
            "AES-256-GCM alone": cipher,
            "Python's ssl sockets": partial(sockets, credentials),
            "Paceline, Insecure": partial(channels, None),
            "Paceline, TLS": partial(channels, credentials),
        }
        for label, work in transports.items():
            yield f"| {label} | {statistics.median(cost(work) for _ in range(REPEATS)):.2f} |"
