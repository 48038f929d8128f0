"""Connect a process of a training to its control server."""

from paceline.base.transport import endpoint
from paceline.base.transport.channel import Channel
from paceline.base.transport.connections import WORKER
from paceline.base.transport.frames import FrameKind, Header
from paceline.base.transport.messages import Hello
from paceline_core.lifecycle.launch import ProcessSettings

ANSWER_SECONDS = 10.0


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
