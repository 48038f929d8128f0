"""Turn complete pushes into orders on shard 0, and execute those orders on every shard."""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial

from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.metrics import Instruments
from paceline.training.backends.parameter_server.server.checkpointing import ShardCheckpoints
from paceline.training.backends.parameter_server.server.executor import Executor
from paceline.training.backends.parameter_server.server.followers import FollowerConnections
from paceline.training.backends.parameter_server.server.late_gradients import LateGradients
from paceline.training.backends.parameter_server.server.leader_connection import LeaderConnection
from paceline.training.backends.parameter_server.server.round_calls import RoundCalls
from paceline.training.backends.parameter_server.server.sequencer import ArrivalLog, Sequencer, machine
from paceline.training.backends.parameter_server.server.update_counter import UpdateCounter
from paceline.training.control.membership import Membership
from paceline.training.control.worker_lines import WorkerLines
from paceline.training.recovery.legacy_replay import is_legacy_replay
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.updates.events import (
    SILENT,
    Action,
    Elapsed,
    Event,
    Gathered,
    Gathers,
    Joined,
    Left,
    Pushed,
    Wanted,
)


class Ordering:
    """The component of a shard that turns complete pushes into ordered updates.

    Shard 0 has one sequencer for each optimizer group, and sends each order to its `followers`. Any other shard reports
    its arrivals to its `leader`, and gets the orders from there. An error in a sequencer fails the training.

    On shard 0, the connection thread that completes a push runs the sequencer, under that sequencer's lock, and so
    executes the order. On a follower, the `orders` thread executes it.
    """

    def __init__(
        self,
        launch: ProcessSettings,
        membership: Membership,
        instruments: Instruments,
        *,
        executors: Mapping[int, Executor],
        checkpoints: ShardCheckpoints,
        counter: UpdateCounter,
        leader: LeaderConnection | None,
        followers: FollowerConnections,
        fail: Callable[[Exception], None],
    ) -> None:
        self._launch = launch
        self._membership = membership
        self._executors = executors
        self._checkpoints = checkpoints
        self._counter = counter
        self._leader = leader
        self._followers = followers
        self._fail = fail
        self._sequencers: dict[int, Sequencer] = {}  # By optimizer group.
        self._logs: dict[int, ArrivalLog] = {}
        self._lock = threading.Lock()
        self.lines = WorkerLines()
        self.round_calls: RoundCalls | None = None
        self._late_gradients: LateGradients | None = None
        knobs = launch.spec.knobs
        if leader is None and knobs.local is not None:
            merged = partial(instruments.observe, metrics.PARTICIPANTS)
            self.round_calls = RoundCalls(self.lines, knobs.local.grace, elapsed=self._end_round, merged=merged)
        elif leader is None and knobs.greatest_delay is not None:
            self._late_gradients = LateGradients(self.lines, knobs.greatest_delay)

    def arrived(self, group: int, event: Joined | Pushed) -> None:
        """Handle a push or join that is complete on this shard."""
        if self._leader:
            self._leader.arrived(group, event)
        else:
            self.sequence(group, 0, event)

    def sequence(self, group: int, shard: int, event: Joined | Pushed) -> None:
        """Sequence a push or join that is complete on one shard. Shard 0 only."""
        if isinstance(event, Pushed):
            self._membership.pushed(event.worker)
        with self._failing_on_error():
            self._sequencer(group).arrived(shard, event)

    def left(self, worker: int, incarnation: int, is_final: bool = True) -> None:
        """Remove a worker that has left or was lost from every state machine."""
        self.submit_to_all(Left(worker, incarnation, is_final))

    def submit_to_all(self, event: Gathers | Gathered | Wanted | Left) -> None:
        """Pass an event to every optimizer group's state machine."""
        for group in self._groups():
            self._submit(group, event)

    def skip_silent(self, group: int) -> None:
        """Stop waiting for workers that have not pushed within the timeout, as during evaluation."""
        for worker in self.waiting_for(group):
            self._submit(group, Gathers(worker, self._membership.incarnation(worker), SILENT))

    def waiting_for(self, group: int) -> tuple[int, ...]:
        """Return the workers that the others are waiting for. Only shard 0 knows them."""
        return () if self._leader else self._sequencer(group).waiting_for()

    def blocked_by(self, workers: set[int]) -> set[int]:
        """Return the workers whose pushes are waiting for a push from each of `workers`.

        This assumes that every update needs all workers.
        """
        present, _ = self._membership.presence(0.0)
        awaited = (set(self.waiting_for(group)) for group in self._groups())
        return {worker for missing in awaited if workers <= missing for worker in present - missing}

    def local_steps(self, group: int, worker: int, step: int) -> int:
        """Return the number of local steps for a worker's push in a replay, or 0 in a live run."""
        return self._sequencer(group).local_steps(worker, step) if self._launch.replay and not self._leader else 0

    def decided_steps(self, worker: int) -> list[int]:
        """Return a worker's last decided step in each optimizer group."""
        return [self._sequencer(group).last_step(worker) for group in sorted(self._groups())]

    def execute(self, group: int, event: Event, actions: Sequence[Action]) -> None:
        """Log an order and queue it on this shard's executor."""
        launch = self._launch
        try:
            if group not in self._logs:
                self._logs[group] = ArrivalLog(launch.output, launch.ordinal, group, is_legacy_replay(launch))
            self._logs[group].write(actions, event)
        except OSError as error:
            self._fail(error)
        if group in self._executors:
            self._executors[group].order(actions)
            if isinstance(event, Left) and event.is_final:
                self._executors[group].release(event.worker, event.incarnation)
        if isinstance(event, Left) and self._leader:
            self._membership.leave(event.worker, event.incarnation)

    def close(self) -> None:
        """Close the arrival logs. Raises OSError."""
        for arrival_log in list(self._logs.values()):
            arrival_log.close()

    def _groups(self) -> list[int]:
        with self._lock:
            return list(self._sequencers)

    def _sequencer(self, group: int) -> Sequencer:
        """Return an optimizer group's sequencer, creating it on first use."""
        assert self._leader is None, "only shard 0 decides"
        with self._lock:
            if group not in self._sequencers:
                state = machine(self._launch, group, self._checkpoints.version(group))
                shards = self._launch.spec.server.replicas
                self._sequencers[group] = Sequencer(state, shards, partial(self._decided, group))
            return self._sequencers[group]

    def _submit(self, group: int, event: Gathers | Gathered | Wanted | Left | Elapsed) -> None:
        with self._failing_on_error():
            self._sequencer(group).submit(event)

    def _end_round(self, event: Elapsed) -> None:
        with suppress(Exception):  # `_submit` has already failed the training.
            self._submit(0, event)  # Local steps allow only one optimizer group.

    def _decided(self, group: int, event: Event, actions: Sequence[Action]) -> None:
        """Execute an order on shard 0 and forward it to the followers. Must be called in decision order."""
        actions = self._checkpoints.after(group, event, actions, lambda other: self._sequencer(other).order)
        self._counter.count(group, actions, self._sequencer(group).arrivals)
        self.execute(group, event, actions)
        self._followers.send_order(group, event, actions)
        if self.round_calls:
            self.round_calls.follow(actions)
        if self._late_gradients:
            self._late_gradients.follow(group, actions)

    @contextmanager
    def _failing_on_error(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self._fail(error)
            raise
