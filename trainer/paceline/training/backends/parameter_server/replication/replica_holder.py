"""Hold the replica of the previous server's shard and, for shard 0, the rest of the state that a checkpoint needs.

The replica lags by one update. It applies an update only when the next one arrives, because only then is it certain
that every shard has applied it.
"""

import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import SNAPSHOT_LIMIT, UNREADABLE, FrameKind, Header
from paceline.training.backends.parameter_server.replication import replica_frames
from paceline.training.backends.parameter_server.replication.replica_frames import (
    ANY_REPLICA,
    ReplicaFrame,
    ShardUpdate,
    SnapshotCopy,
    WholeShard,
    WorkerLeft,
)
from paceline.training.backends.parameter_server.server.prepared_update import PreparedUpdate, ScriptChanges
from paceline.training.backends.parameter_server.server.shard import Shard
from paceline.training.backends.parameter_server.server.untrained_tensors import UntrainedTensors
from paceline.training.control.report_server import STATE_BYTES
from paceline.training.control.snapshot_store import SnapshotStore
from paceline.training.model import optimizers
from paceline.training.model.tensor_bytes import Bytes
from paceline_core.errors import ProtocolError

# Builds the shard for an optimizer group and a server ordinal. Returns None while the group is unknown.
NewShard = Callable[[int, int], Shard | None]


@dataclass
class Shared:
    """The state from shard 0 that concerns all workers."""

    firsts: Mapping[str, str]  # The first value that worker 0 sent under each name.
    unrepeatable: bool = True  # Steps cannot be replayed, for example because workers made collective calls.


@dataclass(frozen=True)
class PendingUpdate:
    """A received update that the replica has not applied yet."""

    update: PreparedUpdate
    mean: list[Bytes]  # The mean gradient, by bucket.
    without: list[list[int]]  # By bucket: the positions of slices without a gradient. Empty for a skipped update.


class ShardReplica:
    """The replica of one optimizer group's shard at `version`, with the pending update to the next version."""

    def __init__(self, shard: Shard, version: int = 0) -> None:
        self.shard = shard
        self.version = version
        self.untrained = UntrainedTensors(shard.signature.untrained)
        self._prepared: list[PendingUpdate] = []  # Oldest first. Briefly holds two.
        self._spare: list[list[Bytes]] = []  # Reusable gradient buffers.

    @property
    def next_version(self) -> int:
        """Return the version after the pending updates, or the current one if there are none."""
        return self._prepared[-1].update.version if self._prepared else self.version

    def memory(self) -> list[Bytes]:
        """Return buffers to receive a gradient into."""
        return self._spare.pop() if self._spare else self.shard.whole_memory()

    def spare(self, mean: list[Bytes]) -> None:
        """Release gradient buffers for reuse."""
        self._spare.append(mean)

    def hold(self, pending: PendingUpdate) -> None:
        """Queue the update to the next version."""
        self._prepared.append(pending)

    def settle(self, version: int) -> None:
        """Apply the pending updates up to `version`."""
        while self._prepared and self._prepared[0].update.version <= version:
            pending = self._prepared.pop(0)
            for index, without in enumerate(pending.without):
                self.shard.take_mean(index, pending.mean[index], without)
            pending.update.apply(self.shard, self.untrained)
            self.version = pending.update.version
            self.spare(pending.mean)


