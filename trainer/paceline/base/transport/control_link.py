"""Connect a process of a training to its control server, and compare their clocks."""

import time

from paceline.base.transport import endpoint
from paceline.base.transport.channel import Channel
from paceline.base.transport.connections import WORKER
from paceline.base.transport.frames import FrameKind, Header
from paceline.base.transport.messages import Hello, Message, ServerTime
from paceline_core.lifecycle.launch import ProcessSettings

ANSWER_SECONDS = 10.0
# The interval between clock comparisons, and the round trips in each.
CLOCK_SECONDS = 30.0
CLOCK_TRIES = 5


def open_channel(launch: ProcessSettings, connect_timeout: float, timeout: float) -> Channel:
    """Connect to the control server, retrying for `connect_timeout` seconds. Raises Unreachable."""
    training = bytes.fromhex(launch.training_id)
    server = launch.control_server
    moves = launch.spec.replaces_coordinator
    return endpoint.connect(launch.servers[0], training, server, launch.tls, connect_timeout, timeout, moves)


def connect(launch: ProcessSettings, purpose: str, seconds: float = 0.0) -> Channel:
    """Open a worker's channel of the kind `purpose`, retrying for `seconds`. By default, try only once."""
    channel = open_channel(launch, seconds, seconds or ANSWER_SECONDS)
    channel.introduce(header(launch, FrameKind.HELLO), Hello(WORKER, purpose))
    return channel


def header(launch: ProcessSettings, kind: FrameKind, number: int = 0) -> Header:
    """Return the header of a frame from the worker that `launch` describes."""
    return Header(kind, bytes.fromhex(launch.training_id), launch.ordinal, launch.incarnation, number)


def clock_offset(launch: ProcessSettings, channel: Channel) -> float:
    """Return the seconds by which the server's clock is ahead, from the fastest of several round trips, as NTP does."""
    trips = []
    for _ in range(CLOCK_TRIES):
        sent = time.time()
        channel.send_json(header(launch, FrameKind.CLOCK), Message())
        server_time = channel.message(channel.expect(FrameKind.VALUE), ServerTime).time
        answered = time.time()
        trips.append((answered - sent, server_time - (sent + answered) / 2))
    return min(trips)[1]


def answer_clock(channel: Channel, request: Header) -> None:
    """Answer one frame of `clock_offset`, on the server."""
    channel.json(request)
    channel.reply(FrameKind.VALUE, ServerTime(time.time()))
