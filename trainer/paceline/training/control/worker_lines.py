"""Connections on which a server or the coordinator sends unsolicited messages to workers."""

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from paceline.base.transport.channel import Channel, wait_for_bytes
from paceline.base.transport.frames import FrameKind, Header
from paceline.base.transport.messages import Message
from paceline_core.errors import PeerLost


class WorkerLines:
    """A server's connections for sending unsolicited messages, one for each worker.

    `news` is notified when a connection ends.

    Each connection's own thread registers it, and any thread may send.
    """

    def __init__(self) -> None:
        self.news = threading.Condition()
        self._open: dict[int, Channel] = {}
        self._send_lock = threading.Lock()  # A channel must be used by one thread at a time.

    @property
    def workers(self) -> set[int]:
        """Return the connected workers. The caller must hold `news`."""
        return set(self._open)

    def serve(self, channel: Channel, hello: Header, _: dict[str, Any]) -> None:
        """Keep a worker's connection open until it ends. The worker sends nothing."""
        with self.kept(hello.worker, channel):
            channel.reply(FrameKind.READY)
            wait_for_bytes(channel)

    @contextmanager
    def kept(self, worker: int, channel: Channel) -> Iterator[None]:
        """Register a worker's connection for the duration of the context."""
        with self.news:
            self._open[worker] = channel
        try:
            yield
        finally:
            with self.news:
                if self._open.get(worker) is channel:
                    del self._open[worker]
                self.news.notify_all()

    def send(self, message: Message, workers: Iterable[int] | None = None) -> None:
        """Send a message to `workers`, or to all by default. Disconnected workers are skipped."""
        with self.news:
            wanted = self._open if workers is None else workers
            channels = [self._open[worker] for worker in wanted if worker in self._open]
        with self._send_lock:
            for channel in channels:
                with suppress(PeerLost):
                    channel.reply(FrameKind.WAITING, message)
