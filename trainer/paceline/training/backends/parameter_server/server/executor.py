"""Execute the state machine's actions on one shard, in order, and publish the outcomes to the connections.

The state machine on shard 0 decides which pushes form an update, and `sequencer.py` sends every shard the same orders.
So all shards pass through the same versions without a lock between them.

Each shard of an optimizer group has one executor thread, which owns its parameters and optimizer state. A connection's
thread receives a push into a buffer, hands it over, and waits for the outcome. The executor takes the orders from a
queue. For an update, it averages the pushes and steps the optimizer bucket by bucket, so that the first buckets of the
reply can leave while the later ones are computed. Clipping needs the norm of the whole gradient, and so takes an extra
pass. With replication, an update is sent to the replica before it is applied.

Any other thread that needs a consistent view of the tensors calls `ask`, which runs its function between two actions.
"""

import logging
import math
import queue
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, TypeVar

from paceline.diagnosis.probe.process_trace import Update
from paceline.training.backends.parameter_server.server.merging import Merging
from paceline.training.backends.parameter_server.server.outcomes import LaneOutcome, Outcomes, ReplyProgress
from paceline.training.backends.parameter_server.server.prepared_update import (
    Interrupted,
    PreparedUpdate,
    ScriptChanges,
)
from paceline.training.backends.parameter_server.server.sent_parameters import SentParameters
from paceline.training.backends.parameter_server.server.shard import Push, Shard
from paceline.training.backends.parameter_server.server.table_shard import TableShard, squares
from paceline.training.backends.parameter_server.server.untrained_tensors import UntrainedTensors
from paceline.training.model.tensor_bytes import Bytes, Data
from paceline_core.errors import CheckpointDamaged, NotFinite, UsageError
from paceline_core.reporting import finiteness
from paceline_core.reporting.finiteness import NONFINITE
from paceline_core.updates.events import Action, Admit, Apply, Postpone, Refresh, Reject, Reply, Save

SHOWN = 3  # Changed tensors that an error message names.
NORM_EPSILON = 1e-6  # The same value that torch.nn.utils.clip_grad_norm_ adds to the norm.
T = TypeVar("T")
log = logging.getLogger("paceline")


@dataclass(frozen=True)
class UpdateRules:
    """The update settings of one training, apart from the optimizer's own."""

    reads_parameters: bool  # Replies are sent directly from the parameters, without a copy.
    all_change_alike: bool  # Every worker's script makes the same changes between the same steps.
    max_norm: float | None = None  # The clipping limit for the mean gradient.
    checks_gradients: bool = True
    # Maps the version and this shard's squared norm to the gradient's squared norm over all shards.
    total_norm: Callable[[int, float], float] = lambda _, here: here
    # Sends an update to this shard's replica, and returns once every shard has done so. If it raises Interrupted, the
    # update is not applied.
    replicate: Callable[["Executor", PreparedUpdate], None] | None = None
    # Set with local steps, where a non-finite push is dropped without skipping the update.
    merging: Merging | None = None
    # Encloses each update after the first, which allocates the optimizer's state.
    around_update: Callable[[], AbstractContextManager[None]] = nullcontext


