"""The frames that a server sends to the holder of its replica: a REPLICA frame, then the data that it describes.

REPLICA carries one of the messages below. The holder replies READY once it has the data.

The frames that REPLICA announces follow in this order: INITIAL (parameters, by bucket), STATE (the optimizer state),
STATICS (untrained tensors), PUSH (the mean gradient, by bucket), KEPT or SNAPSHOT.
"""

from dataclasses import replace
from typing import Any

import msgspec

from paceline.base.json_text import Number
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind, Header
from paceline.base.transport.messages import Message
from paceline.training.backends.parameter_server import untrained_codec
from paceline.training.backends.parameter_server.server.prepared_update import PreparedUpdate
from paceline.training.backends.parameter_server.server.shard import Shard
from paceline.training.backends.parameter_server.server.untrained_tensors import UntrainedTensors
from paceline.training.model import optimizer_state
from paceline.training.model.tensor_bytes import Data
from paceline_core.errors import ProtocolError


class ReplicaFrame(Message, frozen=True, tag_field="what"):
    """The base class of the payloads of REPLICA frames."""


class WholeShard(ReplicaFrame, frozen=True, tag="all"):
    """A message that announces a full copy of one optimizer group's shard."""

    group: int = msgspec.field(name="pair")
    version: int


class SharedState(Message, frozen=True):
    """A message with the state that all workers share, which shard 0 holds."""

    firsts: dict[str, str] | None  # Worker 0's first values, or None if they are unchanged.
    unrepeatable: bool  # The workers' steps cannot be replayed from their snapshots.


class ShardUpdate(ReplicaFrame, frozen=True, tag="update"):
    """A message that announces the update to a shard's next version. See `PreparedUpdate` and `ScriptChanges`."""

    group: int = msgspec.field(name="pair")
    version: int
    settings: list[dict[str, Any]]
    factor: float
    scale: Number
    skipped: bool
    worker: int  # The one whose changes follow.
    changed: list[int]  # The parameters that its script has changed.
    values: list[int]  # The buckets that hold them.
    state: bool  # An optimizer state follows.
    without: list[list[int]]  # By bucket: the positions of slices without a gradient.
    shared: SharedState


class SnapshotCopy(ReplicaFrame, frozen=True, tag="place"):
    """A message from shard 0 that announces a worker's snapshot."""

    worker: int
    incarnation: int
    step: int
    optimizers: int


class WorkerLeft(ReplicaFrame, frozen=True, tag="left"):
    """A message from shard 0 that announces a worker's final state."""

    worker: int


ANY_REPLICA: Any = WholeShard | ShardUpdate | SnapshotCopy | WorkerLeft


def send_all(
    channel: Channel, head: Header, group: int, shard: Shard, untrained: UntrainedTensors, version: int
) -> None:
    """Send a whole shard, which is at `version`."""
    channel.send_json(replace(head, kind=FrameKind.REPLICA), WholeShard(group, version))
    for index, bucket in enumerate(shard.parameters):
        channel.send(replace(head, kind=FrameKind.INITIAL, bucket=index), (bucket.view,))
    channel.send(replace(head, kind=FrameKind.STATE), (memoryview(shard.optimizer_state()),))
    channel.send(replace(head, kind=FrameKind.STATICS), untrained_codec.encode(untrained.held()))


def send_update(
    channel: Channel, head: Header, group: int, shard: Shard, update: PreparedUpdate, shared: SharedState
) -> None:
    """Send the update to a shard's next version, along with the state that all workers share."""
    changes = update.changes
    buckets = range(0 if update.skipped else len(shard.buckets))
    message = ShardUpdate(
        group=group,
        version=update.version,
        settings=[dict(each) for each in update.settings],
        factor=update.factor,
        scale=Number(update.scale),
        skipped=update.skipped,
        worker=changes.worker,
        changed=sorted(changes.changed),
        values=sorted(changes.values),
        state=changes.state is not None,
        without=[shard.without_gradient(index) for index in buckets],
        shared=shared,
    )
    channel.send_json(replace(head, kind=FrameKind.REPLICA), message)
    for index in sorted(changes.values):
        channel.send(replace(head, kind=FrameKind.INITIAL, bucket=index), (changes.values[index].view,))
    if changes.state is not None:
        channel.send(replace(head, kind=FrameKind.STATE), (memoryview(changes.state),))
    channel.send(replace(head, kind=FrameKind.STATICS), untrained_codec.encode(changes.untrained))
    for index in buckets:
        channel.send(replace(head, kind=FrameKind.PUSH, bucket=index), (shard.mean(index, update.first),))


def receive_bucket(channel: Channel, kind: FrameKind, index: int, into: memoryview) -> None:
    """Receive one bucket. Raises ProtocolError for any other frame."""
    header = _expect(channel, kind, len(into))
    if header.bucket != index:
        raise ProtocolError("bad_bucket", f"bucket {header.bucket} where {index} was expected")
    channel.into(header, into)


def receive_state(channel: Channel, shard: Shard) -> bytes:
    """Receive an optimizer state. Raises ProtocolError."""
    return receive_payload(channel, FrameKind.STATE, optimizer_state.limit(shard.buckets))


def receive_untrained(channel: Channel, shard: Shard) -> dict[int, Data]:
    """Receive the untrained tensors. Raises ProtocolError."""
    infos = shard.signature.untrained
    return untrained_codec.decode(receive_payload(channel, FrameKind.STATICS, untrained_codec.limit(infos)), infos)


def receive_payload(channel: Channel, kind: FrameKind, limit: int) -> bytes:
    """Receive a frame's payload. Raises ProtocolError."""
    return bytes(channel.bytes(_expect(channel, kind, limit)))


def indices(numbers: list[int], limit: int) -> list[int]:
    """Return `numbers`. Raises ValueError unless all are in range(limit)."""
    if any(not 0 <= number < limit for number in numbers):
        raise ValueError(f"an index is outside range({limit})")
    return numbers


def _expect(channel: Channel, kind: FrameKind, limit: int) -> Header:
    header = channel.expect(kind)
    header.check_size(limit)
    return header
