"""A follower's two connections to shard 0. The other side is in followers.py."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from paceline.base.transport import control_link
from paceline.base.transport.channel import Channel, error_to_wire, remote_error, wait_for_bytes
from paceline.base.transport.connections import SERVER
from paceline.base.transport.frames import FrameKind, Header
from paceline.base.transport.messages import Hello, Message, parse
from paceline.base.transport.resumable_stream import ResumableReceiver, ResumableSender
from paceline.base.transport.retries import Attempts, persist
from paceline.training.backends.parameter_server.messages import ArrivalsReady, OrdersHello, OrdersReady, ServerLost
from paceline.training.backends.parameter_server.server.gradient_norm import Key, Norms, norm_from_wire, norm_to_wire
from paceline.training.backends.parameter_server.server.sequencer import from_wire, to_wire
from paceline.training.checkpoint.part_report import PartReport
from paceline.training.checkpoint.resume_point import ResumePoint
from paceline_core.errors import CheckpointDamaged, PeerLost, ProtocolError
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.updates.events import Action, Event, Joined, Pushed

GONE_SECONDS = 1.0  # A terminating server stops waiting for a peer that has been disconnected this long.
STABLE_SECONDS = 1.0  # A connection that lasted this long counts as a successful attempt.
Execute = Callable[[int, Event, list[Action]], None]  # Takes the optimizer group, the event and its actions.


@dataclass
class Reopened:
    """A connection that is reopened when it breaks. `progress` returns the number of frames delivered."""

    channel: Channel
    open: Callable[[], Channel]
    progress: Callable[[], int]
    attempts: Attempts
    since: float = field(default_factory=time.monotonic)
    before: int = 0

    def again(self, error: PeerLost | ProtocolError) -> None:
        """Reconnect after `error`. Raises PeerLost or ProtocolError once retrying is pointless."""
        self.channel.close()
        if self.progress() > self.before or time.monotonic() > self.since + STABLE_SECONDS:
            self.attempts.succeeded()
        self.before = self.progress()
        while True:
            self.attempts.failed(error)
            self.attempts.pause()
            try:
                self.channel = self.open()
                self.since = time.monotonic()
                return
            except (PeerLost, ProtocolError) as failure:
                error = failure


class LeaderConnection:
    """A follower's link to shard 0: it reports arrivals and receives orders.

    The `orders` thread runs `listen`, and alone reopens the connections. Any thread may send, and the main thread polls
    `can_exit` and `away`.
    """

    def __init__(self, launch: ProcessSettings, norms: Norms, resume_point: ResumePoint) -> None:
        self._launch = launch
        self._norms = norms
        self._resume_point = resume_point
        self._answered = time.monotonic()  # While terminating: when the connection was last seen intact.
        self.may_exit = False  # This shard may exit on SIGTERM.
        self._asked_to_end = False
        self.lost: int | None = None  # A server that shard 0 considers lost.
        self._seen = time.monotonic()  # When the connection to shard 0 was last seen intact.
        self.probe: str | None = None  # The probe that this shard must find in the checkpoint folder.
        self._received = ResumableReceiver()
        self._sent = ResumableSender(launch.ordinal, lambda: self._received.received)

    def connect(self) -> None:
        """Open both connections. Call this before any other method. Raises PeerLost, CheckpointDamaged."""
        timeout = self._launch.start_limit
        retry = self._launch.timeouts.retry
        orders = persist(lambda: self._open_orders(timeout), retry)
        self._orders = Reopened(orders, self._open_orders, lambda: self._received.received, Attempts(retry))
        arrivals = persist(lambda: self._open_arrivals(timeout), retry)
        self._arrivals = Reopened(arrivals, self._open_arrivals, lambda: self._sent.delivered, Attempts(retry))

    def arrived(self, group: int, event: Joined | Pushed) -> None:
        """Tell shard 0 that a push is complete on this shard."""
        self._sent.send(FrameKind.ARRIVED, to_wire(group, event))

    def send_norm(self, key: Key, squares: float) -> None:
        """Send shard 0 the squared norm of this shard's part of a gradient."""
        self._sent.send(FrameKind.NORM, norm_to_wire(key, squares))

    def send_saved(self, report: PartReport) -> None:
        """Tell shard 0 that this shard's part of a checkpoint is written."""
        self._sent.send(FrameKind.SAVED, report)

    def can_exit(self) -> bool:
        """Return True if this terminating shard may exit. The first call asks shard 0 to save a checkpoint first."""
        if not self.may_exit and not self._asked_to_end:
            self._asked_to_end = True
            self._answered = time.monotonic()
            self._sent.send(FrameKind.ENDING, Message())
        if not self._arrivals.channel.is_broken():
            self._answered = time.monotonic()
        return self.may_exit or time.monotonic() > self._answered + GONE_SECONDS

    def away(self, seconds: float) -> int | None:
        """Return the ordinal of a lost server, or None. Must be polled regularly.

        That is the server that shard 0 has declared lost, or 0 if shard 0 has been disconnected for more than
        `seconds`.
        """
        if self.lost is not None:
            return self.lost
        now = time.monotonic()
        if not self._arrivals.channel.is_broken():
            self._seen = now
        return 0 if now - self._seen > seconds and not self.may_exit else None

    def declare_leader_lost(self) -> None:
        """Record that shard 0 cannot be reached, so that `away` names it."""
        self.lost = 0

    def allow_exit(self) -> None:
        """Let this terminating shard exit, because shard 0 is gone and cannot give permission."""
        self.may_exit = True

    def send_failure(self, error: Exception) -> None:
        """Send shard 0 the error that ends this shard."""
        self._sent.send(FrameKind.ERROR, error_to_wire(error))

    def listen(self, execute: Execute) -> None:
        """Execute orders until shard 0 announces the end of the training. Raises PacelineError."""
        while True:
            wait_for_bytes(self._orders.channel, self._arrivals.channel)
            if self._arrivals.channel.is_broken():  # Shard 0 sends nothing on this connection.
                self._arrivals.again(PeerLost("ps-0 closed the arrivals connection"))
            elif (order := self._next_order()) is not None:
                header, value = order
                self._sent.acknowledged(header.version)
                self._received.take(header, partial(self._handle, header.kind, value, execute))
                if header.kind is FrameKind.END:
                    self._sent.send(FrameKind.END, Message())  # Acknowledge the end.
                    return

    def close(self) -> None:
        """Close both connections."""
        self._orders.channel.close()
        self._arrivals.channel.close()

    def _next_order(self) -> tuple[Header, dict[str, Any]] | None:
        """Return the next frame from shard 0, or None if the connection broke and was reopened."""
        channel = self._orders.channel
        try:
            header = channel.header()
            value = channel.json(header)
        except EOFError:
            self._orders.again(PeerLost("ps-0 closed the connection"))
        except (PeerLost, ProtocolError) as error:
            self._orders.again(error)
        else:
            if header.kind is FrameKind.ERROR:
                raise remote_error(value)
            return header, value
        return None

    def _handle(self, kind: FrameKind, value: dict[str, Any], execute: Execute) -> None:
        match kind:
            case FrameKind.ORDER:
                execute(*from_wire(value))
            case FrameKind.NORM:
                self._norms.known(*norm_from_wire(value))
            case FrameKind.ENDING:
                self.may_exit = True
            case FrameKind.RESCUE:
                self.lost = parse(value, ServerLost).lost
            case FrameKind.END:
                pass  # `listen` returns on this frame.
            case _:
                raise ProtocolError("unexpected", f"unexpected {kind.name} from shard 0")

    def _open_orders(self, timeout: float | None = None) -> Channel:
        channel, payload = self._connect(OrdersHello(SERVER, "orders", self._received.received), timeout)
        ready = parse(payload, OrdersReady)
        self.probe = ready.probe
        step = ready.start_step
        if (here := self._resume_point.align(step)) != step:
            channel.close()
            raise CheckpointDamaged(
                f"{self._launch.name} resumes from step {here} but ps-0 from step {step}: one of them cannot read the "
                "newest checkpoint"
            )
        return channel

    def _open_arrivals(self, timeout: float | None = None) -> Channel:
        channel, ready = self._connect(Hello(SERVER, "arrivals"), timeout)
        self._sent.resume(channel, parse(ready, ArrivalsReady).received)
        return channel

    def _connect(self, introduction: Hello, timeout: float | None) -> tuple[Channel, dict[str, Any]]:
        launch = self._launch
        training = bytes.fromhex(self._launch.training_id)
        seconds = launch.timeouts.retry if timeout is None else timeout
        channel = control_link.open_channel(launch, seconds, launch.step_limit)
        hello = Header(FrameKind.HELLO, training, worker=launch.ordinal)
        return channel, channel.introduce(hello, introduction)