@dataclass(eq=False, repr=False)
class Executor:
    """The thread that owns one shard's tensors. Connections hand it pushes and wait for the outcomes.

    A connection's thread calls the `receive_` methods before its push is ordered, so the executor thread reads nothing
    that is still being written. Whichever thread decides or receives an order queues it with `order`.

    If `reads_parameters` is True, replies are sent directly from the parameters. That is safe because the next update
    needs every worker, so it cannot start before all have their replies. Otherwise each reply is copied into the
    worker's own buffer, so that a slow reader neither sees mixed versions nor blocks anyone.
    """

    shard: Shard
    rules: UpdateRules
    observe: Callable[[Update], None]
    save: Callable[["Executor", Save], None] = lambda *_: None
    tables: TableShard | None = None

    def __post_init__(self) -> None:
        self.waits_for_storage = False  # Updates wait for a restore, or until all servers have written their tables.
        self._fill: Callable[[Mapping[int, Data]], None] | None = None
        self._is_resumed = False
        self._merging = self.rules.merging
        if self.rules.merging:  # Model buffers have their own parameter group and are averaged without clipping.
            self.shard.exempt_from_clipping(n for n, group in enumerate(self.shard.signature.groups) if group)
        self.pushes: dict[int, Push] = {}  # Complete, but not yet applied.
        self.outcomes = Outcomes()
        # By worker: its incarnation and the untrained tensors that it sent.
        self._sent_untrained: dict[int, tuple[int, dict[int, Data]]] = {}
        # For each push whose reply is delayed: whether its update was skipped, whether its changes were ignored, and
        # the untrained tensors that it touched.
        self._held = dict[int, tuple[bool, bool, frozenset[int]]]()
        self._final: dict[int, Push] = {}  # The changes that each script made after its last step.
        self._watched = frozenset[int]()  # Parameters that scripts have changed between steps.
        self._sent = SentParameters(self.shard)
        self.untrained = UntrainedTensors(self.shard.signature.untrained)
        self.version = 0
        self.update_seconds = 0.0  # From the order to the end of the latest update.
        self.has_parameters = False  # The initial ones have arrived, from worker 0 or a checkpoint.
        self.lowest = 0
        self.prepared: PreparedUpdate | None = None  # Prepared, but not yet applied.
        self.is_replicated = False  # The replica held the complete shard before the latest update.
        self.unsound = False  # The shard changed outside an update, so shards may disagree until the next one.
        self._halted = False
        self._has_updated = False
        self._orders: queue.SimpleQueue[tuple[float, Sequence[Action]] | Callable[[], None] | None]
        self._orders = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="executor", daemon=True)
        self._thread.start()

    @property
    def is_restoring(self) -> bool:
        """Return True until the shard is filled from its checkpoint."""
        return self._fill is not None

    def resume(self, version: int, fill: Callable[[Mapping[int, Data]], None]) -> None:
        """Have `fill` load a checkpoint once all workers have joined. It receives worker 0's untrained tensors."""
        self._fill = fill
        self._is_resumed = True
        self.version = version
        self.has_parameters = True

    def receive_parameters(self) -> None:
        """Record that worker 0's initial parameters are complete."""
        self.has_parameters = True

    def receive_untrained(self, worker: int, incarnation: int, tensors: dict[int, Data]) -> None:
        """Hold the untrained tensors that belong to a worker's next push or join."""
        self._sent_untrained[worker] = incarnation, tensors

    def receive_push(self, worker: int, push: Push) -> None:
        """Hold a complete push until an order applies or rejects it."""
        self.pushes[worker] = push

    def receive_final(self, worker: int, push: Push) -> None:
        """Hold the changes that a script made after its last step, until `stop`."""
        self._final[worker] = push

    def order(self, actions: Sequence[Action]) -> None:
        """Queue actions for execution in FIFO order."""
        self._orders.put((time.monotonic(), actions))

    def release(self, worker: int, incarnation: int) -> None:
        """Free the buffer of a worker that will not come back, after all queued actions."""

        def free() -> None:
            last = self.outcomes.latest.get(worker)
            is_replaced = last is not None and last.incarnation != incarnation
            if not is_replaced and worker not in self.pushes:
                self.shard.release(worker)
                if self.tables:
                    self.tables.release(worker)

        self._orders.put(free)

    def optimizer_state(self) -> Future[bytes]:
        """Request the optimizer state as it is after all queued actions."""
        return self._submit(self._state)

    def ask(self, function: Callable[[], T], timeout: float) -> T:
        """Call `function` on the executor thread after all queued actions, and return its result.

        Raises TimeoutError.
        """
        return self._submit(function).result(timeout)

    def _submit(self, function: Callable[[], T]) -> Future[T]:
        future: Future[T] = Future()

        def answer() -> None:
            try:
                future.set_result(function())
            except Exception as error:  # Re-raised in the caller's thread.
                future.set_exception(error)

        self._orders.put(answer)
        return future

    def halt(self) -> None:
        """Stop executing actions. Calls queued by `ask` still run."""
        self._halted = True

    def check_running(self) -> None:
        """Raise Interrupted after `halt`, or once `stop` has cancelled a restore."""
        if self._halted:
            raise Interrupted

    def settle(self, version: int) -> None:
        """Apply the prepared update if it produces `version`. Call this through `ask`, after `halt`."""
        if self.prepared is not None and self.prepared.version == version:
            self.prepared.apply(self.shard, self.untrained)
            self.version = version
            self.prepared = None

    def stop(self) -> None:
        """Drain the queue and stop, then apply the changes that the most up-to-date script made after its last step."""
        self._halted = self._halted or self.is_restoring
        self._orders.put(None)
        self._thread.join()
        if not self._final:
            return
        worker = max(self._final.copy(), key=lambda worker: (self._final[worker].version, -worker))
        last = self._final[worker]
        if last.version >= self.version - self._max_trailing_updates():
            self.shard.install(last.changed if self.rules.reads_parameters else last.certain, last.values)
            self.untrained.take(worker, self._sent_by(worker))
            self._change_rows(last)
        elif last.certain or last.changed_tables:
            log.warning("worker-%d's changes after its last step are not saved: other workers made more steps", worker)

    def _max_trailing_updates(self) -> int:
        """Return how many updates may follow a worker's last step, if all workers end at about the same time.

        Each worker may have two pushes left: one in flight, and its last one.
        """
        return 0 if self.rules.reads_parameters else 2 * len(self.outcomes.latest)

    def reply_buffer(self, worker: int, bucket: int) -> Bytes:
        """Return the buffer that holds one bucket of the worker's reply."""
        buffers = self.shard.parameters if self.rules.reads_parameters else self.shard.gradients(worker)
        return buffers[bucket]

    def _run(self) -> None:
        try:
            while (order := self._orders.get()) is not None:
                if callable(order):
                    order()
                elif not self._halted:
                    try:
                        self._execute(*order)
                    except Interrupted:
                        self._halted = True
        except (UsageError, NotFinite, CheckpointDamaged) as error:
            self.outcomes.fail(error)
        except Exception as error:
            error.add_note("the update on the server failed")
            self.outcomes.fail(error)

    def _state(self) -> bytes:
        try:
            return self.shard.optimizer_state()
        except (TypeError, ValueError) as error:  # Possible with a custom optimizer.
            raise UsageError(f"the optimizer's state cannot be sent: {error}") from error

    def _execute(self, ordered: float, actions: Sequence[Action]) -> None:
        replies = [a for a in actions if isinstance(a, Reply)]
        for save in (a for a in actions if isinstance(a, Save) and a.asks):
            self.outcomes.request_states(save)
        for action in actions:
            match action:
                case Save():
                    self.waits_for_storage = self.tables is not None
                    self.save(self, action)
                    self.waits_for_storage = False
                case Apply():
                    # A worker that is held back gets its reply later.
                    immediate = {r.worker: r for r in replies if r.version == action.version}
                    self._apply(action, immediate, ordered)
                case Reply() if not self.outcomes.is_decided(action.worker, action.incarnation, action.step):
                    skipped, ignored, touched = self._held.pop(action.worker, (False, False, frozenset[int]()))
                    self._send_current(action.worker, _outcome(action, skipped, ignored), touched=touched)
                case Admit():
                    self.lowest = action.lowest
                    self.is_replicated = False
                    self.pushes.pop(action.worker, None)  # Left over from its previous incarnation.
                    self._initialize(action)
                    joined = LaneOutcome(
                        action.incarnation, 0, True, action.version, reached=action.step, watched=self._watched
                    )
                    self._send_current(action.worker, joined, joined=True)
                    # A replacement that resumes at the lost worker's step is already past the requested state.
                    if not self.rules.reads_parameters:
                        self.outcomes.request_again(action.worker)
                case Refresh():
                    refreshed = LaneOutcome(
                        action.incarnation, action.step, True, action.version, watched=self._watched
                    )
                    self._send_current(action.worker, refreshed, joined=True)
                    if not self.rules.reads_parameters:  # As for Admit.
                        self.outcomes.request_again(action.worker)
                case Postpone():
                    self._postpone(action)
                case Reject():
                    self.lowest = action.lowest
                    rejected = LaneOutcome(
                        action.incarnation, action.step, False, action.version, action.delay, action.reason
                    )
                    self._reject(action.worker, rejected)

    def _initialize(self, admit: Admit) -> None:
        """Load the checkpoint, or else take the untrained tensors, which only the first process to join sends."""
        incarnation = admit.incarnation if self.untrained.are_initialized else None
        sent = self._sent_by(admit.worker, incarnation)
        if self._fill is not None:
            self.waits_for_storage = True
            self._fill(sent)
            self._fill = None
            self.waits_for_storage = False
        elif not self._is_resumed:
            self.untrained.take(admit.worker, sent)

    def _apply(self, action: Apply, replies: dict[int, Reply], ordered: float) -> None:
        began = time.monotonic()
        progress = ReplyProgress()
        pushes = {p.worker: self.pushes.pop(p.worker) for p in action.pushes}
        counted = self._counted(pushes)
        skipped = not counted
        self.lowest = action.lowest
        for pushed in action.pushes:
            pushes[pushed.worker].version = pushed.version
        untrained = {worker: self._sent_by(worker) for worker in pushes}
        scale = None
        if self.rules.replicate is not None:
            scale = self._replicate(action, pushes, skipped, untrained)
        ignored = self._take_changes(action.version, pushes, untrained)
        if self.tables and not skipped:  # Before any reply, so that a worker can pull the version that it is given.
            scale = self._update_tables(self.tables, action, counted)
        answered = [p.worker for p in action.pushes if p.worker in replies]
        self._held |= {w: (w not in counted, w in ignored, p.touched) for w, p in pushes.items() if w not in replies}
        for worker in answered:
            outcome = _outcome(replies[worker], worker not in counted, worker in ignored)
            outcome.progress = progress
            outcome.lowest = self.lowest
            outcome.untrained = self.untrained.news(worker, touched=pushes[worker].touched)
            self._publish(worker, outcome)
        scale = self._update(action, counted, skipped, scale, lambda index: self._hand_out(answered, index, progress))
        if self._merging and not skipped:
            self._merging.updated(scale)
        self.version = action.version
        self.prepared = None
        self.unsound = False
        arrived = [(worker, push.step, push.arrived) for worker, push in pushes.items()]
        ended = time.monotonic()
        self.update_seconds = ended - ordered
        self.observe(Update(action.version, began, ended, began - ordered, arrived))

    def _counted(self, pushes: dict[int, Push]) -> dict[int, Push]:
        """Return the pushes to apply.

        If any is non-finite, that is none of them or, with local steps, the finite ones.
        """
        finite = {worker: push for worker, push in pushes.items() if push.applicable}
        return finite if self._merging or len(finite) == len(pushes) else {}

    def _replicate(
        self, action: Apply, pushes: dict[int, Push], skipped: bool, untrained: Mapping[int, Mapping[int, Data]]
    ) -> float:
        """Send the update to this shard's replica before it is applied here, and return the clipping factor.

        Raises Interrupted.
        """
        assert self.rules.replicate is not None, "the caller has checked this"
        scale = 1.0 if skipped else self._average_all(action.version, pushes)
        lowest = pushes.get(self.lowest)
        changes = ScriptChanges(self.lowest)
        if lowest is not None:
            newest = lowest.version == action.version - 1
            changes = _changes(self.lowest, lowest, untrained[self.lowest], newest)
        settings = self._settings(pushes)
        self.prepared = PreparedUpdate(action.version, settings, action.factor, scale, skipped, changes, min(pushes))
        self.rules.replicate(self, self.prepared)
        self.is_replicated = True
        return scale

    @staticmethod
    def _settings(pushes: dict[int, Push]) -> Sequence[Mapping[str, Any]]:
        """Return the optimizer settings of the worker that is furthest ahead.

        A worker that missed updates or restarted is behind in its schedule. Ties go to the lowest incarnation, because
        a replacement restarts any scheduler that was not registered with paceline.state().
        """
        return max(pushes.items(), key=lambda item: (item[1].step, -item[1].incarnation, -item[0]))[1].settings

    def _max_norm(self, pushes: dict[int, Push]) -> float:
        """Return the lowest clipping limit of the manifest and the scripts, or infinity if there is none."""
        return min(self.rules.max_norm or math.inf, *(push.max_norm for push in pushes.values()))

    def _update_tables(self, tables: TableShard, action: Apply, pushes: dict[int, Push]) -> float | None:
        """Update the tables' rows. If the gradient is clipped, also average the buckets, and return the factor."""
        mean = tables.average(pushes)
        if self.rules.checks_gradients and (non_finite := tables.not_finite(mean, pushes)):
            raise _unreported(*non_finite, pushes)
        is_clipped = self._max_norm(pushes) < math.inf
        scale = self._average_all(action.version, pushes, squares(mean)) if is_clipped else None
        tables.step(mean, action.version, self._settings(pushes), action.factor, 1.0 if scale is None else scale)
        return scale

    def _average_all(self, version: int, pushes: dict[int, Push], of_tables: float = 0.0) -> float:
        """Average every bucket, and return the factor that clips the gradient. `of_tables` adds to its squared norm."""
        limit = self._max_norm(pushes)
        self.shard.pool.run(lambda batch: self._average(batch, pushes))
        if limit == math.inf:
            return 1.0
        scale = limit / (math.sqrt(self.rules.total_norm(version, self.shard.squares() + of_tables)) + NORM_EPSILON)
        return 1.0 if scale > 1 else scale  # A NaN norm makes the gradients NaN too.

    def _update(
        self, action: Apply, pushes: dict[int, Push], skipped: bool, scale: float | None, updated: Callable[[int], None]
    ) -> float:
        """Update bucket by bucket, and return the clipping factor.

        Clipping needs the norm of the whole gradient, so it takes two passes. If `scale` is given, the first
        (averaging) pass is already done.
        """
        settings = () if skipped else self._settings(pushes)
        if scale is None and not skipped and self._max_norm(pushes) < math.inf:
            scale = self._average_all(action.version, pushes)

        def update(batch: range) -> None:
            if not skipped:
                if scale is None:
                    self._average(batch, pushes)
                for index in batch:
                    self.shard.step(index, settings, action.factor, 1.0 if scale is None else scale)

        with self.rules.around_update() if self._has_updated else nullcontext():
            self.shard.pool.run(update, updated)
        self._has_updated = self._has_updated or not skipped
        return 1.0 if scale is None else scale

    def _average(self, batch: range, pushes: dict[int, Push]) -> None:
        """Average some buckets. Raises NotFinite if a worker sent a non-finite gradient without flagging it.

        Workers check their own gradients, so this ends the training. These buckets are not updated, so the weights
        stay finite.
        """
        for index in batch:
            if self._merging:
                self._merging.average(index, pushes, self.version)
            else:
                self.shard.average(index, pushes)
        if self.rules.checks_gradients and (non_finite := self.shard.first_not_finite(batch, pushes)):
            worker, parameter = non_finite
            raise _unreported(worker, self.shard.signature.parameters[parameter].name, pushes)

    def _sent_by(self, worker: int, incarnation: int | None = None) -> dict[int, Data]:
        """Remove and return the untrained tensors that a worker sent, or {} if another incarnation sent them."""
        sender, tensors = self._sent_untrained.pop(worker, (0, {}))
        return tensors if incarnation in (None, sender) else {}

    def _take_changes(
        self, version: int, pushes: dict[int, Push], untrained: Mapping[int, Mapping[int, Data]]
    ) -> set[int]:
        """Apply the changes that the lowest worker's script made since its last reply, and return the ignored workers.

        If every update takes the same step from each worker, all must make the same changes. A change that the lowest
        worker did not make is then an error.
        """
        lowest = pushes.get(self.lowest)
        ignored = set()
        for worker, push in pushes.items():
            if worker == self.lowest:
                self._change(worker, push, untrained[worker], newest=push.version == version - 1)
            elif self.rules.all_change_alike and lowest is not None:
                self._refuse(worker, push, lowest, untrained[self.lowest])
            elif push.certain or push.changed_tables or push.loaded:
                ignored.add(worker)
        return ignored

    def _change(self, worker: int, push: Push, untrained: Mapping[int, Data], newest: bool = False) -> None:
        self._watched |= push.certain
        if not newest:
            self._sent.keep_others(worker, push.values)
        _changes(worker, push, untrained, newest).apply(self.shard, self.untrained)
        self._change_rows(push)

    def _change_rows(self, push: Push) -> None:
        if self.tables:
            for rows in push.changed_rows:
                self.tables.assign(rows)

    def _refuse(self, worker: int, push: Push, first: Push, untrained: Mapping[int, Data]) -> None:
        signature = self.shard.signature
        names = [signature.parameters[i].name for i in sorted(push.certain - first.changed)]
        names += [signature.tables[i].name for i in sorted(push.changed_tables - first.changed_tables)]
        # `first.touched` is set if that worker was not yet the lowest when it pushed.
        touched = push.touched - untrained.keys() - first.touched
        frozen = [n for n in sorted(touched) if n < len(signature.frozen)]
        names += [signature.frozen[n].name for n in frozen] if self.shard.ordinal == 0 else []
        if push.loaded and not first.loaded:
            names.append("its optimizer's state")
        if names:
            raise UsageError(
                f"worker-{worker} changed {', '.join(names[:SHOWN])} between two steps, but the lowest rank did not: "
                "make the same change to shared state on every worker (not only where rank() is "
                f"{worker}); after a replacement, the variables behind the change must be in paceline.state()"
            )

    def _postpone(self, action: Postpone) -> None:
        push = self.pushes.pop(action.worker)
        untrained = self._sent_by(action.worker)
        if push.applicable:
            assert self._merging is not None, "only local steps postpone a push"
            self._merging.postpone(action.worker, push)
        if action.worker == self.lowest:
            self._change(action.worker, push, untrained)
        reply = Reply(action.worker, action.incarnation, action.step, action.version, action.delay)
        self._send_current(action.worker, _outcome(reply, not push.applicable, ignored=False), touched=push.touched)

    def _reject(self, worker: int, outcome: LaneOutcome) -> None:
        """Drop the gradient, but still apply any changes by the lowest worker's script."""
        push = self.pushes.pop(worker, None)
        untrained = self._sent_by(worker)
        if push is not None and worker == self.lowest:
            self._change(worker, push, untrained)
            self.is_replicated = False
            self.unsound = True
        self._send_current(worker, outcome, touched=push.touched if push is not None else ())

    def _send_current(
        self, worker: int, outcome: LaneOutcome, joined: bool = False, touched: Collection[int] = ()
    ) -> None:
        outcome.untrained = self.untrained.news(worker, joined, touched)
        outcome.lowest = self.lowest
        self._publish(worker, outcome)
        for index in range(len(self.shard.buckets)):
            self._hand_out([worker], index, outcome.progress)

    def _hand_out(self, workers: Sequence[int], index: int, progress: ReplyProgress) -> None:
        if not self.rules.reads_parameters:
            for worker in workers:
                self.shard.copy_for(worker, index)
            if self.lowest in workers and not self._merging:
                self._sent.remember(self.lowest, index, self._watched)
        self.outcomes.advance(progress)

    def _publish(self, worker: int, outcome: LaneOutcome) -> None:
        if self.tables:
            self.tables.hold(worker, outcome.version)
        self.outcomes.publish(worker, outcome)


def _unreported(worker: int, name: str, pushes: Mapping[int, Push]) -> NotFinite:
    return NotFinite(f"{finiteness.of_gradient(worker, pushes[worker].step, name)}, and the worker did not report it")


def _changes(worker: int, push: Push, untrained: Mapping[int, Data], newest: bool) -> ScriptChanges:
    """Return the script's changes that a push carries.

    If other workers have updated the parameters since (`newest` is False), include only the parameters that certainly
    changed.
    """
    state = push.state if push.loaded else None
    return ScriptChanges(worker, push.changed if newest else push.certain, push.values, state, untrained)


def _outcome(reply: Reply, skipped: bool, ignored: bool) -> LaneOutcome:
    """Build the outcome of a decided push. `skipped` means that a non-finite gradient prevented the update."""
    reason = NONFINITE if skipped else ""
    return LaneOutcome(reply.incarnation, reply.step, not skipped, reply.version, reply.delay, reason, ignored=ignored)
