"""The connections (lanes) over which workers send gradients and receive parameters."""

import math
import os
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import TimeoutError as FutureTimeout
from typing import Any

import torch

from paceline.backends.parameter_server import untrained_codec
from paceline.backends.parameter_server.bucket_codec import bucket_codecs
from paceline.backends.parameter_server.messages import LaneHello, LaneReady, PushEnd, PushOutcome
from paceline.backends.parameter_server.parameter_mirror import ParameterMirror
from paceline.backends.parameter_server.server import memory_budget, resources
from paceline.backends.parameter_server.server.executor import Executor, Outcome, waited_for
from paceline.backends.parameter_server.server.incoming_push import IncomingPush
from paceline.backends.parameter_server.server.ordering import Ordering
from paceline.backends.parameter_server.server.shard import Push, Shard
from paceline.control.membership import PRESENCE_SECONDS
from paceline.control.plane import ControlPlane
from paceline.model import codec, optimizer_state, optimizers
from paceline.model.signature import Signature
from paceline.model.tensor_bytes import Bytes, memory
from paceline.telemetry import metrics
from paceline.transport.channel import Channel
from paceline.transport.frames import UNREADABLE, FrameKind, Header
from paceline.transport.messages import MAX_OPTIMIZER_GROUPS, parse
from paceline_core.buckets import Bucket
from paceline_core.errors import PeerLost, ProtocolError
from paceline_core.events import Joined, Pushed
from paceline_core.knobs import Encoding
from paceline_core.launch import Launch


def new_shard(launch: Launch, signature: Signature, ordinal: int) -> Shard:
    """Build a server's shard of a model."""
    server = launch.spec.server
    bucket_bytes = launch.spec.gradients.bucket_bytes
    threads = resources.threads(os.environ)
    device = resources.device(os.environ, launch.ordinal)
    return Shard(signature, ordinal, server.replicas, bucket_bytes, server.optimizers, device, threads)


def own_shard(launch: Launch, signature: Signature, others: Sequence[Signature]) -> Shard:
    """Build this server's shard of a worker's model, if it fits beside those of `others`. Raises ProtocolError."""
    try:
        memory_budget.check(launch, [*others, signature], resources.device(os.environ, launch.ordinal))
        return new_shard(launch, signature, launch.ordinal)
    except (*UNREADABLE, RuntimeError) as error:  # From the optimizer. A custom one may raise other types.
        raise ProtocolError("bad_payload", f"cannot build a shard from the model signature: {error}") from error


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
            channel.reply(FrameKind.READY, LaneReady(executor.has_parameters))
            WorkerConnection(self, group, executor, channel, incoming, hello.worker, number).run()
        finally:
            self.membership.disconnected(hello.worker)

    def _replace(self, group: int, worker: int, number: int, channel: Channel, buckets: int) -> IncomingPush:
        """Register a connection. Close its broken predecessor on this lane, and wait until that has stopped writing."""
        with self._lock:
            incoming = self._incoming.setdefault((group, worker), IncomingPush(buckets, self.count))
            before = self._open.get((group, worker, number))
            self._open[group, worker, number] = channel
        if before is not None:
            before.close()
        with incoming.connection_locks[number]:
            incoming.restart(number)
            return incoming


