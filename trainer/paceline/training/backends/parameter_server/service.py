"""Run one shard as a service: build its parts, poll them, and rescue the shard of a lost server.

Start. The constructor finds the checkpoint to resume from, and builds the parts. `run` connects a follower to shard 0,
and then accepts connections. The server does not know the model yet: an optimizer group's shard and executor are built
when its first worker connects. From then on, the connections' and executors' threads make the updates, while the main
thread calls `_poll`, which handles a lost server, a failure, lost workers, checkpoints and the end, in that order.

End. Once every worker has left and no checkpoint is in progress, shard 0 tells the followers that the training is over.
Each server then stops its executors, writes its part of the weights, finishes its checkpoints and closes its
connections. After SIGTERM, a server exits as soon as it has no checkpoint to wait for, or when its grace period ends.

Failure. Any thread may call `fail`, which records the error and wakes the connections that wait for an update. The next
poll sends the error to shard 0 if this is a follower, answers all connections with it for a short time, and raises it.
The peers thereby report the cause, and not merely a closed connection.

Rescue. A broken connection between two servers may be reopened, so a server counts as lost only after a timeout.
Without replication, that fails the training at once. With it, the remaining servers first try to save a checkpoint that
includes their replica of the lost shard. They then fail too, and the restarted training resumes from that checkpoint.
"""

import math
import os
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path

from paceline.diagnosis.probe.process_trace import Update
from paceline.diagnosis.telemetry import metrics
from paceline.training.backends.parameter_server.replication.emergency_checkpoint import WorkerStates
from paceline.training.backends.parameter_server.replication.replication import Replication
from paceline.training.backends.parameter_server.server import final_weights, resources
from paceline.training.backends.parameter_server.server.checkpointing import ShardCheckpoints
from paceline.training.backends.parameter_server.server.executor import Executor, UpdateRules
from paceline.training.backends.parameter_server.server.followers import FollowerConnections
from paceline.training.backends.parameter_server.server.gradient_norm import NORM, SAVED, Key, Norms
from paceline.training.backends.parameter_server.server.leader_connection import GONE_SECONDS, LeaderConnection
from paceline.training.backends.parameter_server.server.merging import Merging
from paceline.training.backends.parameter_server.server.ordering import Ordering
from paceline.training.backends.parameter_server.server.shard import Shard
from paceline.training.backends.parameter_server.server.table_shard import TableShard
from paceline.training.backends.parameter_server.server.update_counter import UpdateCounter
from paceline.training.backends.parameter_server.server.worker_connections import WorkerConnections, own_shard
from paceline.training.checkpoint.resume_point import ResumePoint
from paceline.training.checkpoint.snapshot import with_replay
from paceline.training.checkpoint.storage import folder_probe
from paceline.training.control import divergence, worker_loss
from paceline.training.control.acceptor import Acceptor, Handler
from paceline.training.control.gathering import Gathering
from paceline.training.control.report_server import ReportServer
from paceline.training.control.server_shell import TICK_SECONDS, ServerShell, for_peers
from paceline.training.control.snapshot_store import SnapshotStore
from paceline.training.control.termination import Termination
from paceline.training.control.worker_loss import Response, lost
from paceline.training.model import heap
from paceline.training.model.signature import Signature
from paceline_core.errors import NotFinite, PacelineError, PeerLost, PlaceTaken, UsageError
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.updates.events import (
    Save,
    Wanted,
)


