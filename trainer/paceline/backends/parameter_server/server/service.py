"""Run one shard as a service, from the first join to the last leave: its connections and its part in sequencing."""

import logging
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from paceline.backends.local_steps.merging import Merging
from paceline.backends.local_steps.round_calls import RoundCalls
from paceline.backends.parameter_server.replication import server_losses
from paceline.backends.parameter_server.replication.emergency_checkpoint import WorkersKept
from paceline.backends.parameter_server.replication.replication import Replication
from paceline.backends.parameter_server.server import final_weights
from paceline.backends.parameter_server.server.checkpointing import Checkpointing
from paceline.backends.parameter_server.server.executor import Executor, UpdateRules
from paceline.backends.parameter_server.server.followers import FollowerConnections
from paceline.backends.parameter_server.server.gradient_norm import NORM, Key, Norms
from paceline.backends.parameter_server.server.late_gradients import LateGradients
from paceline.backends.parameter_server.server.leader_connection import GONE_SECONDS, LeaderConnection
from paceline.backends.parameter_server.server.sequencer import ArrivalLog, Sequencer, machine
from paceline.backends.parameter_server.server.shard import Shard
from paceline.backends.parameter_server.server.worker_connections import WorkerConnections
from paceline.checkpoint.resume_point import Beginning
from paceline.checkpoint.snapshot import with_replay
from paceline.checkpoint.storage import folder_probe
from paceline.control.acceptor import Acceptor, Handler
from paceline.control.key_value_store import KeyValueStore
from paceline.control.membership import Membership, lost
from paceline.control.reports import Reports
from paceline.control.termination import ToldToEnd
from paceline.control.worker_lines import WorkerLines
from paceline.files.patient_log import patiently
from paceline.recovery.legacy_replay import is_legacy_replay
from paceline.recovery.snapshot_store import Places
from paceline.telemetry import json_text, metrics
from paceline.telemetry.http_pages import Page, serve
from paceline.telemetry.process_trace import ProcessTrace, Update
from paceline.telemetry.server.training_status import TrainingStatus
from paceline.telemetry.server.watch_page import WatchPage
from paceline_core import metric_series
from paceline_core.errors import NotFinite, PacelineError, PeerLost, PlaceTaken, UsageError
from paceline_core.events import (
    SILENT,
    Action,
    Apply,
    Elapsed,
    Event,
    Gathered,
    Gathers,
    Joined,
    Left,
    Postpone,
    Pushed,
    Reject,
    Wanted,
)
from paceline_core.finiteness import NONFINITE
from paceline_core.launch import Launch

TICK_SECONDS = 0.1
log = logging.getLogger("paceline")


