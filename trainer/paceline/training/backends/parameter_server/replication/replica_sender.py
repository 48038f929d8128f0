"""Send each update of this server's shard to its replica on the next server, before it is applied here.

Gradients are sent, and not results. With Adam, the results are three times larger. They would also arrive after the
update, so a loss could leave shards at different versions with no way back.
"""

import logging
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

from paceline.base.transport import endpoint
from paceline.base.transport.channel import Channel
from paceline.base.transport.connections import SERVER
from paceline.base.transport.frames import FrameKind, Header
from paceline.base.transport.messages import Hello
from paceline.training.backends.parameter_server.replication import replica_frames
from paceline.training.backends.parameter_server.replication.replica_frames import SharedState, SnapshotCopy, WorkerLeft
from paceline.training.backends.parameter_server.server.executor import Executor
from paceline.training.backends.parameter_server.server.gradient_norm import REPLICATED, Key
from paceline.training.backends.parameter_server.server.prepared_update import Interrupted, PreparedUpdate
from paceline_core.errors import PeerLost, ProtocolError
from paceline_core.lifecycle.launch import ProcessSettings

RETRY_SECONDS = 0.1
log = logging.getLogger("paceline")
CLOSE_SECONDS = 1.0  # The wait for an interrupted exchange to end.
Exchange = Callable[[Channel, Header], None]


class ReplicaConnection:
    """One connection to the next server, reopened when it breaks. `interrupt` ends every wait.

    One sending thread makes the exchanges, and the server's main thread interrupts them.
    """

    def __init__(self, launch: ProcessSettings) -> None:
        self._launch = launch
        self._training = bytes.fromhex(launch.training_id)
        self._next = (launch.ordinal + 1) % launch.spec.server.replicas
        self._head = Header(FrameKind.REPLICA, self._training, worker=launch.ordinal)
        self._channel: Channel | None = None
        self._interrupted = threading.Event()
        self._using = threading.Lock()  # Held during an exchange.

    def exchange(self, send: Exchange) -> int:
        """Call `send`, wait for the acknowledgement, and return the number of bytes sent.

        Raises Interrupted, PeerLost, ProtocolError.
        """
        with self._using:
            return self._persist(send, time.monotonic() + self._launch.step_limit)

    def _persist(self, send: Exchange, limit: float) -> int:
        while not self._interrupted.is_set():
            try:
                return self._once(send)
            except (PeerLost, ProtocolError) as error:
                self._drop()
                cut = isinstance(error, PeerLost) or error.reason == "truncated"
                if self._interrupted.is_set():
                    break
                if not cut or error.from_peer or time.monotonic() > limit:
                    raise
            self._interrupted.wait(RETRY_SECONDS)
        raise Interrupted

    def interrupt(self) -> None:
        """Stop sending, because a server was lost."""
        self._interrupted.set()
        channel = self._channel
        if channel is not None:
            channel.end()
        if self._using.acquire(timeout=CLOSE_SECONDS):
            self._drop()
            self._using.release()

    def _once(self, send: Exchange) -> int:
        if self._channel is None:
            self._channel = self._open()
            if self._interrupted.is_set():
                raise Interrupted
        before = self._channel.sent
        send(self._channel, self._head)
        self._channel.control(FrameKind.READY)
        return self._channel.sent - before

    def _open(self) -> Channel:
        launch = self._launch
        channel = endpoint.connect(
            launch.servers[self._next], self._training, f"ps-{self._next}", launch.tls, 0.0, launch.step_limit
        )
        channel.introduce(Header(FrameKind.HELLO, self._training, worker=launch.ordinal), Hello(SERVER, "replica"))
        return channel

    def _drop(self) -> None:
        if self._channel is not None:
            self._channel.close()
        self._channel = None


