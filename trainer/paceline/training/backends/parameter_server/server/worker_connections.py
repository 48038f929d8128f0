"""The connections (lanes) over which workers send gradients and receive parameters.

This module does the I/O and the waiting. lane.py has the rules: which frames are valid, what they change, and how they
are answered.

The acceptor calls `WorkerConnections.serve` in a new thread for each connection. It checks the worker's model against
worker 0's, gets the optimizer group's executor, and replies READY. `WorkerConnection.run` then reads frames until the
connection closes. The lane whose JOIN or COMMIT completes a request passes it to `Ordering`. Every lane of that worker
then waits for the outcome, and sends it with its own buckets of parameters. If the wait may rightly exceed the timeout,
for example while a replacement starts, the lane sends WAITING keepalives.

A worker may reconnect before this server has noticed that the old connection is broken. So a new connection closes the
previous one of its lane, waits until that one's thread has stopped writing into the shard's buffers, and forgets the
lane's COMMIT. The worker then sends the lane's part of the push again.

The `IncomingPush` and the outcome outlive the connections. The other lanes' buckets therefore stay valid, and a push
that was already complete is answered again without being applied again. A closed connection is only recorded in
`Membership`, which decides later whether the worker is lost.
"""

import os
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import wait
from dataclasses import dataclass
from typing import Any

from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import UNREADABLE, FrameKind, Header
from paceline.base.transport.messages import MAX_OPTIMIZER_GROUPS, parse
from paceline.diagnosis.telemetry import metrics
from paceline.training.backends.parameter_server.messages import LaneHello, LaneReady, PushEnd
from paceline.training.backends.parameter_server.row_codec import SECONDS
from paceline.training.backends.parameter_server.server import memory_budget, resources
from paceline.training.backends.parameter_server.server.executor import Executor
from paceline.training.backends.parameter_server.server.incoming_push import IncomingPush
from paceline.training.backends.parameter_server.server.lane import Lane, LaneRequest
from paceline.training.backends.parameter_server.server.ordering import Ordering
from paceline.training.backends.parameter_server.server.outcomes import LaneOutcome, waited_for
from paceline.training.backends.parameter_server.server.row_history import RowHistory
from paceline.training.backends.parameter_server.server.shard import Shard
from paceline.training.backends.parameter_server.server.table_shard import TableShard
from paceline.training.control.membership import PRESENCE_SECONDS
from paceline.training.control.plane import ControlPlane
from paceline.training.model.signature import Signature
from paceline_core.errors import PeerLost, ProtocolError
from paceline_core.lifecycle.launch import ProcessSettings


def new_shard(launch: ProcessSettings, signature: Signature, ordinal: int) -> Shard:
    """Build a server's shard of a model."""
    server = launch.spec.server
    bucket_bytes = launch.spec.gradients.bucket_bytes
    threads = resources.threads(os.environ)
    device = resources.device(os.environ, launch.ordinal)
    return Shard(signature, ordinal, server.replicas, bucket_bytes, server.optimizers, device, threads)


def own_shard(
    launch: ProcessSettings, signature: Signature, others: Sequence[Signature]
) -> tuple[Shard, TableShard | None]:
    """Build this server's shard of a model and of its embedding tables.

    Raises ProtocolError. `others` are the models that the server already holds, with which the shard must fit in
    memory.
    """
    try:
        memory_budget.check(launch, [*others, signature], resources.device(os.environ, launch.ordinal))
        return new_shard(launch, signature, launch.ordinal), _new_tables(launch, signature)
    except (*UNREADABLE, RuntimeError, MemoryError) as error:  # From the optimizer. A custom one may raise other types.
        raise ProtocolError("bad_payload", f"cannot build a shard from the model signature: {error}") from error


def _new_tables(launch: ProcessSettings, signature: Signature) -> TableShard | None:
    if not signature.tables:
        return None
    history = None if launch.spec.knobs.waits_for_all else RowHistory(launch.world_size)
    return TableShard(signature, launch.ordinal, launch.spec.server.replicas, resources.threads(os.environ), history)


