"""Frames between shards are delivered once and in order over broken connections, and lost shards are reported."""

import random
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind, Header
from paceline.base.transport.messages import parse
from paceline.base.transport.resumable_stream import ResumableReceiver, ResumableSender
from paceline.training.backends.parameter_server.messages import ArrivalsReady
from paceline.training.backends.parameter_server.server import followers
from paceline_core.errors import PacelineError, ProtocolError
from paceline_core.lifecycle.timeouts import Timeouts
from tests.support.inprocess import ID, Cutting, Served, Trainee
from tests.support.runs import eventually
from tests.support.seeds import chosen_seed

pytestmark = pytest.mark.slow

TRAINING = bytes.fromhex(ID)


@pytest.fixture
def opened() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def a_connection(opened: ExitStack) -> tuple[Channel, Channel]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        here = socket.create_connection(listener.getsockname())
        there, _ = listener.accept()
    ends = Channel(here, TRAINING, "here", 5), Channel(there, TRAINING, "there", 5)
    for end in ends:
        opened.callback(end.close)
    return ends


class FrameRecorder:
    """A receiver that records the frames it has handled."""

    def __init__(self) -> None:
        self.receiver, self.values = ResumableReceiver(), list[int]()

    def one(self, channel: Channel) -> int:
        """Handle one frame and return its acknowledgement."""
        header = channel.header()
        value = channel.json(header)
        self.receiver.take(header, lambda: self.values.append(value["value"]))
        return header.version


@pytest.mark.parametrize("attempt", range(20))
def test_frames_are_delivered_once_and_in_order(attempt: int, opened: ExitStack) -> None:
    seed = chosen_seed()
    print(f"seed {seed}")
    rng, recorder, sent = random.Random(seed), FrameRecorder(), 0
    sender = ResumableSender(3, lambda: 0)
    while sent < 60:
        near, far = a_connection(opened)
        sender.resume(near, recorder.receiver.received)
        for _ in range(rng.randrange(12)):
            sender.send(FrameKind.ARRIVED, {"value": sent})
            sent += 1
        for _ in range(rng.randrange(sent - sender.delivered + 1)):
            recorder.one(far)
            if rng.random() < 0.5:
                sender.acknowledged(recorder.receiver.received)
        near.close()
    near, far = a_connection(opened)
    sender.resume(near, recorder.receiver.received)
    while recorder.receiver.received < sent:
        recorder.one(far)
    assert recorder.values == list(range(sent))
    sender.acknowledged(sent)
    assert sender.delivered == sent


def test_header_acknowledges_the_reverse_stream(opened: ExitStack) -> None:
    near, far = a_connection(opened)
    sender = ResumableSender(3, lambda: 17)
    sender.resume(near, 0)
    sender.send(FrameKind.ORDER, {"value": 1})
    assert FrameRecorder().one(far) == 17


def test_missing_frame_is_a_protocol_error() -> None:
    receiver = ResumableReceiver()
    receiver.take(Header(FrameKind.ORDER, TRAINING, step=1), lambda: None)
    with pytest.raises(ProtocolError, match="frame 3 came after 1"):
        receiver.take(Header(FrameKind.ORDER, TRAINING, step=3), lambda: None)


def test_failed_frame_is_not_acknowledged() -> None:
    receiver = ResumableReceiver()
    with pytest.raises(ZeroDivisionError):
        receiver.take(Header(FrameKind.ORDER, TRAINING, step=1), lambda: 1 // 0)  # type: ignore[arg-type, return-value]
    assert receiver.received == 0


@pytest.mark.parametrize("received", [-1, 1, 4, None, "2", 2.0, True])
def test_impossible_acknowledgement_is_refused(received: object, opened: ExitStack) -> None:
    near, _ = a_connection(opened)
    sender = ResumableSender(0, lambda: 0)
    for number in range(3):
        sender.send(FrameKind.ORDER, {"value": number})
    sender.acknowledged(2)
    sender.acknowledged(1)  # came late, over an older connection
    with pytest.raises(ProtocolError):
        sender.resume(near, parse({"received": received}, ArrivalsReady).received)
    with pytest.raises(ProtocolError):
        sender.acknowledged(4)


def two_shards(relayed: bool = False, **more: object) -> tuple[list[Served], list[Cutting]]:
    leader = Served(shards=2, **more)
    relays = [Cutting(leader.address, random.Random(0), cuts=0)] if relayed else []
    between = relays[0].address if relayed else leader.address
    return [leader, Served(addresses=between, ordinal=1, shards=2, **more)], relays


def test_permanently_lost_shard_is_reported() -> None:
    servers, relays = two_shards(relayed=True, timeouts=Timeouts(retry=0.3, refusal=0.0))
    eventually(lambda: hasattr(servers[1].service.leader, "_arrivals"))  # Until then, the startup timeout applies.
    eventually(lambda: all(f._open.total() == 2 for f in servers[0].service.followers._followers.values()))
    relays[0].close()
    eventually(lambda: not any(server.thread.is_alive() for server in servers))
    assert len(relays[0].relayed) == 2  # A third connection could carry one server's error to the other.
    assert str(servers[0].error) == "ps-1 was lost: its connection broke and it did not come back in 0.3 s"
    assert str(servers[1].error).startswith("ps-0 was lost: cannot reach ps-0")


@pytest.mark.parametrize("failing", [0, 1])
def test_failing_shard_sends_its_error_to_peers(failing: int) -> None:
    servers, _ = two_shards()
    eventually(lambda: all(f._open.total() == 2 for f in servers[0].service.followers._followers.values()))
    servers[failing].service.fail(PacelineError("no space left on device"))
    for server in servers:
        server.thread.join(15)
        assert str(server.error) == "no space left on device"


def test_end_frame_is_resent_after_a_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    servers, relays = two_shards(relayed=True)
    worker = Trainee(",".join(s.address for s in servers), width=4, shards=2)
    worker.steps(range(2))
    broadcast = followers.FollowerConnections._broadcast

    def cut_before(self: followers.FollowerConnections, kind: FrameKind, value: dict[str, object]) -> None:
        if kind is FrameKind.END:
            for each in relays[0].relayed:
                each.end(True)
        broadcast(self, kind, value)

    monkeypatch.setattr(followers.FollowerConnections, "_broadcast", cut_before)
    worker.weights()
    for server in servers:
        server.thread.join(9)
        assert not server.thread.is_alive()
        assert server.error is None
    relays[0].close()


def test_shutdown_does_not_await_an_absent_shard() -> None:
    connections = followers.FollowerConnections(2, lambda _: None, None, retry_seconds=0.2)  # type: ignore[arg-type]
    eventually(lambda: connections.end(0.1))
    assert connections.lost() is None
