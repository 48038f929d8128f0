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
from paceline.backends.parameter_server.parameter_mirror import ParameterMirror
from paceline.backends.parameter_server.server import memory_budget, resources
from paceline.backends.parameter_server.server.executor import Executor, Outcome, waited_for
from paceline.backends.parameter_server.server.incoming_push import IncomingPush
from paceline.backends.parameter_server.server.ordering import Ordering
from paceline.backends.parameter_server.server.shard import Push, Shard
from paceline.control.membership import PRESENCE_SECONDS, Membership
from paceline.model import codec, optimizer_state, optimizers
from paceline.model.signature import Signature
from paceline.model.tensor_bytes import Bytes, memory
from paceline.telemetry import metrics
from paceline.telemetry.metrics import Instruments
from paceline.telemetry.server.training_status import TrainingStatus
from paceline.transport.channel import Channel
from paceline.transport.connections import MAX_OPTIMIZER_GROUPS
from paceline.transport.frames import UNREADABLE, FrameKind, Header
from paceline_core.buckets import Bucket
from paceline_core.errors import PacelineError, PeerLost, ProtocolError
from paceline_core.events import Joined, Pushed
from paceline_core.knobs import Encoding
from paceline_core.launch import Launch

MAX_WEIGHT = 1e15  # The maximum number of samples behind one change.


def new_shard(launch: Launch, signature: Signature, ordinal: int) -> Shard:
    """Build a server's shard of a model."""
    server = launch.spec.server
    bucket_bytes = launch.spec.gradients.bucket_bytes
    threads = resources.threads(os.environ)
    device = resources.device(os.environ, launch.ordinal)
    return Shard(signature, ordinal, server.replicas, bucket_bytes, server.optimizers, device, threads)