class ReplicaHolder:
    """The holder of the previous server's replica.

    The threads of that server's connections change it under `lock`. In a rescue, the main thread closes and reads it.
    """

    def __init__(self, ordinal: int, shards: int, workers: int, new_shard: NewShard) -> None:
        self._workers = workers  # The world size.
        self.of = (ordinal - 1) % shards  # The server whose replica this is.
        self.replicas: dict[int, ShardReplica] = {}
        self.snapshots = SnapshotStore()
        self.left = dict[int, bytes]()
        self.shared = Shared({})
        self._new_shard = new_shard
        self._closed = False
        self.lock = threading.Lock()  # Held while a replica changes.

    def serve(self, channel: Channel, hello: Header, _: dict[str, Any]) -> None:
        """Serve one connection until it ends."""
        if hello.worker != self.of:
            raise ProtocolError("bad_server", f"ps-{hello.worker} has its replica on another server")
        channel.reply(FrameKind.READY)
        while True:
            header = channel.header(idle=True)
            if header.kind is not FrameKind.REPLICA:
                raise ProtocolError("unexpected", f"{header.kind.name} where REPLICA was expected")
            message = channel.message(header, ANY_REPLICA)
            try:
                self._take(channel, message)
            except UNREADABLE as error:
                raise ProtocolError("bad_payload", f"malformed REPLICA: {error}") from error

    def close(self) -> None:
        """Refuse further updates, so that the current state is the one that gets saved."""
        with self.lock:
            self._closed = True

    def _take(self, channel: Channel, message: ReplicaFrame) -> None:
        """Receive one message and acknowledge it. Work that can wait is done after the acknowledgement."""
        match message:
            case WholeShard():
                self._take_all(channel, message.group, message.version)
            case ShardUpdate():
                self._take_update(channel, message)
            case SnapshotCopy() | WorkerLeft():
                self._take_state(channel, message)

    def _check_open(self) -> None:
        if self._closed:
            raise EOFError(f"ps-{self.of} was declared lost, and its shard is being saved")

    def _take_all(self, channel: Channel, group: int, version: int) -> None:
        shard = self._new_shard(group, self.of)
        if shard is None:
            raise ProtocolError("unexpected", f"received a shard of the unknown model {group + 1}")
        replica = ShardReplica(shard, version)
        for index, bucket in enumerate(shard.parameters):
            replica_frames.receive_bucket(channel, FrameKind.INITIAL, index, bucket.view)
        shard.load_optimizer_state(replica_frames.receive_state(channel, shard))
        replica.untrained.take(0, replica_frames.receive_untrained(channel, shard))
        with self.lock:
            self._check_open()
            self.replicas[group] = replica
        channel.reply(FrameKind.READY)

    def _take_update(self, channel: Channel, update: ShardUpdate) -> None:
        replica = self.replicas[update.group]
        version = update.version
        again = version == replica.next_version
        if version != replica.next_version + (0 if again else 1):
            raise ProtocolError("bad_version", f"version {version} cannot follow version {replica.next_version}")
        mean = replica.memory()
        pending = _received(channel, replica.shard, update, mean)
        firsts = update.shared.firsts
        with self.lock:
            self._check_open()
            kept = self.shared.firsts if firsts is None else firsts
            self.shared = Shared(kept, update.shared.unrepeatable)
            if again:
                replica.spare(mean)
            else:
                replica.hold(pending)
            channel.reply(FrameKind.READY)
            replica.settle(version - 1)

    def _take_state(self, channel: Channel, message: SnapshotCopy | WorkerLeft) -> None:
        worker = message.worker
        if self.of != 0:
            raise ProtocolError("unexpected", f"ps-{self.of} sent a worker's state, which only ps-0 may do")
        if not 0 <= worker < self._workers:
            raise ProtocolError(
                "bad_worker", f"received a state of worker-{worker}, but there are {self._workers} workers"
            )
        if isinstance(message, WorkerLeft):
            self.left[worker] = replica_frames.receive_payload(channel, FrameKind.SNAPSHOT, STATE_BYTES)
        else:
            header = Header(
                FrameKind.KEPT,
                channel.training,
                worker,
                message.incarnation,
                message.step,
                bucket=message.optimizers,
            )
            self.snapshots.record(header, replica_frames.receive_payload(channel, FrameKind.KEPT, SNAPSHOT_LIMIT))
        channel.reply(FrameKind.READY)


def _received(channel: Channel, shard: Shard, update: ShardUpdate, mean: list[Bytes]) -> PendingUpdate:
    """Receive an update, reading its gradient into `mean`."""
    signature = shard.signature
    skipped = update.skipped
    settings = update.settings
    if not optimizers.same_options(settings, signature.settings):
        raise ProtocolError("bad_payload", "the update's settings do not match the optimizer's")
    changed = frozenset(replica_frames.indices(update.changed, len(signature.parameters)))
    values = {index: shard.memory(index) for index in replica_frames.indices(update.values, len(shard.buckets))}
    buckets = shard.buckets if not skipped else ()
    without = [
        replica_frames.indices(positions, len(bucket.slices))
        for positions, bucket in zip(update.without, buckets, strict=True)
    ]
    for index, into in values.items():
        replica_frames.receive_bucket(channel, FrameKind.INITIAL, index, into.view)
    state = replica_frames.receive_state(channel, shard) if update.state else None
    untrained = replica_frames.receive_untrained(channel, shard)
    for bucket in buckets:
        replica_frames.receive_bucket(channel, FrameKind.PUSH, bucket.index, mean[bucket.index].view)
    changes = ScriptChanges(update.worker, changed, values, state, untrained)
    return PendingUpdate(
        PreparedUpdate(update.version, settings, update.factor, float(update.scale), skipped, changes), mean, without
    )
