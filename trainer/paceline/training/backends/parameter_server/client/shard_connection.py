"""One connection to one shard, with a thread that sends buckets, commits them and receives the new parameters.

The thread runs the queued jobs in order. It connects at the first request, and introduces the model in a HELLO. One
push then consists of these frames:

1. A PUSH for each of this connection's buckets, often during the backward pass. A later PUSH of a bucket replaces an
   earlier one. INITIAL and CHANGED_ROWS carry the parameters and rows that the script has changed. None gets a reply.
2. Where they apply, ROWS with the gradients of tables, STATICS with changed buffers and frozen parameters, and STATE
   with an optimizer state that the script has loaded. Then the COMMIT.
3. The server's answer: any number of WAITING keepalives, APPLIED or REJECTED, STATICS on the first connection to shard
   0, and PARAMETERS for each bucket.

A JOIN gets the same answer. If the server has no parameters yet, worker 0 sends its own before the JOIN. The other
requests are PULL, which is answered with ROWS; ASK_STATE, which is answered with STATE; and the COMMIT of the changes
after the script's last step, which is answered with READY.

The frames of the first stage are kept until the commit is answered. If the connection breaks, the next or the current
request reconnects, sends all of them again, and repeats itself. This is safe because the server applies a push only
once (server/lane.py). The caller must therefore leave the buckets' memory untouched until it has the answer.

A timeout, an unreachable server and an error that the server sends are not retried. Every error reaches the training
thread through the request's future.
"""

import math
import queue
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_EXCEPTION, Future, wait
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, TypeVar

import torch

from paceline.base._torch.device import beside_captures
from paceline.base.transport import endpoint
from paceline.base.transport.channel import Channel
from paceline.base.transport.connections import WORKER
from paceline.base.transport.frames import FrameKind, Header
from paceline.base.transport.messages import Message, parse
from paceline.base.transport.retries import persist
from paceline.diagnosis.probe.injected_delay import InjectedDelay
from paceline.training.backends.parameter_server import untrained_codec
from paceline.training.backends.parameter_server.bucket_codec import bucket_codecs
from paceline.training.backends.parameter_server.client.gradient_encoder import GradientEncoder
from paceline.training.backends.parameter_server.client.parameter_targets import Targets
from paceline.training.backends.parameter_server.client.row_layout import PullJob
from paceline.training.backends.parameter_server.client.table_group import TableGroup
from paceline.training.backends.parameter_server.messages import LaneHello, LaneReady, PushEnd, PushOutcome
from paceline.training.backends.parameter_server.parameter_mirror import ParameterMirror
from paceline.training.backends.parameter_server.row_codec import SECONDS
from paceline.training.control.own_process import OwnProcess
from paceline.training.model import optimizer_state
from paceline.training.model.signature import Signature
from paceline.training.model.tensor_bytes import Data, memory
from paceline_core.errors import PacelineError, PeerLost, ProtocolError, UsageError
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.lifecycle.slowdown import Slowed
from paceline_core.updates.buckets import Bucket, ShardPlan

T = TypeVar("T")
BLAME_SECONDS = 1.0  # After one connection fails, how long another may take to learn the cause.
MARGIN_SECONDS = 15.0  # The server must time out first, because its error names the worker that it waited for.
DIRECT_BYTES = 64 << 10  # Smaller slices cost less to copy than to receive one by one.


@dataclass(frozen=True)
class PushAnswer:
    """The server's answer on one connection. Times are from time.perf_counter."""

    accepted: bool
    version: int
    outcome: PushOutcome
    untrained: dict[int, Data] | None  # Changed frozen parameters and buffers, on the connection that carries them.
    sent: float  # When the push had left this machine.
    begun: float  # When the answer's header arrived.
    done: float  # When its last byte arrived.
    state: bytes = b""  # The optimizer state, if it was requested.


@dataclass
class Commit:
    """The message that ends a push or join, which is sent after the buckets, with a future for the server's answer."""

    header: Header
    payload: PushEnd | None  # None for a join, and for a request for the optimizer state.
    untrained: dict[int, memoryview] = field(default_factory=dict)
    state: bytes = b""  # The optimizer state, if the script has loaded one.
    rows: list[memoryview] | None = None  # The gradients of embedding tables.
    answer: "Future[PushAnswer]" = field(default_factory=Future)