class WorkerConnections:
    """All worker connections of one shard. Each complete push goes to `ordering`.

    Each optimizer group (one call of paceline.distribute) has its own connections and its own executor.
    """

    def __init__(
        self,
        launch: Launch,
        membership: Membership,
        status: TrainingStatus,
        instruments: Instruments,
        *,
        ordering: Ordering,
        executors: dict[int, Executor],
        new_executor: Callable[[int, Shard], Executor],
    ) -> None:
        self.launch = launch
        self.membership = membership
        self.status = status
        self.metrics = instruments
        self.ordering = ordering
        self.executors = executors  # One is added for each optimizer group that worker 0 announces.
        self._new_executor = new_executor
        self.count = launch.spec.gradients.connections
        self.initialised: set[int] = set()  # Optimizer groups whose initial parameters have arrived.
        self._incoming: dict[tuple[int, int], IncomingPush] = {}
        self._open: dict[tuple[int, int, int], Channel] = {}
        self._lock = threading.Lock()
        self._refusals: dict[int, tuple[int, PacelineError]] = {}  # By worker: the refused incarnation and its error.

    def serve(self, channel: Channel, hello: Header, request: dict[str, Any]) -> None:
        """Serve one connection until the worker closes it."""
        try:
            signature = Signature.from_json(request["signature"])
            number = int(request["lane"])
            group = int(request["pair"])
        except UNREADABLE as error:
            raise ProtocolError("bad_payload", f"the HELLO has no valid signature or lane: {error}") from error
        if not 0 <= number < self.count:
            raise ProtocolError("bad_channel", f"lane {number} is out of range: there are {self.count}")
        if not 0 <= group < MAX_OPTIMIZER_GROUPS:
            raise ProtocolError(
                "bad_channel", f"optimizer group {group} is out of range: the limit is {MAX_OPTIMIZER_GROUPS}"
            )
        self.check_not_refused(hello.worker, hello.incarnation)
        self.membership.connected(hello.worker, hello.incarnation)
        try:
            executor = self._prepare(group, self.membership.agree(hello.worker, signature, channel, group))
            incoming = self._replace(group, hello.worker, number, channel, len(executor.shard.buckets))
            channel.set_timeout(self.launch.step_limit)
            channel.send_json(Header(FrameKind.READY, channel.training), {"initialised": group in self.initialised})
            WorkerConnection(self, group, executor, channel, incoming, hello.worker, number).run()
        finally:
            self.membership.disconnected(hello.worker)

    def refuse(self, worker: int, incarnation: int, error: PacelineError) -> None:
        """Answer this process's pushes with `error` instead of their outcomes, which ends its connections."""
        self._refusals[worker] = incarnation, error

    def check_not_refused(self, worker: int, incarnation: int) -> None:
        """Raise the stored error if this process has been refused."""
        refused = self._refusals.get(worker)
        if refused is not None and refused[0] == incarnation:
            raise refused[1]

    def _prepare(self, group: int, signature: Signature) -> Executor:
        with self._lock:
            if group not in self.executors:
                self.executors[group] = self._new_executor(group, self._new_shard(signature))
            return self.executors[group]

    def _new_shard(self, signature: Signature) -> Shard:
        signatures = [*(executor.shard.signature for executor in self.executors.values()), signature]
        try:
            memory_budget.check(self.launch, signatures, resources.device(os.environ, self.launch.ordinal))
            return new_shard(self.launch, signature, self.launch.ordinal)
        except (*UNREADABLE, RuntimeError) as error:  # From the optimizer. A custom one may raise other types.
            raise ProtocolError("bad_payload", f"cannot build a shard from the model signature: {error}") from error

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

    @property
    def initialised(self) -> bool:
        """Return True if the initial parameters have arrived."""
        return self.group in self.connections.initialised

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
        if first and (not initial or self.worker != 0 or self.initialised):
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
                self.executor.sent_untrained[self.worker] = header.incarnation, tensors

    def _receive_state(self, header: Header) -> None:
        if not self.carries_state:
            raise ProtocolError("unexpected", "the optimizer state must be sent on the first lane")
        data = self._payload(header, optimizer_state.limit(self.shard.buckets))
        with self.incoming.connection_locks[self.number]:
            if self.incoming.wants((header.incarnation, header.step)):
                self.incoming.state = bytes(data)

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
        first = self.worker == 0 and not self.initialised
        if self.incoming.commit(key, self.number, needs_buckets=first):
            if self.worker == 0:
                self.connections.initialised.add(self.group)
            self.connections.ordering.arrived(self.group, Joined(self.worker, header.incarnation, header.step))
        self._reply(self._outcome(key, self.connections.launch.start_limit), exact=self.buckets)

    def _commit(self, header: Header) -> None:
        push, final = self._read(header)
        key = (header.incarnation, header.step)
        if header.step == 0:
            raise ProtocolError("bad_step", "steps are counted from 1")
        if self.incoming.commit(key, self.number, needs_buckets=not (final or push.late)):
            push.values = self.incoming.values
            push.state = self.incoming.state
            if not self.shard.holds(push.changed) <= push.values.keys():
                raise ProtocolError("incomplete", "the push lists changed parameters but lacks their values")
            if final:
                self.executor.final[self.worker] = push
            else:
                self.executor.pushes[self.worker] = push
                position = header.incarnation, header.step, header.version
                flags = push.partial, push.last, push.late
                self.connections.ordering.arrived(self.group, Pushed(self.worker, *position, push.local, *flags))
        if final:
            self.channel.send_json(Header(FrameKind.READY, self.channel.training), {})
            return
        # A script that clips or prunes its parameters must get back the values that it set.
        self._reply(self._outcome(key, self.connections.launch.step_limit), exact=self.shard.holds(push.changed))

    def _read(self, header: Header) -> tuple[Push, bool]:
        """Parse a COMMIT. Returns the push, and whether it holds only changes made after the script's last step."""
        try:
            value = self.channel.json(header)
            push = Push(
                absent=frozenset(int(i) for i in value["absent"]),
                settings=[dict(s) for s in value["settings"]],
                step=header.step,
                incarnation=header.incarnation,
                unscale=float(value.get("unscale", 1.0)),
                max_norm=float(value.get("max_norm", math.inf)),
                found_inf=bool(value.get("found_inf", False)),
                not_finite=None if value.get("not_finite") is None else int(value["not_finite"]),
                changed=frozenset(int(i) for i in value.get("changed", ())),
                certain=frozenset(int(i) for i in value.get("certain", ())),
                loaded=bool(value.get("state", False)),
                touched=frozenset(int(i) for i in value.get("touched", ())),
                version=header.version,
                weight=float(value.get("weight", 1.0)),
                local=int(value.get("local", 0)),
                partial=bool(value.get("partial", False)),
                last=bool(value.get("last", False)),
                late=bool(value.get("late", False)),
            )
        except UNREADABLE as error:
            raise ProtocolError("bad_payload", f"the COMMIT has no valid settings: {error}") from error
        signature = self.shard.signature
        if push.settings != self._settings:
            if not optimizers.same_options(push.settings, signature.settings):
                raise ProtocolError("bad_payload", "the COMMIT's settings do not match the optimizer's")
            self._settings = push.settings
        if not (0 < push.unscale < math.inf):
            raise ProtocolError("bad_payload", f"the COMMIT has an invalid scale: {push.unscale}")
        if not push.max_norm > 0:
            raise ProtocolError("bad_payload", f"the COMMIT has an invalid clipping limit: {push.max_norm}")
        if not (0 < push.weight <= MAX_WEIGHT) or push.local < 0:
            raise ProtocolError("bad_payload", f"the COMMIT has an invalid weight {push.weight} for {push.local} steps")
        if push.late and not self.connections.launch.spec.knobs.rejects_late:
            raise ProtocolError("bad_payload", "the COMMIT is marked late, but this strategy accepts late gradients")
        named = {push.not_finite} - {None}
        if not push.absent | push.changed | push.certain | named <= set(range(len(signature.parameters))):
            raise ProtocolError("bad_payload", "the COMMIT names unknown parameters")
        return push, bool(value.get("final", False))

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
                self.channel.send_json(Header(FrameKind.WAITING, self.channel.training), {})
                limit = time.monotonic() + timeout_here
            if time.monotonic() < limit:
                continue
            if needs_all:
                raise waited_for(self.connections.ordering.waiting_for(self.group), timeout)
            needs_all = True
            limit = time.monotonic() + timeout_here
            self.channel.send_json(Header(FrameKind.WAITING, self.channel.training), {})
            self.connections.ordering.skip_silent(self.group)

    def _others_are_active(self, timeout: float) -> bool:
        if self.connections.launch.spec.knobs.local is not None:
            return time.monotonic() < self.connections.status.stepped + timeout
        return self.connections.membership.awaits_replacement()

    def _reply(self, outcome: Outcome, exact: Collection[int]) -> None:
        """Send the outcome and the parameters. The buckets in `exact` are not encoded."""
        self.connections.check_not_refused(self.worker, outcome.incarnation)
        start = Header(
            FrameKind.APPLIED if outcome.accepted else FrameKind.REJECTED,
            self.channel.training,
            self.worker,
            outcome.incarnation,
            outcome.step,
            outcome.version,
        )
        answer = {"delay": outcome.delay, "reason": outcome.reason, "lowest": outcome.lowest}
        optional = {
            "ignored": outcome.ignored,
            "save": outcome.save,
            "watched": sorted(outcome.watched),
            "last": outcome.last,
            "reached": outcome.reached,
            "local": self.connections.ordering.local_steps(self.group, self.worker, outcome.step + 1),
        }
        self.channel.send_json(start, answer | {key: value for key, value in optional.items() if value})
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
