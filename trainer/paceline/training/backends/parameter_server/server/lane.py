"""The server's side of the lane protocol, without I/O: which frames are valid, what they change, and the replies.

A lane is one of the connections between a worker and a shard. The buckets are divided among the lanes, so that several
threads can transfer and decrypt them at once.

A worker first sends a JOIN, which is answered with the parameters. In each step, it sends its buckets of gradients as
the backward pass produces them, and then a COMMIT. Nothing is applied before the COMMIT, so a bucket can be sent again
if the script changes it, and a worker that dies in the middle of a push leaves no trace. The reply has the outcome,
followed by the new parameters.

After a broken connection, a worker may repeat a push that was already complete. Its data is then discarded, so that no
gradient is applied twice. Keeping I/O out of this module lets tests drive the protocol frame by frame.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy
import torch

from paceline.base.transport.frames import FrameKind, Header, to_json
from paceline.training.backends.parameter_server import row_codec, untrained_codec
from paceline.training.backends.parameter_server.bucket_codec import bucket_codecs
from paceline.training.backends.parameter_server.messages import PushEnd, PushOutcome
from paceline.training.backends.parameter_server.parameter_mirror import ParameterMirror
from paceline.training.backends.parameter_server.row_codec import Buffer
from paceline.training.backends.parameter_server.server.executor import Executor
from paceline.training.backends.parameter_server.server.incoming_push import IncomingPush, Key
from paceline.training.backends.parameter_server.server.outcomes import LaneOutcome
from paceline.training.backends.parameter_server.server.shard import Push
from paceline.training.backends.parameter_server.server.table_shard import TableShard
from paceline.training.model import codec, optimizer_state, optimizers
from paceline.training.model.embeddings import SeededTable
from paceline.training.model.tensor_bytes import Bytes, memory
from paceline_core.errors import ProtocolError
from paceline_core.knobs import Encoding
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.updates.buckets import Bucket
from paceline_core.updates.events import Joined, Pushed

MAX_EXCESS = 16  # A buffer that is this many times too large is freed.


class Sink(NamedTuple):
    """The memory that receives a payload, and the function to call once it has."""

    buffer: memoryview
    filled: Callable[[], None] = lambda: None


class Frame(NamedTuple):
    """A frame to send. `more` means that another follows at once."""

    header: Header
    pieces: Sequence[memoryview]
    more: bool = False


class LaneRequest(NamedTuple):
    """A join or push that waits for its outcome. The reply must send the buckets in `exact` uncompressed."""

    key: Key
    exact: Collection[int]
    arrived: Joined | Pushed | None  # The event to order, if this frame has completed the request on this shard.
    rows: int = 0  # The rows of embedding tables in that push.


class ReusedBuffer:
    """Memory for requests of similar sizes. A new allocation would cost a page fault for each page."""

    def __init__(self) -> None:
        self._memory = numpy.empty(0, numpy.uint8)

    def sized(self, nbytes: int) -> Buffer:
        """Return the first `nbytes`, with any content."""
        if not len(self._memory) // MAX_EXCESS <= nbytes <= len(self._memory):
            self._memory = numpy.empty(nbytes + nbytes // 8, numpy.uint8)
        return self._memory[:nbytes]


class Lane:
    """One lane from a worker to a shard. It carries the buckets whose index modulo the lane count is `number`.

    It never waits for a peer and has no thread. Its owner passes each header of tensor data to `sink`, and each control
    frame to `join` or `commit`. Once the resulting request has an outcome, it sends `answer` and then `parameters` for
    each bucket. Every method raises ProtocolError for an invalid frame.

    The first lane also carries embedding tables. `seeded` is from the worker's HELLO.
    """

    def __init__(
        self,
        launch: ProcessSettings,
        executor: Executor,
        incoming: IncomingPush,
        worker: int,
        number: int,
        seeded: Sequence[SeededTable | None] = (),
    ) -> None:
        self._executor = executor
        self._shard = executor.shard
        self._incoming = incoming
        self._knobs = launch.spec.knobs
        self._training = bytes.fromhex(launch.training_id)
        self.worker = worker
        self.number = number
        self.buckets = range(number, len(self._shard.buckets), launch.spec.gradients.connections)
        self._carries_untrained = launch.ordinal == 0 and number == 0
        local = self._knobs.local
        self._encoding = None if local is None or local.encoding is Encoding.FLOAT32 else local.encoding
        buckets = [self._shard.buckets[index] for index in self.buckets]
        self._codecs = bucket_codecs(buckets, self._shard.signature.parameters, launch.spec.gradients.encoding)
        self._mirror = ParameterMirror(self._codecs)
        self._settings: Sequence[Mapping[str, Any]] | None = None  # The last settings that were validated.
        self._seeded = seeded
        self._pushed_rows = ReusedBuffer()
        self._pulled_ids = ReusedBuffer()
        self._pulled_rows = ReusedBuffer()

    def sink(self, header: Header) -> Sink | None:
        """Return the destination of a frame of tensor data, or None if the frame repeats a push that is complete."""
        match header.kind:
            case FrameKind.STATICS:
                return self._untrained_sink(header)
            case FrameKind.STATE:
                return self._state_sink(header)
            case FrameKind.ROWS:
                return self._rows_sink(header)
            case FrameKind.CHANGED_ROWS:
                return self._changed_rows_sink(header)
            case _:
                return self._bucket_sink(header)

    def join(self, header: Header) -> LaneRequest:
        """Handle a JOIN."""
        key = (header.incarnation, header.step)
        first = self.worker == 0 and not self._executor.has_parameters
        if first and self._executor.tables and self.number == 0 and self._wants(header):
            if len(self._seeded) != len(self._shard.signature.tables):
                raise ProtocolError("bad_payload", "the HELLO does not say how each table is initialized")
            self._executor.tables.generate(self._seeded)
        if not self._incoming.commit(key, self.number, needs_buckets=first):
            return LaneRequest(key, self.buckets, None)
        if self.worker == 0:
            self._executor.receive_parameters()
        return LaneRequest(key, self.buckets, Joined(self.worker, *key))

    def commit(self, header: Header, end: PushEnd) -> LaneRequest | None:
        """Handle a COMMIT. Returns None for the changes after a script's last step, which have no outcome."""
        self._check_commit(header, end)
        key = (header.incarnation, header.step)
        # A script that clips or prunes its parameters must get back the values that it set.
        changed = self._shard.holds(frozenset(end.changed))
        if not self._incoming.commit(key, self.number, needs_buckets=not (end.final or end.late)):
            return None if end.final else LaneRequest(key, changed, None)
        if not changed <= self._incoming.values.keys():
            raise ProtocolError("incomplete", "the push lists changed parameters but lacks their values")
        push = _push(header, end, self._incoming)
        if end.final:
            self._executor.receive_final(self.worker, push)
            return None
        if self._executor.tables and push.rows is None and not end.late:
            raise ProtocolError("incomplete", "the push lacks the gradients of its tables")
        self._executor.receive_push(self.worker, push)
        flags = end.partial, end.last, end.late
        rows = sum(len(bank.ids) for bank in push.rows.banks) if push.rows else 0
        return LaneRequest(key, changed, Pushed(self.worker, *key, header.version, end.local, *flags), rows)

    def pull_buffer(self, header: Header) -> memoryview:
        """Return the memory for the payload of a PULL."""
        tables = self._tables()
        header.check_size(row_codec.pull_limit(tables.banks, tables.servers))
        if not self._executor.has_parameters:
            raise ProtocolError("unexpected", "rows cannot be pulled before worker 0 has joined")
        return self._pulled_ids.sized(header.nbytes).data

    def pull(self, header: Header) -> tuple[int, memoryview]:
        """Return the number of rows that a PULL in `pull_buffer` requests, and their bytes."""
        tables = self._tables()
        ids = row_codec.decode_pull(self._pulled_ids.sized(header.nbytes), tables.banks, tables.servers)
        rows = self._pulled_rows.sized(sum(row_codec.rows_bytes(tables.banks, ids)))
        tables.read(ids, header.version, rows)
        return sum(map(len, ids)), rows.data

    def answer(self, outcome: LaneOutcome, local_steps: int) -> list[Frame]:
        """Return the frames that start the reply to a request."""
        kind = FrameKind.APPLIED if outcome.accepted else FrameKind.REJECTED
        header = Header(kind, self._training, self.worker, outcome.incarnation, outcome.step, outcome.version)
        message = PushOutcome(
            delay=outcome.delay,
            reason=outcome.reason,
            lowest=outcome.lowest,
            ignored=outcome.ignored,
            save=outcome.save,
            last=outcome.last,
            reached=outcome.reached,
            local=local_steps,
            watched=outcome.watched,
            update_seconds=self._executor.update_seconds,
        )
        frames = [Frame(header, [memoryview(to_json(message))])]
        if self._carries_untrained:
            untrained = untrained_codec.encode(outcome.untrained)
            frames.append(Frame(Header(FrameKind.STATICS, self._training), untrained, more=bool(self.buckets)))
        return frames

    def parameters(self, request: LaneRequest, outcome: LaneOutcome, bucket: int) -> Frame:
        """Return one bucket of a reply, which must be ready."""
        header = Header(FrameKind.PARAMETERS, self._training, bucket=bucket, version=outcome.version)
        current = self._executor.reply_buffer(self.worker, bucket)
        if bucket in self._codecs:
            return Frame(header, [self._mirror.encode(bucket, current, bucket in request.exact)])
        return Frame(header, [current.view])

    def _wants(self, header: Header) -> bool:
        return self._incoming.wants((header.incarnation, header.step))

    def _check_initial(self) -> None:
        if self.worker != 0 or self._executor.has_parameters:
            raise ProtocolError("unexpected", "only worker 0 may send the initial parameters, and only once")

    def _bucket_sink(self, header: Header) -> Sink | None:
        index = header.bucket
        if index not in self.buckets:
            raise ProtocolError("bad_bucket", f"bucket {index} does not belong to this lane")
        is_gradient = header.kind is FrameKind.PUSH
        if header.step == 0 and is_gradient:
            raise ProtocolError("unexpected", "a gradient cannot belong to step 0")
        if header.step == 0:
            self._check_initial()
        bucket = self._shard.buckets[index]
        encoding = self._encoding if is_gradient else None
        bucket_codec = self._codecs.get(index) if is_gradient and header.nbytes != bucket.nbytes else None
        nbytes = bucket.nbytes if encoding is None else sum(self._sizes(bucket, encoding))
        if header.nbytes != (bucket_codec.nbytes if bucket_codec else nbytes):
            raise ProtocolError("bad_size", f"bucket {index} has the wrong size: {header.nbytes} bytes")
        if not self._wants(header):
            return None
        if header.step and not is_gradient:
            return Sink(self._incoming.changed_values(index, self._shard).view)
        target = (self._shard.gradients(self.worker) if is_gradient else self._shard.parameters)[index]
        if bucket_codec:
            data, view = bucket_codec.receive_buffer()
            return Sink(view, partial(self._decoded, index, partial(bucket_codec.decode, data, target)))
        if encoding is not None:
            data = torch.empty(header.nbytes, dtype=torch.uint8, device="cpu")
            return Sink(
                memory(data), partial(self._decoded, index, partial(self._decode, data, index, encoding, target))
            )
        return Sink(target.view, partial(self._incoming.received, index))

    def _decoded(self, index: int, decode: Callable[[], object]) -> None:
        decode()
        self._incoming.received(index)

    def _sizes(self, bucket: Bucket, encoding: Encoding) -> list[int]:
        """Return the wire size of each slice of a compressed bucket. Buffers (the second group) are not compressed."""
        groups = self._shard.signature.groups
        pieces = self._shard.parameters[bucket.index].slices
        return [
            piece.nbytes if groups[cut.parameter] else codec.nbytes(piece.numel(), encoding)
            for cut, piece in zip(bucket.slices, pieces, strict=True)
        ]

    def _decode(self, data: torch.Tensor, index: int, encoding: Encoding, target: Bytes) -> None:
        """Decode a compressed bucket of local steps into `target`."""
        bucket = self._shard.buckets[index]
        parts = data.split(self._sizes(bucket, encoding))
        for cut, piece, part in zip(bucket.slices, target.slices, parts, strict=True):
            if self._shard.signature.groups[cut.parameter]:
                piece.view(torch.uint8).copy_(part)
            else:
                piece.copy_(codec.decode(part, piece.numel(), encoding))

    def _tables(self) -> TableShard:
        if self._executor.tables is None or self.number:
            raise ProtocolError("unexpected", "this lane carries no embedding tables")
        return self._executor.tables

    def _rows_sink(self, header: Header) -> Sink | None:
        tables = self._tables()
        header.check_size(row_codec.push_limit(tables.banks, tables.servers))
        if header.step == 0:
            self._check_initial()
        if not self._wants(header):
            return None
        data = self._pushed_rows.sized(header.nbytes)
        receive = self._incoming.received_rows if header.step else tables.assign
        return Sink(data.data, lambda: receive(row_codec.decode_push(data, tables.banks, tables.servers)))

    def _changed_rows_sink(self, header: Header) -> Sink | None:
        tables = self._tables()
        limit = sum(bank.shard_rows(tables.servers) for bank in tables.banks)

        def receive(data: bytearray) -> None:
            rows = row_codec.decode_push(numpy.frombuffer(data, numpy.uint8), tables.banks, tables.servers)
            self._incoming.received_changed_rows(header.bucket, rows, limit)

        return self._bounded_sink(header, row_codec.push_limit(tables.banks, tables.servers), receive)

    def _untrained_sink(self, header: Header) -> Sink | None:
        infos = self._shard.signature.untrained
        if not self._carries_untrained:
            raise ProtocolError("unexpected", "buffers must be sent on the first lane of shard 0")

        def receive(data: bytearray) -> None:
            self._executor.receive_untrained(self.worker, header.incarnation, untrained_codec.decode(data, infos))

        return self._bounded_sink(header, untrained_codec.limit(infos), receive)

    def _state_sink(self, header: Header) -> Sink | None:
        if self.number:
            raise ProtocolError("unexpected", "the optimizer state must be sent on the first lane")
        limit = optimizer_state.limit(self._shard.buckets)
        return self._bounded_sink(header, limit, lambda data: self._incoming.received_state(bytes(data)))

    def _bounded_sink(self, header: Header, limit: int, receive: Callable[[bytearray], None]) -> Sink | None:
        header.check_size(limit)
        if not self._wants(header):
            return None
        data = bytearray(header.nbytes)
        return Sink(memoryview(data), partial(receive, data))

    def _check_commit(self, header: Header, end: PushEnd) -> None:
        """Raise ProtocolError unless a COMMIT fits the model and the strategy."""
        signature = self._shard.signature
        if end.settings != self._settings:
            if not optimizers.same_options(end.settings, signature.settings):
                raise ProtocolError("bad_payload", "the COMMIT's settings do not match the optimizer's")
            self._settings = end.settings
        if end.late and not self._knobs.rejects_late:
            raise ProtocolError("bad_payload", "the COMMIT is marked late, but this strategy accepts late gradients")
        is_known = all(0 <= index < len(signature.parameters) for index in (*end.absent, *end.changed, *end.certain))
        is_known = is_known and all(0 <= index < len(signature.tables) for index in end.changed_tables)
        not_finite = [end.not_finite, *(worker.not_finite for worker in end.pod)]
        if not is_known or not all(index is None or 0 <= index < len(signature.trained) for index in not_finite):
            raise ProtocolError("bad_payload", "the COMMIT names unknown parameters")
        if end.pod and range(self.worker, self.worker + len(end.pod)) != self._knobs.learner_ranks(self.worker):
            raise ProtocolError("bad_payload", "the COMMIT does not list the workers of its pod")
        if header.step == 0:
            raise ProtocolError("bad_step", "steps are counted from 1")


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
        pod=end.pod,
        rows=incoming.rows,
        changed_tables=frozenset(end.changed_tables),
        changed_rows=list(incoming.changed_rows.values()),
    )
