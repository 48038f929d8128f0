"""Run one shard as a service: build its parts, and decide what happens when a worker or a server is lost."""

import logging
import math
import threading
from functools import partial
from pathlib import Path

from paceline.backends.parameter_server.replication.emergency_checkpoint import WorkerStates
from paceline.backends.parameter_server.replication.replication import Replication
from paceline.backends.parameter_server.server import final_weights
from paceline.backends.parameter_server.server.checkpointing import ShardCheckpoints
from paceline.backends.parameter_server.server.executor import Executor, UpdateRules
from paceline.backends.parameter_server.server.followers import FollowerConnections
from paceline.backends.parameter_server.server.gradient_norm import NORM, Key, Norms
from paceline.backends.parameter_server.server.leader_connection import GONE_SECONDS, LeaderConnection
from paceline.backends.parameter_server.server.merging import Merging
from paceline.backends.parameter_server.server.ordering import Ordering
from paceline.backends.parameter_server.server.shard import Shard
from paceline.backends.parameter_server.server.update_counter import UpdateCounter
from paceline.backends.parameter_server.server.worker_connections import WorkerConnections
from paceline.checkpoint.resume_point import ResumePoint
from paceline.checkpoint.snapshot import with_replay
from paceline.checkpoint.storage import folder_probe
from paceline.control import divergence
from paceline.control.acceptor import Acceptor, Handler
from paceline.control.gathering import Gathering
from paceline.control.key_value_store import KeyValueStore
from paceline.control.membership import lost
from paceline.control.report_server import Reports
from paceline.control.server_shell import TICK_SECONDS, ServerShell, for_peers
from paceline.control.snapshot_store import SnapshotStore
from paceline.control.termination import Termination
from paceline.telemetry import metrics
from paceline.telemetry.process_trace import Update
from paceline_core.errors import NotFinite, PacelineError, PeerLost, PlaceTaken, UsageError
from paceline_core.events import (
    Wanted,
)
from paceline_core.launch import Launch

log = logging.getLogger("paceline")