class WorkerConnections:
    """All worker connections of one shard. Each complete push goes to `ordering`.

    Each optimizer group (one call of paceline.distribute) has its own connections, and the executor that `executor_for`
    returns. Each connection's thread runs `serve`.
    """

    def __init__(
        self, plane: ControlPlane, ordering: Ordering, executor_for: Callable[[int, Signature], Executor]
    ) -> None:
        self.launch = plane.launch
        self.membership = plane.membership
        self.statistics = plane.statistics
        self.metrics = plane.metrics
        self.ordering = ordering
        self._executor_for = executor_for
        self.count = self.launch.spec.gradients.connections
        self._incoming: dict[tuple[int, int], IncomingPush] = {}
        self._open: dict[tuple[int, int, int], Channel] = {}
        self._lock = threading.Lock()

    def serve(self, channel: Channel, hello: Header, request: dict[str, Any]) -> None:
        """Serve one connection until the worker closes it."""
        introduction = parse(request, LaneHello)
        signature = introduction.model()
        number = introduction.lane
        group = introduction.group
        if not 0 <= number < self.count:
            raise ProtocolError("bad_channel", f"lane {number} is out of range: there are {self.count}")
        if not 0 <= group < MAX_OPTIMIZER_GROUPS:
            raise ProtocolError(
                "bad_channel", f"optimizer group {group} is out of range: the limit is {MAX_OPTIMIZER_GROUPS}"
            )
        self.membership.check_not_refused(hello.worker, hello.incarnation)
        self.membership.connected(hello.worker, hello.incarnation)
        try:
            executor = self._executor_for(group, self.membership.agree(hello.worker, signature, channel, group))
            incoming = self._replace(group, hello.worker, number, channel, len(executor.shard.buckets))
            channel.set_timeout(self.launch.step_limit)
            channel.reply(FrameKind.READY, LaneReady(executor.has_parameters, executor.is_restoring))
            lane = Lane(self.launch, executor, incoming, hello.worker, number, introduction.tables)
            WorkerConnection(self, group, executor, channel, lane, incoming.connection_locks[number]).run()
        finally:
            self.membership.disconnected(hello.worker)

    def _replace(self, group: int, worker: int, number: int, channel: Channel, buckets: int) -> IncomingPush:
        """Register a new connection for a lane, and return the worker's incoming push.

        The lane's previous connection is closed, and this waits until its thread has stopped writing into the buffers.
        """
        with self._lock:
            incoming = self._incoming.setdefault((group, worker), IncomingPush(buckets, self.count))
            before = self._open.get((group, worker, number))
            self._open[group, worker, number] = channel
        if before is not None:
            before.close()
        with incoming.connection_locks[number]:
            incoming.restart(number)
            return incoming


