"""Replicate a server's shard on the next server, and save the shard of a lost server from its replica.

A lost server still causes a full restart, which reuses the resume path. Joining in place would save only startup time,
and would have to move the update order, membership and every connection to a new process.
"""

import logging
import time
from collections.abc import Callable, Mapping
from functools import partial

from paceline.base.transport.connections import SERVER
from paceline.training.backends.parameter_server.replication import emergency_checkpoint
from paceline.training.backends.parameter_server.replication import survivors as meeting
from paceline.training.backends.parameter_server.replication.agreement import Reached, Shards, agreed, newest
from paceline.training.backends.parameter_server.replication.emergency_checkpoint import WorkerStates
from paceline.training.backends.parameter_server.replication.replica_frames import SharedState
from paceline.training.backends.parameter_server.replication.replica_holder import ReplicaHolder
from paceline.training.backends.parameter_server.replication.replica_sender import ReplicaSender, SnapshotSender
from paceline.training.backends.parameter_server.replication.survivors import (
    RescuedFiles,
    RescueHello,
    RescueOrders,
    RescueRendezvous,
    RescueResult,
)
from paceline.training.backends.parameter_server.server.checkpointing import ShardCheckpoints, copied
from paceline.training.backends.parameter_server.server.executor import Executor
from paceline.training.backends.parameter_server.server.gradient_norm import Key, Norms
from paceline.training.backends.parameter_server.server.prepared_update import Interrupted
from paceline.training.backends.parameter_server.server.shard import Shard
from paceline.training.backends.parameter_server.server.worker_connections import new_shard
from paceline.training.checkpoint.manifest import StoredFile
from paceline.training.checkpoint.part_report import check_file
from paceline.training.checkpoint.part_writer import Part
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.storage.location import CheckpointLocation
from paceline.training.control.acceptor import Handler
from paceline_core.errors import PeerLost
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.updates.events import Save

MEET_SECONDS = 20.0  # The wait for the other survivors to arrive. Writing may take as long as the step timeout.
NOTHING_LOST = RescueResult()  # The newest checkpoint already has every update.
log = logging.getLogger("paceline")