class ParameterService(ServerShell):
    """The parameter server for shard `launch.ordinal`.

    Shard 0 also sequences updates, decides when the training ends, hosts the store, collects reports, serves /status,
    and holds the frozen parameters and buffers. It implements `LossHandling` for parameter servers.

    Besides the threads of `ServerShell`, each optimizer group has an executor thread, and a follower has the `orders`
    thread. Any of them may call `fail`.
    """

    checkpoints: ShardCheckpoints

    def __init__(self, launch: ProcessSettings) -> None:
        resume_point = ResumePoint.of(launch)
        super().__init__(launch)
        plane = self.plane
        shards = launch.spec.server.replicas
        if self.knobs.greatest_delay is not None:
            self.metrics.set(metrics.MAX_STALENESS, self.knobs.greatest_delay)
        self._over = threading.Event()  # Set when shard 0 declares the training over.
        self._has_diverged = False
        self.executors: dict[int, Executor] = {}  # By optimizer group. Only `_executor_for` adds one.
        self._executors_lock = threading.Lock()
        self.norms = Norms(shards, launch.step_limit)
        self.leader = None if self.is_control_server else LeaderConnection(launch, self.norms, resume_point)
        self.followers = followers = FollowerConnections(
            shards, self.fail, self.norms, resume_point.step, resume_point.probe, launch.timeouts.retry
        )
        self.checkpoints = ShardCheckpoints(
            launch,
            resume_point,
            self.membership,
            self.store,
            plane.checkpoints,
            executors=self.executors,
            report_part=self.leader.send_saved if self.leader else None,
            lacks_server=lambda: followers.away(GONE_SECONDS) is not None,
        )
        self.termination = Termination(launch.end_limit, self._can_exit)
        self.ordering = Ordering(
            launch,
            self.membership,
            self.metrics,
            executors=self.executors,
            checkpoints=self.checkpoints,
            counter=UpdateCounter(plane, self.executors, self.fail),
            leader=self.leader,
            followers=followers,
            fail=self.fail,
        )
        self.gathering = self._new_gathering()
        self.replication = self._new_replication() if launch.spec.replicated else None
        self.connections = WorkerConnections(plane, self.ordering, self._executor_for)
        self.reports = ReportServer(
            plane,
            leave=self._leave,
            fail=self.fail,
            states=self.checkpoints,
            decided_steps=self._decided_steps,
            mirror=self.replication.snapshots if self.replication else None,
        )
        self.acceptor = Acceptor(launch, self._handlers(), self.metrics, self.membership.is_newest)

    def _new_gathering(self) -> Gathering:
        in_step = self.knobs.waits_for_all
        return Gathering(
            self.membership,
            self._store_timeout,
            gathered=self.plane.gathered,
            # The state machines must know who is in a collective, because another worker may be steps behind.
            waits=self.ordering.submit_to_all if self.knobs.waits_for_steps else lambda _: None,
            in_lockstep=in_step and self.knobs.minimum is None,
            # A worker may be hours behind and still reach the call in which the others wait.
            stepped=lambda: -math.inf if in_step else self.statistics.stepped,
        )

    def _new_replication(self) -> Replication:
        return Replication(
            self.launch,
            executors=self.executors,
            restored=self.checkpoints.restored,
            norms=self.norms,
            agree=lambda key: self._sum(key, 0.0),
            kept=self._worker_states,
            sent=lambda nbytes: self.metrics.add(metrics.SERVER_BYTES, nbytes, "copied"),
        )

    def _handlers(self) -> dict[str, Handler]:
        """Return the handler for each kind of connection."""
        handlers: dict[str, Handler] = {"lane": self.connections.serve}
        if self.is_control_server:
            arrivals = partial(
                self.followers.serve_arrivals, arrived=self.ordering.sequence, saved=self.checkpoints.add_part
            )
            handlers |= {
                "report": self.reports.serve,
                "idle": self.stalls.serve,
                "orders": self.followers.serve_orders,
                "arrivals": arrivals,
                "store": partial(self.store.serve, extra=self._operations(self.gathering)),
            }
        if self.is_control_server and self.knobs.calls_workers:
            handlers["inquiry"] = self.ordering.lines.serve
        return handlers | (self.replication.handlers() if self.replication else {})

    def _executor_for(self, group: int, signature: Signature) -> Executor:
        """Return an optimizer group's executor, and create it when the group's first connection opens."""
        with self._executors_lock:
            if group not in self.executors:
                others = [executor.shard.signature for executor in self.executors.values()]
                self.executors[group] = self._new_executor(group, *own_shard(self.launch, signature, others))
            return self.executors[group]

    def _new_executor(self, group: int, shard: Shard, tables: TableShard | None) -> Executor:
        gradients = self.launch.spec.gradients
        local = self.knobs.local
        rules = UpdateRules(
            reads_parameters=self.knobs.waits_for_all,
            all_change_alike=not self.knobs.continues_without_worker,
            max_norm=gradients.max_norm,
            checks_gradients=gradients.on_non_finite.checks_gradients,
            total_norm=lambda version, part: self._sum((group, version, NORM), part),
            replicate=self.replication.replicate(group) if self.replication else None,
            merging=Merging(shard, local, partial(self.metrics.set, metrics.OUTER_GAIN)) if local else None,
            around_update=partial(heap.reused_temporaries, gradients.bucket_bytes, resources.threads(os.environ)),
        )
        executor = Executor(shard, rules, observe=self._applied, save=partial(self._save, group), tables=tables)
        executors = (*self.executors.values(), executor)
        dense = sum(bucket.nbytes for each in executors for bucket in each.shard.buckets)
        self.metrics.set(metrics.PARAMETER_BYTES, dense + sum(each.tables.nbytes for each in executors if each.tables))
        self.checkpoints.prepare(executor, group)
        return executor

    def _save(self, group: int, executor: Executor, save: Save) -> None:
        """Save an optimizer group's part. With tables, wait for all servers, so that none times out for another."""
        self.checkpoints.write_part(group, executor, save)
        if executor.tables:
            key = (group, save.step, SAVED)
            with suppress(PeerLost):  # The training is ending, which `_poll` handles.
                self._add_part(key, 0.0)
            self.norms.wait(key, lambda: self.plane.finished)

    def _sum(self, key: Key, part: float) -> float:
        """Return the sum of a value over all shards. Raises PeerLost, or Interrupted if a server is lost."""
        self._add_part(key, part)
        return self.norms.total(key)

    def _add_part(self, key: Key, part: float) -> None:
        if self.leader:
            self.leader.send_norm(key, part)
        else:
            self.followers.add_norm(0, key, part)

    def _applied(self, update: Update) -> None:
        self.metrics.observe(metrics.APPLY, update.end - update.begin)
        self.metrics.add(metrics.LOCK_WAIT, update.waited)
        self.metrics.set(metrics.VERSION, sum(executor.version for executor in list(self.executors.values())))
        self.trace.update(update)

    def run(self) -> None:
        """Serve until every worker has left, then write the weights. Raises the error that failed the training."""
        super().run()
        if self.membership.failure:  # The output could not be written, or the final weights are not finite.
            raise self.membership.failure

    def fail(self, error: Exception) -> None:
        """Fail the training with this error, unless it is already over."""
        if not self.plane.finished:
            self.membership.fail(error)
            for executor in list(self.executors.values()):
                executor.outcomes.fail(error)

    def _open(self) -> None:
        if self.leader:
            self.leader.connect()
            threading.Thread(target=self._listen, args=(self.leader,), name="orders", daemon=True).start()
            try:
                if self.leader.probe is not None:
                    folder_probe.check_shared(self.launch, self.leader.probe)
            except UsageError as error:
                self.fail(error)
        super()._open()

    def _listen(self, leader: LeaderConnection) -> None:
        try:
            leader.listen(self.ordering.execute)
            self._over.set()
        except PacelineError as error:
            if self.replication and not error.from_peer and not leader.may_exit:
                leader.declare_leader_lost()
            elif self.termination:
                leader.allow_exit()
            else:
                self.fail(error if error.from_peer else PeerLost(f"ps-0 was lost: {error}"))
        except Exception as error:  # Without orders, every worker would wait until its timeout.
            error.add_note("could not execute the orders from ps-0")
            self.fail(error)

    def _poll(self) -> bool:
        terminating = bool(self.termination) or self.followers.has_terminating()
        if (server := self._lost_server(GONE_SECONDS if terminating else self.launch.timeouts.retry)) is not None:
            self._rescue(server)
        executors = list(self.executors.values())
        failure = self.membership.failure or next(filter(None, (each.outcomes.failure for each in executors)), None)
        if failure is not None:
            error = for_peers(failure, f"ps-{self.launch.ordinal}")
            if self.leader:
                self.leader.send_failure(error)
            self._refuse_peers(error, linger=True)
            raise failure
        if self.is_control_server:  # Only shard 0 receives the workers' reports.
            try:
                worker_loss.poll(self.membership, self.plane.situation, self)
            except PeerLost as loss:
                self.fail(loss)
            self.gathering.check_deadlock(self.ordering.blocked_by)
        if (gone := self.followers.lost()) is not None:
            self.fail(gone)
        self.checkpoints.poll(None if self.knobs.waits_for_all else self._snapshot_of)
        if self.ordering.round_calls and self.checkpoints.waits_for_update():
            self.ordering.submit_to_all(Wanted())
        if self._finished() or (self._lost_server(0.0) is None and self.termination.should_exit()):
            return True
        if terminating:
            self.plane.announce_servers_end()
        # A server that holds the only replica of a lost shard must stay until that is saved.
        if self.followers.has_terminating() and self._lost_server(0.0) is None and self._can_exit():
            self.followers.allow_exit()
        self.metrics.set(metrics.QUEUE, sum(len(executor.pushes) for executor in executors))
        return False

    def _finished(self) -> bool:
        if self.is_control_server:
            have_ended = self.membership.finished()
            self._check_replacements_end()  # Afterwards, so that it sees the last reports.
            return have_ended and self.checkpoints.idle() and self.followers.end(TICK_SECONDS)
        return self._over.is_set()

    def _can_exit(self) -> bool:
        """Return True if this terminating server has no checkpoint to wait for."""
        if self.launch.spec.checkpoint is None:
            return True
        return self.leader.can_exit() if self.leader else self.checkpoints.can_exit()

    def _leave(self, worker: int, incarnation: int) -> None:
        self.ordering.left(worker, incarnation)
        super()._leave(worker, incarnation)

    def _check_replacements_end(self) -> None:
        """Warn once if a replacement keeps training after the other workers, which ran in lockstep, have finished."""
        membership = self.membership
        if self._has_diverged or self.knobs.continues_without_worker or not membership.replacements:
            return
        with membership.changed:
            replaced = membership.replacements
            others = membership.members.keys() - replaced
            if not others or not others <= membership.left:
                return
        workers = self.statistics.workers
        last = max(workers[worker].step for worker in others)
        if any(workers[worker].step > last for worker in replaced):
            self._has_diverged = True
            divergence.explain(f"the others ended after step {last}, but it continues alone", membership)

    def newly_lost(self) -> list[int]:
        """Declare overdue workers lost, and return them.

        A worker whose process has exited is lost at once, unless it was terminating: then the others may be about to
        exit too.
        """
        return self.membership.overdue(at_once=self.membership.started - self.checkpoints.terminating())

    def loss_error(self, worker: int) -> PeerLost:
        """Return the error for a lost worker."""
        return lost(worker)

    def survive_loss(self, worker: int, response: Response) -> None:
        """Remove a lost worker from the update order, unless the others wait for it."""
        if response is Response.CONTINUE:
            self.ordering.left(worker, self.membership.incarnation(worker), is_final=False)  # It may reconnect.
            if snapshot := self._snapshot_of(worker):
                self.checkpoints.record_dropped(worker, snapshot)

    def drop_lost(self, minimum: int) -> list[int]:
        """Let the others continue without lost workers until their replacements join."""
        seconds = 0.0 if self.plane.servers_end else self.knobs.lost_seconds
        dropped = self.membership.drop_lost(minimum, seconds)
        return [worker for worker, incarnation in dropped if self._drop(worker, incarnation)]

    def _drop(self, worker: int, incarnation: int) -> bool:
        """Drop a worker, or return False if its replacement has just arrived. Raises PeerLost if it has no snapshot."""
        self.ordering.left(worker, incarnation)  # None of its steps is decided after this.
        assert self.snapshots is not None, "snapshots are kept wherever workers can be dropped"
        snapshot = self.snapshots.of(worker, incarnation + 1, self._decided_steps(worker))
        if not snapshot:
            raise lost(worker)
        state = with_replay(snapshot, self.ordering.decided_steps(worker))
        with self.membership.changed:  # A replacement's arrival is recorded under the same lock.
            if not self.membership.retire(worker, incarnation):
                return False
            taken = PlaceTaken(f"the training has continued without worker-{worker}, which is being replaced")
            self.membership.refuse(worker, incarnation, taken)  # In case it is still alive.
            self.checkpoints.record_dropped(worker, state)
            self.membership.leave_out(worker)
            return True

    def _snapshot_of(self, worker: int) -> bytes | None:
        """Return the snapshot that a worker would resume from."""
        if self.snapshots is None or self.membership.members[worker].is_irreplaceable:
            return None
        return self.snapshots.newest(worker, self._decided_steps(worker))

    def _decided_steps(self, worker: int) -> int:
        return sum(self.ordering.decided_steps(worker))

    def _lost_server(self, seconds: float) -> int | None:
        """Return a server that has been disconnected for more than `seconds`, if its shard can be rescued."""
        if self.replication is None or self.termination.at_once:
            return None
        return (self.leader or self.followers).away(seconds)

    def _rescue(self, server: int) -> None:
        """Save a checkpoint that includes a lost server's shard, then fail so that the training resumes from it."""
        assert self.replication is not None, "only a replicated shard can be rescued"
        if self.is_control_server:
            self.followers.announce_lost(server)
        step = self.replication.rescue(server, self.checkpoints)
        saved = "" if step is None else f"; step {step} is saved, including its shard"
        self.fail(PeerLost(f"ps-{server} was lost: its connection broke and it did not come back{saved}"))

    def _worker_states(self) -> WorkerStates:
        """Return the worker state that shard 0 replicates to the next server."""
        snapshots = self.snapshots or SnapshotStore()
        unrepeatable = self.plane.has_gathered or snapshots.cleared()
        left = self.checkpoints.final_states()
        return WorkerStates(snapshots, left, self.store.firsts(), unrepeatable, self.checkpoints.restored)

    def _write_output(self) -> None:
        if self.replication:
            self.replication.close()
        if self.termination:
            self.followers.allow_exit()
        # Only a finished training's weights are a result.
        is_interrupted = self.termination and len(self.membership.left) < self.launch.world_size
        writes = self.launch.output or (self.launch.weights and not is_interrupted)
        for group, executor in sorted(self.executors.items()):
            if executor.outcomes.failure is None:
                executor.stop()
            is_filled = executor.has_parameters and not executor.is_restoring
            if writes and is_filled and (folder := final_weights.folder(executor, self.launch)):
                try:
                    self._write_weights(group, executor, folder)
                except OSError as error:  # A checkpoint in progress must still be written.
                    self.membership.fail(error)

    def _write_weights(self, group: int, executor: Executor, folder: Path) -> None:
        if (name := final_weights.not_finite(executor)) is not None:
            self.plane.finiteness.record_weights(name)
            try:
                self.plane.check_finite()
            except NotFinite as error:
                self.membership.fail(error)
        if self.is_control_server:
            self._write_status(folder)
        self._retry_write(partial(final_weights.write, executor, group, folder))

    def _close(self) -> None:
        if self.leader:
            self.leader.close()
        for finish in (self.ordering.close, self.statistics.close, lambda: self.trace.write(self.launch.output)):
            try:
                finish()
            except OSError as error:
                self.membership.fail(error)  # For example a full disk. Unwritten output is lost, so the run fails.