@dataclass(eq=False)
class WorkerConnection:
    """The I/O of one lane: it reads frames for its `Lane`, waits for outcomes, and sends the replies."""

    connections: WorkerConnections
    group: int
    executor: Executor
    channel: Channel
    lane: Lane
    receiving: threading.Lock  # Held while data arrives, so that a successor knows when the writing has stopped.
    _counted: tuple[int, int] = (0, 0)

    def run(self) -> None:
        """Handle frames until the worker closes the connection."""
        while True:
            header = self.channel.header(idle=True)
            match header.kind:
                case FrameKind.JOIN:
                    self.channel.json(header)
                    with self.receiving:
                        request = self.lane.join(header)
                    self._reply(request, self.connections.launch.start_limit)
                case FrameKind.PULL:
                    self._send_rows(header)
                case FrameKind.COMMIT:
                    self._commit(header)
                case FrameKind.ASK_STATE:
                    self._send_state(header)
                case _:
                    self._receive(header)

    def _receive(self, header: Header) -> None:
        with self.receiving:
            if (sink := self.lane.sink(header)) is None:
                self.channel.skip(header)
            else:
                self.channel.into(header, sink.buffer)
                sink.filled()

    def _send_rows(self, header: Header) -> None:
        self.channel.into(header, self.lane.pull_buffer(header))
        began = time.perf_counter()
        count, rows = self.lane.pull(header)
        seconds = time.perf_counter() - began
        self.channel.send(Header(FrameKind.ROWS, self.channel.training), (memoryview(SECONDS.pack(seconds)), rows))
        self.connections.metrics.observe(metrics.PULL, seconds)
        self.connections.metrics.add(metrics.ROWS, count, "pulled")

    def _send_state(self, header: Header) -> None:
        self.channel.skip(header)
        state = self.executor.optimizer_state()
        timeout = self.connections.launch.step_limit
        limit = time.monotonic() + timeout
        while not wait([state], min(PRESENCE_SECONDS, timeout)).done:
            if self.executor.waits_for_storage:
                self.channel.reply(FrameKind.WAITING)
                limit = time.monotonic() + timeout
            if time.monotonic() > limit:
                raise PeerLost("the server timed out while collecting its optimizer state")
        self.channel.send(Header(FrameKind.STATE, self.channel.training), (memoryview(state.result()),))

    def _commit(self, header: Header) -> None:
        request = self.lane.commit(header, self.channel.message(header, PushEnd))
        if request is None:
            self.channel.reply(FrameKind.READY)
            return
        if request.rows:
            self.connections.metrics.add(metrics.ROWS, request.rows, "pushed")
        self._reply(request, self.connections.launch.step_limit)

    def _outcome(self, key: tuple[int, int], timeout: float) -> LaneOutcome:
        """Wait for the outcome of a push or join.

        The timeout is suspended while a lost worker's replacement is starting, while other workers keep making local
        steps, and while the servers load a checkpoint or save their tables. If updates do not need all workers, the
        first timeout drops the silent ones instead of failing. A join always waits for all workers.

        Shard 0 limits the wait for a replacement (Membership.not_replaced). If updates need all workers, followers
        leave the timeout to shard 0 too, because only it knows of every loss.
        """
        knobs = self.connections.launch.spec.knobs
        waits = knobs.replacement_resumes_step or knobs.local is not None
        follows = self.connections.launch.ordinal > 0
        timeout_here = timeout + (5 if follows else 0)
        limit = time.monotonic() + timeout_here
        needs_all = knobs.waits_for_all or not key[1]
        while True:
            if outcome := self.executor.outcomes.wait(self.lane.worker, *key, min(PRESENCE_SECONDS, timeout_here)):
                return outcome
            if self.channel.is_broken():
                raise PeerLost(f"{self.channel.peer} is gone")
            if self.executor.waits_for_storage or (waits and (follows or self._others_are_active(timeout))):
                self.channel.reply(FrameKind.WAITING)
                limit = time.monotonic() + timeout_here
            if time.monotonic() < limit:
                continue
            if needs_all:
                raise waited_for(self.connections.ordering.waiting_for(self.group), timeout)
            needs_all = True
            limit = time.monotonic() + timeout_here
            self.channel.reply(FrameKind.WAITING)
            self.connections.ordering.skip_silent(self.group)

    def _others_are_active(self, timeout: float) -> bool:
        if self.connections.launch.spec.knobs.local is not None:
            return time.monotonic() < self.connections.statistics.stepped + timeout
        return self.connections.membership.awaits_replacement()

    def _reply(self, request: LaneRequest, timeout: float) -> None:
        """Pass a complete request to `Ordering`, wait for its outcome, and send that and the parameters."""
        ordering = self.connections.ordering
        if request.arrived is not None:
            ordering.arrived(self.group, request.arrived)
        outcome = self._outcome(request.key, timeout)
        self.connections.membership.check_not_refused(self.lane.worker, outcome.incarnation)
        for frame in self.lane.answer(outcome, ordering.local_steps(self.group, self.lane.worker, outcome.step + 1)):
            self.channel.send(*frame)
        for bucket in self.lane.buckets:
            self.executor.outcomes.wait_for_bucket(outcome, bucket)
            self.channel.send(*self.lane.parameters(request, outcome, bucket))
        self._count()

    def _count(self) -> None:
        now = (self.channel.received, self.channel.sent)
        for direction, total, before in zip(("received", "sent"), now, self._counted, strict=True):
            self.connections.metrics.add(metrics.SERVER_BYTES, total - before, direction)
        self._counted = now