class Replication:
    """The replication state of one server.

    `executors` is keyed by optimizer group. Servers wait for each other through `norms` and `agree`. `kept` returns
    shard 0's worker state, and `sent` is called with the size in bytes of each replicated update.
    """

    def __init__(
        self,
        launch: ProcessSettings,
        executors: Mapping[int, Executor],
        restored: Restored | None,
        norms: Norms,
        agree: Callable[[Key], object],
        kept: Callable[[], WorkerStates],
        sent: Callable[[int], None],
    ) -> None:
        self._launch = launch
        self._executors = executors
        self._restored = restored
        self._norms = norms
        self._timeout = min(MEET_SECONDS, launch.end_limit or MEET_SECONDS)
        self._kept = kept if launch.ordinal == 0 else self._states_of_replica
        self._holder = ReplicaHolder(launch.ordinal, launch.spec.server.replicas, launch.world_size, self._new_shard)
        self._sender = ReplicaSender(launch, agree, self._shared, sent)
        self.snapshots = SnapshotSender(launch) if launch.ordinal == 0 else None
        self._meeting = RescueRendezvous(self._timeout, launch.step_limit)

    def handlers(self) -> dict[str, Handler]:
        """Return the handlers for other servers' connections."""
        return {"replica": self._holder.serve, "rescue": self._meeting.serve}

    def replicate(self, group: int) -> Callable[..., None]:
        """Return the function that sends this optimizer group's updates to the replica."""
        return partial(self._sender.replicate, group)

    def close(self) -> None:
        """End every wait for other servers."""
        self._sender.interrupt()
        self._norms.end(Interrupted())
        if self.snapshots is not None:
            self.snapshots.interrupt()

    def rescue(self, lost: int, checkpoints: ShardCheckpoints) -> int | None:
        """Save a checkpoint with the other survivors. Returns its step, or None if none was needed or possible."""
        began = time.monotonic()
        try:
            self._stop()
            lowest = min({*range(self._launch.spec.server.replicas)} - {lost})
            leads = self._launch.ordinal == lowest
            step = self._lead(lost, checkpoints) if leads else self._follow(lost, lowest, checkpoints)
        except Exception as error:  # The training resumes from the newest checkpoint, as without replication.
            why = str(error) or type(error).__name__
            self._meeting.end(RescueResult(error=why))
            log.warning("the shard of ps-%d and the updates since the newest checkpoint are lost: %s", lost, why)
            return None
        if step is not None:
            log.warning("step %d is saved, including the shard of ps-%d (%.1f s)", step, lost, time.monotonic() - began)
        return step

    def _stop(self) -> None:
        for executor in dict(self._executors).values():
            executor.halt()
        self.close()
        self._holder.close()

    def _lead(self, lost: int, checkpoints: ShardCheckpoints) -> int | None:
        launch = self._launch
        root = self._root()
        began = time.monotonic()
        others = {*range(launch.spec.server.replicas)} - {lost, launch.ordinal}
        arrived = self._meeting.wait_for_reports(others)
        if any(report.lost != lost for report in arrived.values()):
            raise PeerLost("more than one server was lost")
        shards = [*self._reached(lost), *(shard for report in arrived.values() for shard in report.shards)]
        checkpoints.close()  # A checkpoint in progress may be for the same step.
        if newest(shards) <= (self._restored.manifest.step if self._restored else 0):
            self._meeting.end(NOTHING_LOST)
            return None
        versions = agreed(shards)
        in_order = [versions[group] for group in sorted(versions)]
        step = sum(in_order)
        kept = self._kept()
        if _is_complete(root, step):
            self._meeting.end(NOTHING_LOST)
            return None
        workers = emergency_checkpoint.states(kept, launch.world_size, in_order)
        lookup.of_step(root, step).begin()
        self._meeting.order(RescueOrders(in_order))
        files = self._write(lost, in_order)
        for report in self._meeting.wait_for_files(others):
            files += _checked_files(report)
        manifest = emergency_checkpoint.commit(launch, root, in_order, kept, workers, files)
        checkpoints.saved(manifest, time.monotonic() - began)
        self._meeting.end(RescueResult(step))
        return step

    def _follow(self, lost: int, lowest: int, checkpoints: ShardCheckpoints) -> int | None:
        report = RescueHello(SERVER, "rescue", lost, [dict(shard) for shard in self._reached(lost)])

        def write(orders: RescueOrders) -> RescuedFiles:
            if orders.versions is None:
                return RescuedFiles([])
            try:
                checkpoints.close()
                return RescuedFiles(self._write(lost, orders.versions))
            except Exception as error:  # The leader receives the error and logs it.
                return RescuedFiles(error=f"ps-{self._launch.ordinal}: {error}")

        result = meeting.attend(self._launch, lowest, report, write, self._timeout, self._launch.step_limit)
        if result.error:
            raise PeerLost(result.error)
        return result.step

    def _reached(self, lost: int) -> list[Shards]:
        """Return the versions of this shard and, if held here, of the lost shard's replica. Raises PeerLost."""
        if any(executor.unsound for executor in dict(self._executors).values()):
            raise PeerLost("the script changed parameters between steps, which replicas do not record")
        shards: list[Shards] = [
            {p: e.ask(partial(_reached, e), self._timeout) for p, e in dict(self._executors).items()}
        ]
        if self._holder.of == lost:
            with self._holder.lock:
                shards.append({p: Reached(c.version, c.next_version) for p, c in self._holder.replicas.items()})
        return shards

    def _write(self, lost: int, versions: list[int]) -> list[StoredFile]:
        """Advance this shard and, if held here, the lost shard's replica to these versions, and write them."""
        parts: list[tuple[int, Part]] = []
        for group, version in enumerate(versions):
            save = Save(sum(versions), len(versions), asks=False)
            executor = self._executors[group]
            own = executor.ask(partial(_part, executor, group, version, save), self._timeout)
            parts.append((self._launch.ordinal, own))
            if self._holder.of == lost:
                with self._holder.lock:
                    replica = self._holder.replicas[group]
                    replica.settle(version)
                    _check_version(replica.version, version)
                    parts.append((lost, copied(replica.shard, replica.untrained, version, group, save)))
        return emergency_checkpoint.write_parts(lookup.of_step(self._root(), sum(versions)), parts)

    def _root(self) -> CheckpointLocation:
        root = lookup.root(self._launch)
        if root is None:
            raise PeerLost("the training saves no checkpoints")
        return root

    def _shared(self) -> SharedState:
        """Return the shared worker state that is sent to shard 0's replica."""
        if self._launch.ordinal:
            return SharedState({}, unrepeatable=False)
        kept = self._kept()
        return SharedState(dict(kept.firsts), kept.unrepeatable)

    def _states_of_replica(self) -> WorkerStates:
        shared = self._holder.shared
        return WorkerStates(
            self._holder.snapshots, self._holder.left, shared.firsts, shared.unrepeatable, self._restored
        )

    def _new_shard(self, group: int, ordinal: int) -> Shard | None:
        executor = self._executors.get(group)
        return None if executor is None else new_shard(self._launch, executor.shard.signature, ordinal)


def _reached(executor: Executor) -> Reached:
    prepared = executor.prepared
    return Reached(executor.version, executor.version if prepared is None else prepared.version)


def _part(executor: Executor, group: int, version: int, save: Save) -> Part:
    executor.settle(version)
    _check_version(executor.version, version)
    return copied(executor.shard, executor.untrained, version, group, save)


def _check_version(version: int, wanted: int) -> None:
    if version != wanted:
        raise PeerLost(f"a shard is at version {version}, but the servers agreed on {wanted}")


def _is_complete(root: CheckpointLocation, step: int) -> bool:
    return lookup.of_step(root, step).manifest() is not None


def _checked_files(report: RescuedFiles) -> list[StoredFile]:
    if report.error is not None:
        raise PeerLost(report.error)
    try:
        for file in report.files:
            check_file(file, int(file.name.partition(".")[0].removeprefix("ps-")))
    except ValueError as error:
        raise PeerLost(f"another server sent a malformed report: {error}") from error
    return list(report.files)