class WorkerConnection:
    """One lane from a worker to a shard. It carries the buckets whose index modulo the lane count is `number`."""

    def __init__(
        self,
        connections: WorkerConnections,
        group: int,
        executor: Executor,
        channel: Channel,
        incoming: IncomingPush,
        worker: int,
        number: int,
    ) -> None:
        self.connections = connections
        self.group = group
        self.executor = executor
        self.shard = executor.shard
        self.channel = channel
        self.incoming = incoming
        self.worker = worker
        self.number = number
        self.buckets = range(number, len(self.shard.buckets), connections.count)
        self.carries_state = number == 0
        self.carries_untrained = connections.launch.ordinal == 0 and number == 0
        self._counted = (0, 0)
        local = connections.launch.spec.knobs.local
        self._encoding = None if local is None or local.encoding is Encoding.FLOAT32 else local.encoding
        buckets = [self.shard.buckets[index] for index in self.buckets]
        self._codecs = bucket_codecs(
            buckets, self.shard.signature.parameters, connections.launch.spec.gradients.encoding
        )
        self._mirror = ParameterMirror(self._codecs)
        self._settings: Sequence[Mapping[str, Any]] | None = None  # The last settings that were validated.

    def run(self) -> None:
        """Handle frames until the worker closes the connection."""
        while True:
            header = self.channel.header(idle=True)
            match header.kind:
                case FrameKind.PUSH | FrameKind.INITIAL:
                    self._receive(header)
                case FrameKind.STATICS:
                    self._receive_untrained(header)
                case FrameKind.STATE:
                    self._receive_state(header)
                case FrameKind.JOIN:
                    self._join(header)
                case FrameKind.COMMIT:
                    self._commit(header)
                case FrameKind.ASK_STATE:
                    self._send_state(header)

    def _receive(self, header: Header) -> None:
        if header.bucket not in self.buckets:
            raise ProtocolError("bad_bucket", f"bucket {header.bucket} does not belong to this lane")
        initial = header.kind is FrameKind.INITIAL
        first = header.step == 0
        if first and (not initial or self.worker != 0 or self.executor.has_parameters):
            raise ProtocolError("unexpected", "only worker 0 may send the initial parameters, and only once")
        bucket = self.shard.buckets[header.bucket]
        encoding = None if initial else self._encoding
        bucket_codec = None if initial or header.nbytes == bucket.nbytes else self._codecs.get(header.bucket)
        nbytes = bucket.nbytes if encoding is None else sum(self._sizes(bucket, encoding))
        if header.nbytes != (bucket_codec.nbytes if bucket_codec else nbytes):
            raise ProtocolError("bad_size", f"bucket {header.bucket} has the wrong size: {header.nbytes} bytes")
        with self.incoming.connection_locks[self.number]:
            if not self.incoming.wants((header.incarnation, header.step)):
                self.channel.skip(header)
                return
            if initial and not first:
                self.channel.into(header, self.incoming.changed_values(header.bucket, self.shard).view)
                return
            buffers = self.shard.parameters if initial else self.shard.gradients(self.worker)
            if bucket_codec:
                data, view = bucket_codec.receive_buffer()
                self.channel.into(header, view)
                bucket_codec.decode(data, buffers[header.bucket])
            elif encoding is None:
                self.channel.into(header, buffers[header.bucket].view)
            else:
                self._decode(header, bucket, encoding, buffers[header.bucket])
            self.incoming.received(header.bucket)

    def _sizes(self, bucket: Bucket, encoding: Encoding) -> list[int]:
        """Return the wire size of each slice of a compressed bucket. Buffers (the second group) are not compressed."""
        groups = self.shard.signature.groups
        pieces = self.shard.parameters[bucket.index].slices
        return [
            piece.nbytes if groups[cut.parameter] else codec.nbytes(piece.numel(), encoding)
            for cut, piece in zip(bucket.slices, pieces, strict=True)
        ]

    def _decode(self, header: Header, bucket: Bucket, encoding: Encoding, target: Bytes) -> None:
        """Receive a compressed bucket and decode it into `target`."""
        data = torch.empty(header.nbytes, dtype=torch.uint8, device="cpu")
        self.channel.into(header, memory(data))
        parts = data.split(self._sizes(bucket, encoding))
        for cut, piece, part in zip(bucket.slices, target.slices, parts, strict=True):
            if self.shard.signature.groups[cut.parameter]:
                piece.view(torch.uint8).copy_(part)
            else:
                piece.copy_(codec.decode(part, piece.numel(), encoding))

    def _receive_untrained(self, header: Header) -> None:
        infos = self.shard.signature.untrained
        if not self.carries_untrained:
            raise ProtocolError("unexpected", "buffers must be sent on the first lane of shard 0")
        tensors = untrained_codec.decode(self._payload(header, untrained_codec.limit(infos)), infos)
        with self.incoming.connection_locks[self.number]:
            if self.incoming.wants((header.incarnation, header.step)):
                self.executor.receive_untrained(self.worker, header.incarnation, tensors)

    def _receive_state(self, header: Header) -> None:
        if not self.carries_state:
            raise ProtocolError("unexpected", "the optimizer state must be sent on the first lane")
        data = self._payload(header, optimizer_state.limit(self.shard.buckets))
        with self.incoming.connection_locks[self.number]:
            if self.incoming.wants((header.incarnation, header.step)):
                self.incoming.received_state(bytes(data))

    def _payload(self, header: Header, limit: int) -> bytearray:
        if header.nbytes > limit:
            raise ProtocolError("too_large", f"{header.kind.name} has {header.nbytes} bytes, at most {limit} expected")
        data = bytearray(header.nbytes)
        self.channel.into(header, memoryview(data))
        return data

    def _send_state(self, header: Header) -> None:
        self.channel.skip(header)
        try:
            data = self.executor.optimizer_state(self.connections.launch.step_limit)
        except FutureTimeout:
            raise PeerLost("the server timed out while collecting its optimizer state") from None
        self.channel.send(Header(FrameKind.STATE, self.channel.training), (memoryview(data),))

    def _join(self, header: Header) -> None:
        self.channel.json(header)
        key = (header.incarnation, header.step)
        first = self.worker == 0 and not self.executor.has_parameters
        if self.incoming.commit(key, self.number, needs_buckets=first):
            if self.worker == 0:
                self.executor.receive_parameters()
            self.connections.ordering.arrived(self.group, Joined(self.worker, header.incarnation, header.step))
        self._reply(self._outcome(key, self.connections.launch.start_limit), exact=self.buckets)

    def _commit(self, header: Header) -> None:
        end = self._checked(self.channel.message(header, PushEnd))
        key = (header.incarnation, header.step)
        if header.step == 0:
            raise ProtocolError("bad_step", "steps are counted from 1")
        changed = self.shard.holds(frozenset(end.changed))
        if self.incoming.commit(key, self.number, needs_buckets=not (end.final or end.late)):
            if not changed <= self.incoming.values.keys():
                raise ProtocolError("incomplete", "the push lists changed parameters but lacks their values")
            push = _push(header, end, self.incoming)
            if end.final:
                self.executor.receive_final(self.worker, push)
            else:
                self.executor.receive_push(self.worker, push)
                position = header.incarnation, header.step, header.version
                flags = end.partial, end.last, end.late
                self.connections.ordering.arrived(self.group, Pushed(self.worker, *position, end.local, *flags))
        if end.final:
            self.channel.reply(FrameKind.READY)
            return
        # A script that clips or prunes its parameters must get back the values that it set.
        self._reply(self._outcome(key, self.connections.launch.step_limit), exact=changed)

    def _checked(self, end: PushEnd) -> PushEnd:
        """Return a COMMIT if it fits the model and the strategy. Raises ProtocolError."""
        signature = self.shard.signature
        if end.settings != self._settings:
            if not optimizers.same_options(end.settings, signature.settings):
                raise ProtocolError("bad_payload", "the COMMIT's settings do not match the optimizer's")
            self._settings = end.settings
        if end.late and not self.connections.launch.spec.knobs.rejects_late:
            raise ProtocolError("bad_payload", "the COMMIT is marked late, but this strategy accepts late gradients")
        named = (*end.absent, *end.changed, *end.certain, *(() if end.not_finite is None else (end.not_finite,)))
        if not all(0 <= index < len(signature.parameters) for index in named):
            raise ProtocolError("bad_payload", "the COMMIT names unknown parameters")
        return end

    def _outcome(self, key: tuple[int, int], timeout: float) -> Outcome:
        """Wait for the outcome of a push or join.

        The timeout is suspended while a lost worker's replacement is starting, and while other workers keep making
        local steps. If updates do not need all workers, the first timeout drops the silent ones instead of failing. A
        join always waits for all workers.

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
            if outcome := self.executor.outcome(self.worker, *key, min(PRESENCE_SECONDS, timeout_here)):
                return outcome
            if self.channel.is_broken():
                raise PeerLost(f"{self.channel.peer} is gone")
            if waits and (follows or self._others_are_active(timeout)):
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

    def _reply(self, outcome: Outcome, exact: Collection[int]) -> None:
        """Send the outcome and the parameters. The buckets in `exact` are not encoded."""
        self.connections.membership.check_not_refused(self.worker, outcome.incarnation)
        start = Header(
            FrameKind.APPLIED if outcome.accepted else FrameKind.REJECTED,
            self.channel.training,
            self.worker,
            outcome.incarnation,
            outcome.step,
            outcome.version,
        )
        answer = PushOutcome(
            delay=outcome.delay,
            reason=outcome.reason,
            lowest=outcome.lowest,
            ignored=outcome.ignored,
            save=outcome.save,
            last=outcome.last,
            reached=outcome.reached,
            local=self.connections.ordering.local_steps(self.group, self.worker, outcome.step + 1),
            watched=outcome.watched,
            update_seconds=self.executor.update_seconds,
        )
        self.channel.send_json(start, answer)
        if self.carries_untrained:
            untrained = untrained_codec.encode(outcome.untrained)
            self.channel.send(Header(FrameKind.STATICS, self.channel.training), untrained, more=bool(self.buckets))
        for bucket in self.buckets:
            self.executor.ready(outcome, bucket)
            header = Header(FrameKind.PARAMETERS, self.channel.training, bucket=bucket, version=outcome.version)
            current = self.executor.reply_buffer(self.worker, bucket)
            payload = self._mirror.encode(bucket, current, bucket in exact) if bucket in self._codecs else current.view
            self.channel.send(header, (payload,))
        self._count()

    def _count(self) -> None:
        now = (self.channel.received, self.channel.sent)
        for direction, total, before in zip(("received", "sent"), now, self._counted, strict=True):
            self.connections.metrics.add(metrics.SERVER_BYTES, total - before, direction)
        self._counted = now


def _push(header: Header, end: PushEnd, incoming: IncomingPush) -> Push:
    """Combine a COMMIT with what has arrived before it."""
    return Push(
        absent=frozenset(end.absent),
        settings=end.settings,
        step=header.step,
        incarnation=header.incarnation,
        unscale=end.unscale,
        max_norm=end.max_norm or math.inf,
        found_inf=end.found_inf,
        not_finite=end.not_finite,
        changed=frozenset(end.changed),
        certain=frozenset(end.certain),
        values=incoming.values,
        loaded=end.has_state,
        state=incoming.state,
        touched=frozenset(end.touched),
        version=header.version,
        weight=end.weight,
        local=end.local,
        partial=end.partial,
        last=end.last,
        late=end.late,
    )