class ParameterService:
    """The parameter server for shard `launch.ordinal`.

    Shard 0 also sequences updates, decides when the training ends, hosts the store, collects reports, serves /status,
    and holds the frozen parameters and buffers.
    """

    def __init__(self, launch: Launch) -> None:
        spec = launch.spec
        self.launch = launch
        beginning = Beginning.of(launch)
        self.told_to_end = ToldToEnd(launch.end_limit, self._may_end)  # On SIGTERM: save the current state, then exit.
        self.metrics = metrics.of_server(launch.training, launch.ordinal, metric_series.level(spec))
        self.knobs = spec.knobs
        if self.knobs.greatest_delay is not None:
            self.metrics.set(metrics.MAX_STALENESS, self.knobs.greatest_delay)
        self.trace = ProcessTrace(launch.name, time.monotonic())
        grace = launch.timeouts.short_worker_grace if self.knobs.goes_on_at_once else launch.timeouts.worker_grace
        self.membership = Membership(launch.world_size, launch.start_limit, launch.replaced, grace)
        self.first = launch.ordinal == 0
        self.connections = WorkerConnections(
            launch,
            self.membership,
            self.metrics,
            self._arrived,
            self._waiting_for,
            self._new_executor,
            self._local_steps,
            lambda: self.training_status.stepped,
            self._do_without_silent,
        )
        self.training_status = TrainingStatus(launch, self.metrics, self.membership.begun)
        timeout = max(launch.start_limit, launch.step_limit)
        self.store = KeyValueStore(self.membership, timeout, self._left, self.training_status.gathered, self._gathers)
        self.store.gathering.are_alike = self.knobs.waits_for_all and self.knobs.minimum is None
        # A worker may be hours behind and still reach the call in which the others wait.
        if not self.knobs.waits_for_all:
            self.store.gathering.stepped = lambda: self.training_status.stepped
        self.checkpointing = Checkpointing(
            launch,
            beginning,
            self.connections.executors,
            self.membership,
            self.store,
            None if self.first else self._tell_saved,
            self.training_status.checkpoints,
            lambda: self.followers.away(GONE_SECONDS) is not None,
        )
        self.norms = Norms(spec.server.replicas, launch.step_limit)
        self.followers = FollowerConnections(
            spec.server.replicas,
            self._sequence,
            self.fail,
            self.norms,
            self.checkpointing.hear_shard,
            self.checkpointing.begins_at,
            beginning.probe,
            launch.timeouts.retry,
        )
        self.norms.give = self.followers.give_norm
        local = self.knobs.local
        self.lines = WorkerLines()
        late = self.knobs.greatest_delay if self.first and local is None else None
        self.late_gradients = None if late is None else LateGradients(self.lines, late)
        self.round_calls = (
            RoundCalls(
                self.lines,
                local.grace,
                self._end_round,
                lambda count: self.metrics.observe(metrics.PARTICIPANTS, count),
            )
            if local is not None and self.first
            else None
        )
        self._sequencers: dict[int, Sequencer] = {}  # By optimizer group; only on shard 0.
        self._logs: dict[int, ArrivalLog] = {}
        self._making = threading.Lock()
        self.places = Places(self.knobs.waits_for_all) if launch.replaced else None
        self.replication = (
            Replication(
                launch,
                self.connections.executors,
                beginning.restored,
                self.norms,
                lambda key: self._sum(key, 0.0),
                self._workers_kept,
                lambda nbytes: self.metrics.add(metrics.SERVER_BYTES, nbytes, "copied"),
            )
            if spec.replicated
            else None
        )
        self.reports = Reports(
            self.membership,
            self.training_status,
            self._left,
            self.fail,
            self.checkpointing,
            self.places,
            self._made_by,
            self.replication.places if self.replication else None,
        )
        self.leader: LeaderConnection | None = None
        self._over = threading.Event()  # Set when shard 0 declares the training over.
        self.acceptor = Acceptor(launch, self._handlers(), self.metrics, self.membership.is_newest)

    def run(self) -> None:
        """Serve until every worker has left, then write the weights. Raises the error that failed the training."""
        pages: dict[str, Page] = {"/trace": self.trace.to_json}
        if self.first:
            watch = WatchPage(self.launch, self.training_status)
            pages |= {"/status": self.training_status.to_json, **watch.pages}
        web = serve(self.launch.metrics, self.metrics, pages, watch.log if self.first else lambda _: None)
        if not self.first:
            self.leader = LeaderConnection(self.launch, self._carry_out, self.norms, self.checkpointing.begins_with)
            threading.Thread(target=self._listen, name="orders", daemon=True).start()
            self._check_shared_folder(self.leader.probe)
        self.acceptor.open()
        try:
            self._wait()
        finally:
            self._end()
            web.shutdown()
            web.server_close()
        if self.membership.failure:
            raise self.membership.failure

    def fail(self, error: Exception) -> None:
        """Fail the training with this error, unless it is already over."""
        if not self.training_status.finished:
            self.membership.fail(error)
            for executor in list(self.connections.executors.values()):
                executor.fail(error)

    def _check_shared_folder(self, probe: str | None) -> None:
        """Fail the training if this shard cannot use shard 0's checkpoint folder."""
        try:
            if probe is not None:
                folder_probe.check_shared(self.launch, probe)
        except UsageError as error:
            self.fail(error)

    def _handlers(self) -> dict[str, Handler]:
        """Return the handler for each kind of connection."""
        handlers: dict[str, Handler] = {"lane": self.connections.serve}
        if self.first:
            handlers |= {
                "report": self.reports.serve,
                "orders": self.followers.serve_orders,
                "arrivals": self.followers.serve_arrivals,
                "store": self.store.serve,
            }
        if self.first and self.knobs.calls_workers:
            handlers["inquiry"] = self.lines.serve
        return handlers | (self.replication.handlers() if self.replication else {})

    def _wait(self) -> None:
        while True:
            self.membership.rest(TICK_SECONDS)
            executors = list(self.connections.executors.values())
            ends = bool(self.told_to_end) or self.followers.told_to_end()
            if (server := self._away(server_losses.limit(ends, self.launch.timeouts))) is not None:
                self._rescue(server)
            failure = self.membership.failure or next((e.failure for e in executors if e.failure), None)
            if failure is not None:
                self._say_why(failure)
                raise failure
            # Terminating workers are excluded, because the others may be about to exit too.
            at_once = self.membership.begun - self.checkpointing.ever_told_to_end()
            # Only shard 0 receives the workers' reports.
            for worker in self.membership.overdue((), at_once) if self.first else ():
                self._lost(worker)
            if self.knobs.minimum is not None and self.first:
                seconds = 0.0 if self.training_status.servers_end else self.knobs.lost_seconds
                for member in self.membership.go_on_without(self.knobs.minimum, seconds):
                    self._go_on_without(*member)
            for worker in self.membership.not_replaced() if self.knobs.replaced_where_it_was else ():
                self.fail(lost(worker))
            if (gone := self.followers.lost()) is not None:
                self.fail(gone)
            self.checkpointing.look(None if self.knobs.waits_for_all else self._place_of)
            if self.round_calls and self.checkpointing.waits_for_update():
                self._tell_all(Wanted())
            if self._finished() or (self._away(0.0) is None and self.told_to_end.ends_now()):
                return
            if ends:
                self.training_status.servers_end = True
            # A server that holds the only replica of a lost shard must stay until that is saved.
            if self.followers.told_to_end() and self._away(0.0) is None and self._may_end():
                self.followers.let_end()
            self.metrics.set(metrics.CONNECTED, self.membership.connected_workers())
            self.training_status.are_away(self.membership.presence(0.0)[1])
            self.metrics.set(metrics.QUEUE, sum(len(e.pushes) for e in executors))

    def _away(self, seconds: float) -> int | None:
        """Return a server that has been disconnected for more than `seconds`, if its shard can be rescued."""
        saves = self.replication is not None and not self.told_to_end.at_once
        return server_losses.away(self.leader, self.followers, seconds) if saves else None

    def _rescue(self, server: int) -> None:
        """Save a checkpoint that includes a lost server's shard, then fail so that the training resumes from it."""
        assert self.replication is not None, "else nobody holds it"
        if self.leader is None:
            self.followers.tell_lost(server)
        step = self.replication.rescue(server, self.checkpointing)
        saved = "" if step is None else f"; step {step} is saved, with what it held"
        self.fail(PeerLost(f"ps-{server} was lost: its connection broke and it did not come back{saved}"))

    def _workers_kept(self) -> WorkersKept:
        """Return the worker state that shard 0 replicates to the next server."""
        places = self.places or Places()
        unrepeatable = self.training_status.has_gathered or places.cleared()
        left = self.checkpointing.ended_with()
        return WorkersKept(places, left, self.store.firsts(), unrepeatable, self.checkpointing.restored)

    def _finished(self) -> bool:
        if not self.first:
            return self._over.is_set()
        if self.membership.finished() and self.checkpointing.idle() and self.followers.end(TICK_SECONDS):
            self._over.set()
        return self._over.is_set()

    def _say_why(self, failure: Exception) -> None:
        known = (
            failure if isinstance(failure, PacelineError) else PeerLost(f"ps-{self.launch.ordinal} failed: {failure}")
        )
        if self.leader:
            self.leader.tell_failure(known)
        self.acceptor.refuse(known)
        limit = time.monotonic() + self.launch.timeouts.refusal
        while time.monotonic() < limit and not self.told_to_end:
            time.sleep(TICK_SECONDS)

    def _may_end(self) -> bool:
        """Return True if this terminating server has no checkpoint to wait for."""
        if self.launch.spec.checkpoint is None:
            return True
        return self.leader.lets_end() if self.leader else self.checkpointing.may_end()

    def _lost(self, worker: int) -> None:
        if not self.knobs.replaces_alone or (self.knobs.waits_for_all and not self.training_status.replaceable(worker)):
            self.fail(lost(worker))
            return
        self.training_status.lost(worker, self.membership.incarnations[worker])
        if self.knobs.waits_for_all:
            log.warning("%s; the others wait for another in its place", lost(worker))
        else:
            log.warning("%s; the others go on", lost(worker))
            self._left(worker, self.membership.incarnations[worker])
            if snapshot := self._place_of(worker):
                self.checkpointing.gone_without(worker, snapshot)

    def _place_of(self, worker: int) -> bytes | None:
        """Return the snapshot that a worker would resume from."""
        return self.places.newest(worker, self._made_by(worker)) if self.places else None

    def _go_on_without(self, worker: int, incarnation: int) -> None:
        """Let the others continue without a lost worker until its replacement joins."""
        self._left(worker, incarnation)  # None of its steps is decided after this.
        assert self.places is not None, "where others go on without one, places are kept"
        snapshot = self.places.of(worker, incarnation + 1, self._made_by(worker))
        if not snapshot:
            self.fail(lost(worker))
            return
        state = with_replay(snapshot, self._steps_of(worker))
        with self.membership.changed:  # A replacement's arrival is recorded under the same lock.
            if self.membership.retire(worker, incarnation):
                taken = PlaceTaken(f"the others have gone on without worker-{worker}: another takes its place")
                self.connections.refuse(worker, incarnation, taken)  # In case it is still alive.
                self.checkpointing.gone_without(worker, state)
                self.training_status.goes_without(worker)
                log.warning("worker-%d: the others go on without it, until another is in its place", worker)

    def _made_by(self, worker: int) -> int:
        """Return the number of this worker's decided steps, summed over all optimizer groups."""
        return sum(self._steps_of(worker))

    def _steps_of(self, worker: int) -> list[int]:
        with self._making:
            sequencers = dict(self._sequencers)
        return [sequencers[pair].last_step(worker) for pair in sorted(sequencers)]

    def _end(self) -> None:
        self.training_status.end()
        if self.replication:
            self.replication.close()
        if self.told_to_end:
            self.followers.let_end()
        for pair, executor in sorted(self.connections.executors.items()):
            if executor.failure is None:
                executor.stop()
            if self.launch.output and pair in self.connections.initialised:
                try:
                    self._write_weights(pair, executor, Path(self.launch.output))
                except OSError as error:  # A checkpoint in progress must still be written.
                    self.membership.fail(error)
        self.checkpointing.close()
        self.acceptor.close()
        if self.leader:
            self.leader.close()
        for finish in (self._close_logs, self.training_status.close, lambda: self.trace.write(self.launch.output)):
            try:
                finish()
            except OSError as error:
                self.membership.fail(error)  # For example a full disk. Unwritten output is lost, so the run fails.

    def _write_weights(self, pair: int, executor: Executor, folder: Path) -> None:
        if (name := final_weights.not_finite(executor)) is not None:
            self.training_status.weights_not_finite(name)
            try:
                self.training_status.demand_finite()
            except NotFinite as error:
                self.membership.fail(error)
        if self.first:
            status = json_text.dumps(self.training_status.to_json(), indent=1)
            patiently(partial((folder / "status.json").write_text, status), lambda: bool(self.told_to_end))
        patiently(partial(final_weights.write, executor, pair, folder), lambda: bool(self.told_to_end))

    def _new_executor(self, pair: int, shard: Shard) -> Executor:
        others = [e.shard for e in self.connections.executors.values()]
        self.metrics.set(metrics.PARAMETER_BYTES, sum(b.nbytes for s in (*others, shard) for b in s.buckets))
        gradients = self.launch.spec.gradients
        rules = UpdateRules(
            self.knobs.waits_for_all,
            not self.knobs.goes_on_without,
            gradients.max_norm,
            gradients.on_non_finite.checks_gradients,
            lambda version, here: self._sum((pair, version, NORM), here),
            self.replication.replicate(pair) if self.replication else None,
            Merging(shard, self.knobs.local, partial(self.metrics.set, metrics.OUTER_GAIN))
            if self.knobs.local
            else None,
        )
        executor = Executor(shard, rules, self._applied, partial(self.checkpointing.copy, pair))
        if self.checkpointing.prepare(executor, pair):
            self.connections.initialised.add(pair)
        return executor

    def _sum(self, key: Key, here: float) -> float:
        """Return the sum of a value over all shards. Raises PeerLost, or Interrupted if a server is lost."""
        if self.leader:
            self.leader.tell_norm(key, here)
        else:
            self.norms.add(0, key, here)
        return self.norms.total(key)

    def _applied(self, update: Update) -> None:
        self.metrics.observe(metrics.APPLY, update.end - update.begin)
        self.metrics.add(metrics.LOCK_WAIT, update.waited)
        self.metrics.set(metrics.VERSION, sum(e.version for e in list(self.connections.executors.values())))
        self.trace.update(update)

    def _arrived(self, pair: int, event: Joined | Pushed) -> None:
        if self.leader:
            self.leader.arrived(pair, event)
        else:
            self._sequence(pair, 0, event)

    def _sequence(self, pair: int, shard: int, event: Joined | Pushed) -> None:
        """Sequence a push or join that is complete on one shard. Shard 0 only; an error here fails the training."""
        if isinstance(event, Pushed):
            self.training_status.pushed(event.worker)
        try:
            self._sequencer(pair).arrived(shard, event)
        except Exception as error:
            self.fail(error)
            raise

    def _left(self, worker: int, incarnation: int) -> None:
        with self._making:
            sequencers = list(self._sequencers.values())
        for sequencer in sequencers:
            try:
                sequencer.left(worker, incarnation)
            except Exception as error:
                self.fail(error)
                raise

    def _gathers(self, event: Gathers | Gathered) -> None:
        """Tell the state machines that a worker enters or leaves a collective, since another may be steps behind."""
        if self.knobs.waits_for_steps:
            self._tell_all(event)

    def _tell_all(self, event: Gathers | Gathered | Wanted) -> None:
        with self._making:
            pairs = list(self._sequencers)
        for pair in pairs:
            self._tell(pair, event)

    def _tell(self, pair: int, event: Gathers | Gathered | Wanted | Elapsed) -> None:
        try:
            self._sequencer(pair).tell(event)
        except Exception as error:
            self.fail(error)
            raise

    def _sequencer(self, pair: int) -> Sequencer:
        """Return an optimizer group's sequencer, creating it on first use. Each group is sequenced separately."""
        assert self.first, "only shard 0 decides"
        with self._making:
            if pair not in self._sequencers:
                give = partial(self._decided, pair)
                self._sequencers[pair] = Sequencer(
                    machine(self.launch, pair, self.checkpointing.version(pair)),
                    self.launch.spec.server.replicas,
                    give,
                )
            return self._sequencers[pair]

    def _end_round(self, event: Elapsed) -> None:
        with suppress(Exception):  # `_tell` has already failed the training.
            self._tell(0, event)  # Local steps allow only one optimizer group.

    def _local_steps(self, pair: int, worker: int, step: int) -> int:
        return self._sequencer(pair).local_steps(worker, step) if self.first and self.launch.replay else 0

    def _waiting_for(self, pair: int) -> tuple[int, ...]:
        return self._sequencer(pair).waiting_for() if self.first else ()

    def _do_without_silent(self, pair: int) -> None:
        """Stop waiting for workers that have not pushed within the timeout, as during evaluation. Shard 0 only."""
        for worker in self._waiting_for(pair):
            self._tell(pair, Gathers(worker, self.membership.incarnations.get(worker, 0), SILENT))

    def _decided(self, pair: int, event: Event, actions: Sequence[Action]) -> None:
        """Execute an order on shard 0 and forward it to the followers. Must be called in decision order."""
        actions = self.checkpointing.after(pair, event, actions, lambda other: self._sequencer(other).order)
        for action in actions:
            if isinstance(action, Apply):
                self._count_applied(pair, action)
            elif isinstance(action, Postpone):
                self._count_merged(pair, action.version, {action.worker: action.delay}, {action.worker: action.step})
            elif isinstance(action, Reject):
                self.training_status.rejected(action.worker, action.reason, action.delay)
                self._count_not_finite(pair, {action.worker: action.step})
        self._carry_out(pair, event, actions)
        self.followers.give(pair, event, actions)
        if self.round_calls:
            self.round_calls.follow(actions)
        if self.late_gradients:
            self.late_gradients.follow(pair, actions)

    def _tell_saved(self, value: dict[str, Any]) -> None:
        assert self.leader is not None, "connected before anything can be saved"
        self.leader.tell_saved(value)

    def _carry_out(self, pair: int, event: Event, actions: Sequence[Action]) -> None:
        try:
            self._log(pair).write(actions, event)
        except OSError as error:
            self.fail(error)
        if pair in self.connections.executors:
            self.connections.executors[pair].order(actions)
        if isinstance(event, Left) and not self.first:
            self.membership.leave(event.worker, event.incarnation)

    def _count_applied(self, pair: int, action: Apply) -> None:
        delays = {p.worker: action.version - 1 - p.version for p in action.pushes}
        executor = self.connections.executors[pair]
        sequencer = self._sequencer(pair)
        if self.knobs.local is not None:
            self._count_merged(pair, action.version, delays, {p.worker: p.step for p in action.pushes})
            return
        self._count_not_finite(pair, {p.worker: p.step for p in action.pushes})
        if not all(executor.pushes[w].applicable for w in delays):
            for worker, delay in delays.items():
                self.training_status.rejected(worker, NONFINITE, delay)
            return
        arrivals = {w: sequencer.arrivals[w] for w in delays} if self.knobs.names_lag else None
        self.training_status.applied(action.version + self._versions_beside(pair), delays, arrivals)

    def _count_merged(self, pair: int, version: int, delays: Mapping[int, int], steps: Mapping[int, int]) -> None:
        """Count local-step pushes one by one. A non-finite push is rejected without affecting the others."""
        pushes = self.connections.executors[pair].pushes
        non_finite = {worker for worker in delays if not pushes[worker].applicable}
        self._count_not_finite(pair, steps)
        for worker in non_finite:
            self.training_status.rejected(worker, NONFINITE, delays[worker])
        merged = {worker: delay for worker, delay in delays.items() if worker not in non_finite}
        self.training_status.applied(version + self._versions_beside(pair), merged, None)

    def _versions_beside(self, pair: int) -> int:
        executors = self.connections.executors.copy()  # Another thread may add one.
        return sum(executor.version for number, executor in executors.items() if number != pair)

    def _count_not_finite(self, pair: int, steps: Mapping[int, int]) -> None:
        """Record which of these steps had non-finite gradients, and quarantine workers or fail if necessary."""
        executor = self.connections.executors[pair]
        names = executor.shard.signature.parameters
        reports: dict[int, tuple[int, str | None]] = {}
        for worker, step in steps.items():
            push = executor.pushes.get(worker)
            if push is not None and push.step == step and not push.found_inf:
                reports[worker] = step, None if push.not_finite is None else names[push.not_finite].name
        for worker, refusal in self.training_status.gradients(pair, reports).items():
            self.connections.refuse(worker, self.membership.incarnations[worker], refusal)
        try:
            self.training_status.demand_finite()
        except NotFinite as error:
            self.fail(error)

    def _log(self, pair: int) -> ArrivalLog:
        if pair not in self._logs:
            self._logs[pair] = ArrivalLog(self.launch.output, self.launch.ordinal, pair, is_legacy_replay(self.launch))
        return self._logs[pair]

    def _close_logs(self) -> None:
        for log_of_pair in list(self._logs.values()):
            log_of_pair.close()

    def _listen(self) -> None:
        assert self.leader is not None, "only the other shards follow"
        try:
            self.leader.listen()
            self._over.set()
        except PacelineError as error:
            if self.replication and not error.from_peer and not self.leader.ends:
                self.leader.lost = 0
                return
            if self.told_to_end:
                self.leader.ends = True  # Shard 0 is gone and cannot give permission to exit.
                return
            self.fail(error if error.from_peer else PeerLost(f"ps-0 was lost: {error}"))
        except Exception as error:  # Without orders, every worker would wait until its timeout.
            error.add_note("the orders of ps-0 could not be carried out")
            self.fail(error)
