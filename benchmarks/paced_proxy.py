"""A proxy for plain HTTP that limits each connection's rate, as S3 does, and records when bytes passed."""

import socket
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate
from socketserver import ThreadingTCPServer
from typing import Any

CHUNK_BYTES = 128 << 10
CATCH_UP_SECONDS = 0.02  # A thread that wakes late may make up for this much.
BULK_BYTES = 256 << 10  # Smaller transfers are listings, manifests and snapshots.


@dataclass
class Transfer:
    """One request or response, with the times of its first and last byte."""

    source: socket.socket
    first: float
    last: float
    size: int = 0


class PacedProxy(ThreadingTCPServer):
    """A proxy for a local port, with `rate` bytes per second and a thread for each direction of each connection."""

    daemon_threads = True
    request_queue_size = 1024

    def __init__(self, port: int, rate: float) -> None:
        super().__init__(("127.0.0.1", 0), self._connect)
        self.endpoint = f"http://127.0.0.1:{self.server_address[1]}"
        self._port = port
        self._rate = rate
        self._connections: list[list[Transfer]] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def traffic(self) -> dict[str, float]:
        """Return all bytes, the seconds from the first to the last byte of bulk transfers, and the most at once."""
        transfers = [transfer for connection in self._connections for transfer in connection]
        bulk = [transfer for transfer in transfers if transfer.size >= BULK_BYTES]
        edges = sorted(edge for transfer in bulk for edge in ((transfer.first, 1), (transfer.last, -1)))
        return {
            "bytes": sum(transfer.size for transfer in transfers),
            "window": edges[-1][0] - edges[0][0] if edges else 0.0,
            "connections": max(accumulate(change for _, change in edges), default=0),
        }

    def _connect(self, client: socket.socket, *_: Any) -> Any:
        transfers: list[Transfer] = []
        self._connections.append(transfers)
        with socket.create_connection(("127.0.0.1", self._port)) as server:
            responses = threading.Thread(target=self._forward, args=(server, client, transfers), daemon=True)
            responses.start()
            self._forward(client, server, transfers)
            responses.join()

    def _forward(self, source: socket.socket, target: socket.socket, transfers: list[Transfer]) -> None:
        buffer = memoryview(bytearray(CHUNK_BYTES))
        due = 0.0
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while size := source.recv_into(buffer):
                now = time.monotonic()
                if not transfers or transfers[-1].source is not source:
                    transfers.append(Transfer(source, now, now))
                due = max(due, now - CATCH_UP_SECONDS) + size / self._rate
                time.sleep(max(0.0, due - now))
                transfers[-1].size += size
                transfers[-1].last = time.monotonic()
                target.sendall(buffer[:size])
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