class ParameterService(ServerShell):
    """The parameter server for shard `launch.ordinal`.

    Shard 0 also sequences updates, decides when the training ends, hosts the store, collects reports, serves /status,
    and holds the frozen parameters and buffers.
    """

    checkpoints: ShardCheckpoints

    def __init__(self, launch: Launch) -> None:
        resume_point = ResumePoint.of(launch)
        knobs = launch.spec.knobs
        timeouts = launch.timeouts
        shards = launch.spec.server.replicas
        grace = timeouts.short_worker_grace if knobs.continues_immediately else timeouts.worker_grace
        super().__init__(launch, grace=grace, in_ring=False)
        membership = self.membership
        status = self.training_status
        if knobs.greatest_delay is not None:
            self.metrics.set(metrics.MAX_STALENESS, knobs.greatest_delay)
        self._over = threading.Event()  # Set when shard 0 declares the training over.
        self._has_diverged = False
        self.executors: dict[int, Executor] = {}  # By optimizer group.
        self.termination = Termination(launch.end_limit, self._can_exit)
        self.norms = Norms(shards, launch.step_limit)
        self.leader = None if self.first else LeaderConnection(launch, self.norms, resume_point)
        self.store = self._new_store()
        self.checkpoints = ShardCheckpoints(
            launch,
            resume_point,
            membership,
            self.store,
            status.checkpoints,
            executors=self.executors,
            report_part=self.leader.send_saved if self.leader else None,
            lacks_server=lambda: self.followers.away(GONE_SECONDS) is not None,
        )
        self.followers: FollowerConnections = FollowerConnections(
            shards,
            arrived=lambda group, shard, event: self.ordering.sequence(group, shard, event),
            fail=self.fail,
            norms=self.norms,
            saved=self.checkpoints.add_part,
            start_step=resume_point.step,
            probe=resume_point.probe,
            retry_seconds=timeouts.retry,
        )
        counter = UpdateCounter(
            knobs,
            status,
            membership,
            executors=self.executors,
            refuse=lambda worker, incarnation, error: self.connections.refuse(worker, incarnation, error),
            fail=self.fail,
        )
        self.ordering: Ordering = Ordering(
            launch,
            membership,
            status,
            self.metrics,
            executors=self.executors,
            checkpoints=self.checkpoints,
            counter=counter,
            leader=self.leader,
            followers=self.followers,
            fail=self.fail,
        )
        self.connections: WorkerConnections = WorkerConnections(
            launch,
            membership,
            status,
            self.metrics,
            ordering=self.ordering,
            executors=self.executors,
            new_executor=self._new_executor,
        )
        self.replication = self._new_replication() if launch.spec.replicated else None
        self.reports = Reports(
            membership,
            status,
            left=self.ordering.left,
            fail=self.fail,
            states=self.checkpoints,
            snapshots=self.snapshots,
            decided_steps=self._decided_steps,
            mirror=self.replication.snapshots if self.replication else None,
        )
        self.acceptor = Acceptor(launch, self._handlers(), self.metrics, membership.is_newest)

    def _new_store(self) -> KeyValueStore:
        in_step = self.knobs.waits_for_all
        gathering = Gathering(
            self.membership,
            self._store_timeout,
            gathered=self.training_status.gathered,
            # The state machines must know who is in a collective, because another worker may be steps behind.
            waits=lambda event: self.ordering.submit_to_all(event) if self.knobs.waits_for_steps else None,
            in_lockstep=in_step and self.knobs.minimum is None,
            # A worker may be hours behind and still reach the call in which the others wait.
            stepped=lambda: -math.inf if in_step else self.training_status.stepped,
        )
        return KeyValueStore(
            self.membership,
            self._store_timeout,
            gathering,
            left=lambda *process: self.ordering.left(*process),
            gpu_unused=self.training_status.gpu_unused,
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
        if self.first:
            handlers |= {
                "report": self.reports.serve,
                "idle": self.stalls.serve,
                "orders": self.followers.serve_orders,
                "arrivals": self.followers.serve_arrivals,
                "store": partial(self.store.serve, extra=self.checkpoints.operations),
            }
        if self.first and self.knobs.calls_workers:
            handlers["inquiry"] = self.ordering.lines.serve
        return handlers | (self.replication.handlers() if self.replication else {})

    def _new_executor(self, group: int, shard: Shard) -> Executor:
        others = [executor.shard for executor in self.executors.values()]
        self.metrics.set(metrics.PARAMETER_BYTES, sum(b.nbytes for s in (*others, shard) for b in s.buckets))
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
        )
        executor = Executor(shard, rules, observe=self._applied, save=partial(self.checkpoints.write_part, group))
        if self.checkpoints.prepare(executor, group):
            self.connections.initialised.add(group)
        return executor

    def _sum(self, key: Key, part: float) -> float:
        """Return the sum of a value over all shards. Raises PeerLost, or Interrupted if a server is lost."""
        if self.leader:
            self.leader.send_norm(key, part)
        else:
            self.followers.add_norm(0, key, part)
        return self.norms.total(key)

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
        if not self.training_status.finished:
            self.membership.fail(error)
            for executor in list(self.executors.values()):
                executor.fail(error)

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
                leader.lost = 0
            elif self.termination:
                leader.may_exit = True  # Shard 0 is gone and cannot give permission to exit.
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
        failure = self.membership.failure or next((e.failure for e in executors if e.failure), None)
        if failure is not None:
            error = for_peers(failure, f"ps-{self.launch.ordinal}")
            if self.leader:
                self.leader.send_failure(error)
            self._refuse_peers(error, linger=True)
            raise failure
        if self.first:  # Only shard 0 receives the workers' reports.
            self._check_lost_workers()
            self.store.gathering.check_deadlock(self.ordering.blocked_by)
        if (gone := self.followers.lost()) is not None:
            self.fail(gone)
        self.checkpoints.poll(None if self.knobs.waits_for_all else self._snapshot_of)
        if self.ordering.round_calls and self.checkpoints.waits_for_update():
            self.ordering.submit_to_all(Wanted())
        if self._finished() or (self._lost_server(0.0) is None and self.termination.should_exit()):
            return True
        if terminating:
            self.training_status.servers_end = True
        # A server that holds the only replica of a lost shard must stay until that is saved.
        if self.followers.has_terminating() and self._lost_server(0.0) is None and self._can_exit():
            self.followers.allow_exit()
        self.metrics.set(metrics.QUEUE, sum(len(executor.pushes) for executor in executors))
        return False

    def _finished(self) -> bool:
        if self.first:
            have_ended = self.membership.finished()
            self._check_replacements_end()  # Afterwards, so that it sees the last reports.
            return have_ended and self.checkpoints.idle() and self.followers.end(TICK_SECONDS)
        return self._over.is_set()

    def _can_exit(self) -> bool:
        """Return True if this terminating server has no checkpoint to wait for."""
        if self.launch.spec.checkpoint is None:
            return True
        return self.leader.can_exit() if self.leader else self.checkpoints.can_exit()

    def _check_lost_workers(self) -> None:
        # Terminating workers are excluded, because the others may be about to exit too.
        for worker in self.membership.overdue(at_once=self.membership.started - self.checkpoints.terminating()):
            self._on_lost(worker)
        if self.knobs.minimum is not None:
            seconds = 0.0 if self.training_status.servers_end else self.knobs.lost_seconds
            for worker, incarnation in self.membership.drop_lost(self.knobs.minimum, seconds):
                self._drop(worker, incarnation)
        for worker in self.membership.not_replaced() if self.knobs.replacement_resumes_step else ():
            self.fail(lost(worker))

    def _check_replacements_end(self) -> None:
        """Warn once if a replacement trains on alone after the others, which were in step with it, have ended."""
        membership = self.membership
        if self._has_diverged or not membership.replacements or self.knobs.continues_without_worker:
            return
        with membership.changed:
            replaced = set(membership.replacements)
            others = membership.members.keys() - replaced
            if not others or not others <= membership.left:
                return
        workers = self.training_status.workers
        last = max(workers[worker].step for worker in others)
        if any(workers[worker].step > last for worker in replaced):
            self._has_diverged = True
            divergence.explain(f"the others ended after step {last}, but it continues alone", membership)

    def _on_lost(self, worker: int) -> None:
        is_replaceable = self.knobs.replaces_alone and worker not in self.membership.irreplaceable
        if not is_replaceable or (self.knobs.waits_for_all and not self.training_status.replaceable(worker)):
            self.fail(lost(worker))
            return
        self._record_lost(worker)
        if self.knobs.waits_for_all:
            self._log_waiting(worker)
            return
        log.warning("%s; the others continue without it", lost(worker))
        self.ordering.left(worker, self.membership.incarnation(worker), is_final=False)  # It may reconnect.
        if snapshot := self._snapshot_of(worker):
            self.checkpoints.record_dropped(worker, snapshot)

    def _drop(self, worker: int, incarnation: int) -> None:
        """Let the others continue without a lost worker until its replacement joins."""
        self.ordering.left(worker, incarnation)  # None of its steps is decided after this.
        assert self.snapshots is not None, "snapshots are kept wherever workers can be dropped"
        snapshot = self.snapshots.of(worker, incarnation + 1, self._decided_steps(worker))
        if not snapshot:
            self.fail(lost(worker))
            return
        state = with_replay(snapshot, self.ordering.decided_steps(worker))
        with self.membership.changed:  # A replacement's arrival is recorded under the same lock.
            if self.membership.retire(worker, incarnation):
                taken = PlaceTaken(f"the training has continued without worker-{worker}, which is being replaced")
                self.connections.refuse(worker, incarnation, taken)  # In case it is still alive.
                self.checkpoints.record_dropped(worker, state)
                self._record_dropped(worker)

    def _snapshot_of(self, worker: int) -> bytes | None:
        """Return the snapshot that a worker would resume from."""
        if self.snapshots is None or worker in self.membership.irreplaceable:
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
        if self.first:
            self.followers.announce_lost(server)
        step = self.replication.rescue(server, self.checkpoints)
        saved = "" if step is None else f"; step {step} is saved, including its shard"
        self.fail(PeerLost(f"ps-{server} was lost: its connection broke and it did not come back{saved}"))

    def _worker_states(self) -> WorkerStates:
        """Return the worker state that shard 0 replicates to the next server."""
        snapshots = self.snapshots or SnapshotStore()
        unrepeatable = self.training_status.has_gathered or snapshots.cleared()
        left = self.checkpoints.final_states()
        return WorkerStates(snapshots, left, self.store.firsts(), unrepeatable, self.checkpoints.restored)

    def _write_output(self) -> None:
        if self.replication:
            self.replication.close()
        if self.termination:
            self.followers.allow_exit()
        for group, executor in sorted(self.executors.items()):
            if executor.failure is None:
                executor.stop()
            if self.launch.output and group in self.connections.initialised:
                try:
                    self._write_weights(group, executor, Path(self.launch.output))
                except OSError as error:  # A checkpoint in progress must still be written.
                    self.membership.fail(error)

    def _write_weights(self, group: int, executor: Executor, folder: Path) -> None:
        if (name := final_weights.not_finite(executor)) is not None:
            self.training_status.weights_not_finite(name)
            try:
                self.training_status.check_finite()
            except NotFinite as error:
                self.membership.fail(error)
        if self.first:
            self._write_status(folder)
        self._retry_write(partial(final_weights.write, executor, group, folder))

    def _close(self) -> None:
        if self.leader:
            self.leader.close()
        for finish in (self.ordering.close, self.training_status.close, lambda: self.trace.write(self.launch.output)):
            try:
                finish()
            except OSError as error:
                self.membership.fail(error)  # For example a full disk. Unwritten output is lost, so the run fails.