Job = tuple[Header, list[memoryview], Sequence[Any]] | Commit | PullJob | None


class ShardConnection:
    """Connection `number` of n to a shard, which carries every n-th bucket.

    The training thread and autograd's threads queue jobs. The connection's own thread does all the sending and
    receiving, and writes the new parameters while the training thread waits for the commit's future.
    """

    def __init__(
        self,
        launch: ProcessSettings,
        group: int,
        signature: Signature,
        shard: ShardPlan,
        number: int,
        targets: Targets,
        retried: Callable[[], None],
        injected_delay: InjectedDelay,
        tables: TableGroup | None = None,
    ) -> None:
        self.launch = launch
        self.shard = shard
        self.number = number
        self.buckets = range(number, len(shard.buckets), launch.spec.gradients.connections)
        self.carries_untrained = shard.ordinal == 0 and number == 0
        self._tables = tables if number == 0 else None
        self._group = group
        self._signature = signature
        self._targets = targets
        self._retried = retried
        self._injected_delay = injected_delay
        self._training = bytes.fromhex(launch.training_id)
        self._peer = f"ps-{shard.ordinal}"
        self._own = OwnProcess()
        self._jobs: queue.SimpleQueue[Job] = queue.SimpleQueue()
        # The current push, kept to be sent again after a reconnect.
        self._pushed: dict[tuple[FrameKind, int], tuple[Header, list[memoryview]]] = {}
        self._channel: Channel | None = None
        self._since = math.inf  # When the connection was opened.
        self._ready = LaneReady(initialised=True)
        self.bytes_sent = self.bytes_received = 0
        buckets = [shard.buckets[index] for index in self.buckets]
        self._codecs = bucket_codecs(buckets, signature.parameters, launch.spec.gradients.encoding)
        self._encoder = GradientEncoder(self._codecs)
        self._mirror = ParameterMirror(self._codecs)
        largest = max((shard.buckets[i].nbytes for i in self.buckets), default=0)
        self._staging = torch.empty(largest, dtype=torch.uint8, device="cpu")
        self._thread = threading.Thread(target=self._run, name=f"shard-{shard.ordinal}-{number}", daemon=True)
        self._thread.start()

    def push(self, header: Header, pieces: list[memoryview], transfers: Sequence[Any] = ()) -> None:
        """Queue one bucket of gradients, or of parameters that the script has changed.

        It is sent once the device events in `transfers` have completed.
        """
        self._own.check("backward() of a distributed model")
        self._jobs.put((header, pieces, transfers))

    def commit(self, commit: Commit) -> None:
        """Queue the end of a push. Its `answer` receives the result or the error."""
        self._own.check("step() of a distributed optimizer")
        self._jobs.put(commit)

    def pull(self, job: PullJob) -> None:
        """Queue a request for rows of embedding tables."""
        self._own.check(
            "a lookup in a table on the servers",
            "a copy.deepcopy(model) that is made just before the fork, which needs tables without device='meta'",
        )
        if not self._thread.is_alive():
            raise UsageError(
                "a table's rows cannot be read after the worker has left; read them before the script ends"
            )
        self._jobs.put(job)

    def close(self) -> None:
        """Close the connection and stop the thread."""
        self._jobs.put(None)
        self._thread.join(timeout=5)

    def _run(self) -> None:
        problem: Exception | None = None
        while (job := self._jobs.get()) is not None:
            if isinstance(job, Commit):
                self._finish(job, problem)
                problem = None
            elif isinstance(job, PullJob):
                self._pull(job)
            else:
                try:
                    self._send_early(*job)
                except Exception as error:  # It is raised at the commit.
                    problem = problem or error
        if self._channel:
            self._channel.close()

    def _finish(self, commit: Commit, problem: Exception | None) -> None:
        try:
            if problem is not None:
                raise problem
            _wait_for(self._targets.transfers)
            answer = self._request(commit.header, partial(self._commit, commit=commit))
        except Exception as error:
            self._pushed.clear()
            commit.answer.set_exception(error)  # It is raised in the training thread.
        else:
            self._pushed.clear()
            if self._codecs and commit.payload is not None:
                self._encoder.end_step(answer.accepted, frozenset(commit.payload.absent))
            commit.answer.set_result(answer)

    def _pull(self, job: PullJob) -> None:
        header = Header(
            FrameKind.PULL, self._training, self.launch.ordinal, self.launch.incarnation, version=job.version
        )

        def exchange(channel: Channel) -> float:
            seconds = bytearray(SECONDS.size)
            channel.send(header, job.payload)
            channel.into(channel.expect(FrameKind.ROWS), memoryview(seconds), *job.targets)
            return float(SECONDS.unpack(seconds)[0])

        try:
            job.answer.set_result((self._request(header, exchange), time.perf_counter()))
        except Exception as error:
            job.answer.set_exception(error)  # It is raised where the rows are used.

    def _send_early(self, header: Header, pieces: list[memoryview], transfers: Sequence[Any]) -> None:
        _wait_for(transfers)
        if header.kind is FrameKind.PUSH and header.bucket in self._codecs:
            pieces = self._encoder.encode(header.bucket, pieces)
        self._pushed[header.kind, header.bucket] = (header, pieces)
        if self._channel is None:
            return
        try:
            self._channel.send(header, pieces)
        except PeerLost:
            self._drop()  # The commit reconnects and repeats the whole push.

    def _request(self, header: Header, exchange: Callable[[Channel], T]) -> T:
        """Make a request, and repeat it on a new connection if this one breaks."""
        attempt = partial(self._attempt, header, exchange)
        return persist(attempt, self.launch.timeouts.retry, self._retried, lambda: self._since)

    def _attempt(self, header: Header, exchange: Callable[[Channel], T]) -> T:
        try:
            if self._channel is None:
                self._since = math.inf
                self._channel = self._connect(header)
                self._since = time.monotonic()
                self._resend()
            return exchange(self._channel)
        except PacelineError:
            self._drop()
            raise

    def _connect(self, header: Header) -> Channel:
        joining = header.kind is FrameKind.JOIN
        limit = self.launch.start_limit if joining else self.launch.step_limit
        address = self.launch.servers[self.shard.ordinal]
        connect_timeout = limit if joining else self.launch.timeouts.reconnect
        channel = endpoint.connect(
            address, self._training, self._peer, self.launch.tls, connect_timeout, limit.plus(MARGIN_SECONDS)
        )
        hello = replace(header, kind=FrameKind.HELLO)
        seeded = self._tables.seeded() if self._tables else ()
        introduction = LaneHello(WORKER, "lane", self._signature.to_json(), self.number, self._group, seeded)
        self._ready = parse(channel.introduce(hello, introduction), LaneReady)
        return channel

    def _resend(self) -> None:
        assert self._channel is not None, "connected just now"
        for header, pieces in self._pushed.values():
            self._channel.send(header, pieces)

    def _commit(self, channel: Channel, commit: Commit) -> PushAnswer:
        joining = commit.header.kind is FrameKind.JOIN
        if joining and self.launch.ordinal == 0 and not self._ready.initialised:
            for index in self.buckets:
                pieces = self._targets.pieces(self.shard.buckets[index])
                channel.send(replace(commit.header, kind=FrameKind.INITIAL, bucket=index), pieces)
            for pieces in self._tables.initial_rows(self.shard.ordinal) if self._tables else ():
                channel.send(replace(commit.header, kind=FrameKind.ROWS), pieces)
        if commit.rows is not None:
            channel.send(replace(commit.header, kind=FrameKind.ROWS), commit.rows, more=True)
        if commit.untrained and (not joining or not self._ready.initialised or self._ready.restores):
            channel.send(replace(commit.header, kind=FrameKind.STATICS), untrained_codec.encode(commit.untrained))
        if commit.state:
            channel.send(replace(commit.header, kind=FrameKind.STATE), (memoryview(commit.state),))
        channel.send_json(commit.header, commit.payload or Message())
        channel.drain()
        sent = time.perf_counter()
        if commit.header.kind is FrameKind.ASK_STATE or (commit.payload and commit.payload.final):
            return self._short_answer(channel, commit, sent)
        header = _expect(channel, FrameKind.APPLIED, FrameKind.REJECTED)
        begun = time.perf_counter()
        outcome = channel.message(header, PushOutcome)
        untrained = self._untrained(channel) if self.carries_untrained else None
        for index in self.buckets:
            self._receive(channel, self.shard.buckets[index])
            self._targets.received(self.shard.buckets[index])
        done = time.perf_counter()
        self.bytes_sent = channel.sent
        self.bytes_received = channel.received
        self._slow_down(channel)
        return PushAnswer(header.kind is FrameKind.APPLIED, header.version, outcome, untrained, sent, begun, done)

    def _slow_down(self, channel: Channel) -> None:
        """Throttle the next push by the injected delay."""
        seconds = self._injected_delay.seconds()
        if self._injected_delay.part is Slowed.SEND and seconds > 0 and self.buckets:
            channel.pace(sum(self.shard.buckets[i].nbytes for i in self.buckets) / seconds)

    def _short_answer(self, channel: Channel, commit: Commit, sent: float) -> PushAnswer:
        """Read the answer to a request for the optimizer state, or to the final commit. Neither carries parameters."""
        if commit.header.kind is FrameKind.ASK_STATE:
            state = bytes(self._payload(channel, FrameKind.STATE, optimizer_state.limit(self.shard.buckets)))
        else:
            channel.control(FrameKind.READY)
            state = b""
        now = time.perf_counter()
        return PushAnswer(True, commit.header.version, PushOutcome(), None, sent, now, now, state)

    def _untrained(self, channel: Channel) -> dict[int, Data]:
        infos = self._signature.untrained
        return untrained_codec.decode(self._payload(channel, FrameKind.STATICS, untrained_codec.limit(infos)), infos)

    def _payload(self, channel: Channel, kind: FrameKind, most: int) -> bytearray:
        header = _expect(channel, kind)
        header.check_size(most)
        data = bytearray(header.nbytes)
        channel.into(header, memoryview(data))
        return data

    def _receive(self, channel: Channel, bucket: Bucket) -> None:
        header = channel.expect(FrameKind.PARAMETERS)
        if header.bucket != bucket.index:
            raise ProtocolError("bad_bucket", f"{self._peer} sent bucket {header.bucket} instead of {bucket.index}")
        if bucket.index in self._codecs:
            self._targets.store(bucket, self._mirror.receive(channel, header).raw)
            return
        if bucket.nbytes >= DIRECT_BYTES * (len(bucket.slices) - 1):
            channel.into(header, *self._targets.pieces(bucket))
            return
        staging = self._staging[: bucket.nbytes]
        channel.into(header, memory(staging))
        self._targets.store(bucket, staging)

    def _drop(self) -> None:
        if self._channel:
            self._channel.close()
        self._channel = None


def _expect(channel: Channel, *kinds: FrameKind) -> Header:
    """Receive a header of one of these kinds, after any number of keepalives."""
    while (header := channel.expect(*kinds, FrameKind.WAITING)).kind is FrameKind.WAITING:
        channel.json(header)
    return header


def _wait_for(transfers: Sequence[Any]) -> None:
    for event in transfers:
        with beside_captures():
            event.synchronize()


def answers(commits: Sequence[Commit]) -> list[PushAnswer]:
    """Wait for the answers to one push, and raise as soon as a connection fails.

    The others would wait forever for the failed connection's buckets. If one of them learns the cause at about the same
    time, its error is raised instead.
    """
    futures = [commit.answer for commit in commits]
    if len(futures) == 1:
        return [futures[0].result()]
    done, waiting = wait(futures, return_when=FIRST_EXCEPTION)
    if any(each.exception() for each in done):
        done |= wait(waiting, BLAME_SECONDS, FIRST_EXCEPTION).done
    errors = [error for each in futures if each in done and (error := each.exception()) is not None]
    if errors:
        from_servers = [e for e in errors if isinstance(e, PacelineError) and e.from_peer]
        raise (from_servers or errors)[0]
    return [each.result() for each in futures]