@dataclass(eq=False, repr=False)
class ReplicaSender:
    """The sender of all optimizer groups' updates. `agree` blocks until every server has replicated an update.

    `shared` returns the worker state to send with each update, and `sent` is called with the payload size in bytes.
    Each executor thread sends its own group's updates, and the main thread may interrupt them.
    """

    launch: ProcessSettings
    agree: Callable[[Key], object]
    shared: Callable[[], SharedState]
    sent: Callable[[int], None]

    def __post_init__(self) -> None:
        self._connections: dict[int, ReplicaConnection] = {}
        self._known_firsts: Mapping[str, str] | None = None  # The first values that the replica already has.
        self._interrupted = False
        self._lock = threading.Lock()

    def replicate(self, group: int, executor: Executor, update: PreparedUpdate) -> None:
        """Replicate an update, and wait until every shard has done so. Raises Interrupted, PeerLost, ProtocolError."""
        connection = self._of(group)
        if not executor.is_replicated:
            connection.exchange(
                lambda channel, head: replica_frames.send_all(
                    channel, head, group, executor.shard, executor.untrained, executor.version
                )
            )
        shared = self.shared()
        if (firsts := shared.firsts) == self._known_firsts:
            shared = SharedState(None, shared.unrepeatable)
        self.sent(
            connection.exchange(
                lambda channel, head: replica_frames.send_update(channel, head, group, executor.shard, update, shared)
            )
        )
        self._known_firsts = firsts
        self.agree((group, update.version, REPLICATED))

    def interrupt(self) -> None:
        """Stop sending because a server was lost, and raise Interrupted in waiting threads."""
        with self._lock:
            self._interrupted = True
            connections = list(self._connections.values())
        for connection in connections:
            connection.interrupt()

    def _of(self, group: int) -> ReplicaConnection:
        with self._lock:
            if self._interrupted:
                raise Interrupted
            if group not in self._connections:
                self._connections[group] = ReplicaConnection(self.launch)
            return self._connections[group]


class SnapshotSender:
    """Shard 0's background sender of worker snapshots to the next server. Only each worker's newest is sent.

    Report connections' threads queue them, and the `snapshots` thread sends.
    """

    def __init__(self, launch: ProcessSettings) -> None:
        self._connection = ReplicaConnection(launch)
        self._waiting: dict[tuple[type, int], tuple[SnapshotCopy | WorkerLeft, bytes]] = {}
        self._news = threading.Condition()
        self._ended = False
        threading.Thread(target=self._run, name="snapshots", daemon=True).start()

    def store(self, header: Header, data: bytes) -> None:
        """Queue a worker's snapshot. Empty `data` means that no replacement can resume from its snapshots."""
        self._put(SnapshotCopy(header.worker, header.incarnation, header.step, header.bucket), data)

    def left(self, worker: int, data: bytes) -> None:
        """Queue the final state of a worker that has finished."""
        self._put(WorkerLeft(worker), data)

    def interrupt(self) -> None:
        """Stop sending."""
        with self._news:
            self._ended = True
            self._news.notify_all()
        self._connection.interrupt()

    def _put(self, message: SnapshotCopy | WorkerLeft, data: bytes) -> None:
        with self._news:
            self._waiting[type(message), message.worker] = message, data
            self._news.notify_all()

    def _run(self) -> None:
        try:
            while True:
                with self._news:
                    self._news.wait_for(lambda: self._waiting or self._ended)
                    if self._ended:
                        return
                    _, (message, data) = self._waiting.popitem()
                self._connection.exchange(partial(_send, message=message, data=data))
        except (Interrupted, PeerLost, ProtocolError):
            pass  # The executors' connections report a lost server.
        except Exception as error:
            log.warning("stopped replicating worker snapshots to the next server: %r", error)


def _send(channel: Channel, head: Header, message: SnapshotCopy | WorkerLeft, data: bytes) -> None:
    kind = FrameKind.KEPT if isinstance(message, SnapshotCopy) else FrameKind.SNAPSHOT
    channel.send_json(head, message)
    channel.send(Header(kind, head.training, worker=head.worker), (memoryview(data),))
