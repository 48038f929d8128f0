"""The state machine that takes a restarted script back to its snapshot, and then takes new snapshots.

A Python loop cannot be saved, so a resumed script runs from its first line again. Paceline sees only the calls that the
script makes: it registers objects, requests batches and steps optimizers. The loaders and the backend report those
calls to `ResumeState`, in the training thread.

A snapshot holds one worker's data position, random state and registered objects at a request for a batch. After a
restart, the loaders skip epochs and batches until they reach that position. Only then is the snapshot applied, because
the code on the way there may draw random numbers or change the objects. `ResumePhase` lists these stages.

The replacement of a single worker starts from a snapshot that can be older than the weights, because the others have
trained on. It then *replays* the steps since the snapshot: the script runs them, but their updates are not applied
again. A replay computes with newer weights, so it is allowed only if no registered state can depend on the weights.

Once the script is live, this module takes two kinds of snapshots. Those for a replacement are published at step
boundaries, as `snapshot_schedule.py` decides. Those for a checkpoint are captured by `due_snapshot.py`.
"""

import copy
import logging
import time
from collections.abc import Callable
from dataclasses import replace
from enum import Enum, auto
from functools import partial

from paceline.base.terminal import script_warnings
from paceline.training.checkpoint.snapshot import WorkerSnapshot
from paceline.training.data import step_loop
from paceline.training.data.position import Iteration
from paceline.training.recovery.capture import (
    PendingSnapshot,
    apply_random_state,
    apply_to_model,
    capture,
    capture_for_checkpoint,
)
from paceline.training.recovery.due_snapshot import DueSnapshot, encoded
from paceline.training.recovery.host import ResumeHost
from paceline.training.recovery.learning_rates import LearningRateCheck
from paceline.training.recovery.run_record import DIFFERS, RunRecord, differences
from paceline.training.recovery.script_state import ScriptState
from paceline.training.recovery.snapshot_schedule import SnapshotSchedule
from paceline_core.errors import ModelMismatch, PeerLost

FINAL = 0  # Instead of a checkpoint's step: the snapshot that a worker ends with.
OTHER_ORDER = (
    "checkpoints are saved after the step of the last distributed optimizer, but another optimizer steps after it with "
    "the same batch, so a resumed run would skip that step; call paceline.distribute() in the order of the steps"
)
SAME_BATCH = (
    "a checkpoint was saved between two steps with the same batch, so a resumed run would skip the later ones; make "
    "spec.checkpoint.everySteps a multiple of the number of steps per batch"
)
STEPS_EARLY = "the script steps before it requests a batch from paceline.shard(), so the resumed run repeats that step"
OWN_COUNT = (
    "resuming after step %d; if the script counts its steps, loop with paceline.steps(), or start the count at "
    "paceline.completed_steps()"
)
SCHEDULE = (
    "the learning rate schedule restarts, because the scheduler is not in the checkpoint; call "
    "paceline.state(scheduler=scheduler) before the loop"
)
EPOCHS_REPEAT = (
    "after a resume, a loop over range(n) runs the code between its completed epochs again, such as evaluating and "
    "saving, with the newest weights; loop with `for epoch in paceline.epochs(batches, n)` to skip those epochs, or "
    "with paceline.steps()"
)
LATER_WEIGHTS = (
    "the code after a completed loop runs again, with the weights of a later loop; do not save or evaluate there while "
    "paceline.replaying()"
)
NOT_RESTORED_YET = (
    "the code after a completed loop runs again, and sees the initial value of %s, because the checkpoint has only a "
    "later one; give each stage its own object and name in paceline.state(), or skip that code if paceline.replaying()"
)
log = logging.getLogger("paceline")


class ResumePhase(Enum):
    """A phase of resuming. A worker passes through the phases in this order, and may skip any."""

    FRESH = auto()  # No snapshot was restored, and no step has been made.
    RESTORING = auto()  # The snapshot has no data position. It is applied to each object that the script registers.
    SEEKING = auto()  # The loaders skip epochs and batches until they reach the snapshot's data position.
    AWAITING_ITERATION = auto()  # The snapshot was taken at the start of an iteration, and is applied at the next one.
    REPLAYING = auto()  # The script repeats steps whose updates have already been applied.
    LIVE = auto()


UNRESTORED = frozenset({ResumePhase.RESTORING, ResumePhase.SEEKING, ResumePhase.AWAITING_ITERATION})


class ResumeState:
    """One worker's resume state. The loaders and the backend report to it what the script does.

    `hold` is called after the snapshot for a checkpoint is sent, and blocks if the training ends with that checkpoint.
    """

    def __init__(self, script: ScriptState, host: ResumeHost, hold: Callable[[int, bool], None]) -> None:
        self._script = script
        self._loop = script.loop
        self._host = host
        self._hold = hold
        self._phase = ResumePhase.FRESH
        self._schedule = SnapshotSchedule(self._loop.data_sets.division.workers)
        self.snapshot: WorkerSnapshot | None = None  # The one that this process started from.
        self._has_position = False  # The snapshot has a data position to seek to.
        self.script_counts_steps = False
        self._follows_replayed_step = False  # The script has not asked for a batch since a replayed step.
        self.follows_empty_epoch = False  # The resumed epoch had no batches left, and no step has started since.
        self.due = DueSnapshot(script, host)
        self._passed_loops = 0  # The declared loops that have ended on the way to the position.
        self._at_restore: RunRecord | None = None  # This run, when the snapshot was restored.
        self._is_compared = False  # From the first step on, nothing claims saved state any more.
        self._learning_rates = LearningRateCheck()
        self._warn_once = script_warnings.WarnOnce()

    @property
    def phase(self) -> ResumePhase:
        """Return the current phase."""
        is_replaying = self._phase is ResumePhase.LIVE and any(group.steps_to_replay for group in self._host.groups)
        return ResumePhase.REPLAYING if is_replaying else self._phase

    @property
    def is_before_position(self) -> bool:
        """Return True if the script has yet to reach the snapshot's data position."""
        return self._has_position and self._phase in UNRESTORED

    @property
    def is_repeating(self) -> bool:
        """Return True while the script repeats work that is done, including the code after the last replayed step."""
        return self.is_before_position or self.phase is ResumePhase.REPLAYING or self._follows_replayed_step

    @property
    def would_end_early(self) -> bool:
        """Return True if the script has not reached the saved data position, so that ending now would be a mistake.

        A script that counts its own steps is exempt, because it may have none left.
        """
        return self._phase is ResumePhase.SEEKING and not self.script_counts_steps

    # Restoring.

    def start(self, state: bytes) -> None:
        """Start from a serialized snapshot, or stay fresh if it is empty."""
        if not state:
            return
        snapshot = self.snapshot = WorkerSnapshot.decode(state)
        self.script_counts_steps = self._script.framework is not None
        self._script.loaded.compare_with(snapshot.initial_state_digests)
        self._script.continue_loops(snapshot.loops)
        self._script.continue_spacings(snapshot.update_spacings)
        self._loop.resume(snapshot.max_steps_per_batch)
        positions = snapshot.positions_for(self._loop.data_sets.division.workers)
        leading = snapshot.dataset
        if leading in positions and positions[leading].is_drawn:  # The script does not loop over that dataset.
            looped = (number for number, each in positions.items() if each.given is not None and not each.is_drawn)
            leading = next(looped, None)
        self._has_position = leading in snapshot.positions
        if not any(snapshot.steps) or self._script.framework is not None:
            self._phase = ResumePhase.AWAITING_ITERATION
        else:
            self._phase = ResumePhase.SEEKING if self._has_position else ResumePhase.RESTORING
        self._loop.data_sets.restore_loader_states(snapshot.loader_states or {})
        self._loop.data_sets.seek(positions, leading)

    def start_from(self, snapshot: WorkerSnapshot) -> None:
        """Replace the snapshot, before it is applied, with one that has the same steps and data positions."""
        self.snapshot = snapshot

    def restored_steps(self, group: int) -> int:
        """Return the number of steps that an optimizer group had made in the snapshot."""
        return sum(self.snapshot.steps[group : group + 1]) if self.snapshot else 0

    def completed_steps(self) -> int:
        """Return the restored step count, and assume from now on that the script counts its own steps."""
        self.script_counts_steps = True
        return self._completed_steps()

    def step_progress(self, dataset: int) -> step_loop.LoopProgress:
        """Return the saved progress from which paceline.steps() resumes in a dataset.

        A snapshot from another kind of loop provides only a step count.
        """
        if self.snapshot is None or not self.is_before_position or dataset not in self.snapshot.positions:
            return step_loop.LoopProgress()
        saved = self.snapshot.objects.get(step_loop.NAME, {}).get(str(dataset))
        if not saved:
            return step_loop.LoopProgress(steps=self._completed_steps())
        return step_loop.LoopProgress(
            **saved, is_left=bool(self.snapshot.stops_loop) and self.snapshot.epoch_loop is None
        )

    def check_group(self, group: int) -> None:
        """Raise ModelMismatch if the script distributes an optimizer that it did not have at the snapshot."""
        if self.snapshot is not None and self.would_end_early and group >= len(self.snapshot.steps):
            raise ModelMismatch(
                f"the checkpoint has {len(self.snapshot.steps)} optimizers, but the script distributes more before its "
                "loop; resume with the script that saved the checkpoint"
            )

    def object_added(self) -> None:
        """Restore a newly distributed optimizer or registered object, unless that has to wait for the data."""
        if self.snapshot is not None and self._phase is ResumePhase.RESTORING:
            self._apply(self.snapshot)
        elif self.snapshot is not None and self._at_restore is not None and not self._is_compared:
            self._claim(self.snapshot, self._at_restore)
        if self._loop.has_stepped:  # A snapshot that lacks the object has been published.
            self._check_replayable()
            self._check_first_stage()

    def epoch_loop_started(self, key: str) -> bool:
        """Restore a snapshot from the end of this paceline.epochs loop. Return True if the loop must not continue."""
        if self.snapshot is None or self._phase not in UNRESTORED or self.snapshot.epoch_loop != key:
            return False
        self._restore(self.snapshot)
        return bool(self.snapshot.stops_loop)

    def loop_passed(self) -> None:
        """Handle the end of a declared loop.

        Before the saved data position is reached, restore each object that had not changed after this loop.
        """
        if self.snapshot is None or not self.is_before_position:
            self._script.loop_ended()
            return
        self._passed_loops += 1
        history = self._script.loops
        names = self._script.objects.keys() & history.settled.keys() & self.snapshot.objects.keys()
        if len(self._host.groups) == len(self.snapshot.steps) and self._loop.data_sets.rank == 0:
            self._warn_once(LATER_WEIGHTS)
        for name in sorted(names):
            saved = {name: self.snapshot.objects[name]}
            if history.settled[name][1] <= self._passed_loops:  # The script may change its copy before the position.
                saved = dict(self._host.load_own_parts(replace(self.snapshot, objects=copy.deepcopy(saved))))
            if history.had(name, saved[name], self._passed_loops):
                self._script.load(saved)
            elif name in self._script.own_objects():
                self._warn_once(NOT_RESTORED_YET % name)

    def epochs_skipped(self) -> None:
        """Restore the random state from the end of the last completed epoch, for the code that runs between epochs."""
        if self.snapshot is not None and self._phase in UNRESTORED and self.snapshot.random_at_epoch_end:
            self._script.set_random_states(self.snapshot.random_at_epoch_end)

    def position_reached(self) -> None:
        """Restore the snapshot now that the data is at its position, or when the next iteration starts."""
        if self.snapshot is not None and self._phase in UNRESTORED:
            if self.snapshot.between_iterations:
                self._phase = ResumePhase.AWAITING_ITERATION
                return
            self._restore(self.snapshot)
        self._loop.position_reached()
        self._publish(stepped_groups=0, force=True)

    def check_replay(self, rank: int) -> None:
        """Raise PeerLost if a step is replayed before the data position, so that it would use the wrong batch."""
        if self.is_before_position:
            raise PeerLost(
                f"worker-{rank} cannot be replaced alone: the script steps before it requests a batch from "
                "paceline.shard()"
            )

    # Events of the script's loop.

    def batch_requested(self, dataset: int, iteration: Iteration | None) -> None:
        """Handle a request for the next batch. `iteration` is None if the script is starting a new iteration."""
        request = self._loop.batch_requested(dataset, iteration)
        if request.is_for_training:
            self._script.spacings.batch_requested(dataset, iteration)
        if request.follows_first_step:
            self._schedule.request()  # A lost server cannot be restored from the initial snapshot.
        if self.snapshot is not None and self._phase is ResumePhase.AWAITING_ITERATION and iteration is None:
            if self.snapshot.epoch_loop is None or dataset == self.snapshot.dataset:
                self._restore(self.snapshot)
        elif request.is_for_training and self._phase not in UNRESTORED:
            self._training_batch_requested()
        if request.is_for_training and iteration is not None:
            self._warn_if_epochs_repeat(iteration)
        if request.is_for_training:
            self._follows_replayed_step = False
            sent = self.due.batch_requested(starts_iteration=iteration is None)
            self._publish(request.stepped_groups, force=sent is not None)
            if sent is not None:
                self._hold(sent.checkpoint, sent.is_last)
        self._loop.reads_from(dataset)

    def iteration_ended(self, dataset: int, iteration: Iteration) -> None:
        """Handle the end of an iteration. Random numbers that the script draws before the next one must repeat."""
        self._loop.iteration_ended(iteration)
        self.follows_empty_epoch |= iteration.is_resumed and iteration.is_exhausted and not iteration.yielded_here
        if iteration.steps and self._phase in UNRESTORED:
            self.epochs_skipped()
        elif iteration.steps:
            self._script.epoch_ended(self._script.random_states())
            if not iteration.is_exhausted:
                self.due.iteration_left(dataset, iteration)

    def collective_called(self) -> None:
        """Handle a call of all_gather or mean within an epoch."""
        self._loop.collective_called(self._step())

    def step_started(self, group: int) -> None:
        """Handle the start of a step, which is the last chance to send the snapshot for the previous one."""
        self._script.step_started()
        self._check_first_stage()
        self.follows_empty_epoch = False
        pending = None if self.due.is_held else self.due.pending
        if pending is not None and group != pending.group:
            self._warn_once(OTHER_ORDER)
        elif pending is not None and self._loop.steps_with_batch(group):
            self._warn_once(SAME_BATCH)
        if self.is_before_position:
            self._warn_once(STEPS_EARLY)
        else:
            self._phase = ResumePhase.LIVE
            self._compare()
            if self.snapshot is not None and group < len(self._host.groups):
                self._learning_rates.step_started(group, self._host.groups[group].optimizer.param_groups)
        if sent := self.due.send():
            self._hold(sent.checkpoint, sent.is_last)
        self._loop.step_started()

    def step_ended(self, group: int, checkpoint: int = 0, is_last: bool = False) -> None:
        """Handle the end of a step. `checkpoint` is the one that was saved after it, or 0."""
        self._follows_replayed_step = False
        self._script.spacings.step_ended(group)
        pending = PendingSnapshot(self._host, checkpoint, group, is_last) if checkpoint else None
        self.due.step_ended(pending, is_unmarked=self._loop.step_ended(group))

    def step_replayed(self, group: int) -> None:
        """Handle the end of a step whose update had already been applied."""
        self.step_ended(group)
        self._follows_replayed_step = True

    def stop_timed_snapshots(self) -> None:
        """Publish only the snapshots that are required, so that a replacement's replay is as long as it can be."""
        self._schedule.stop_timer()

    def request_snapshot(self) -> None:
        """Publish a snapshot at the next step boundary."""
        self._schedule.request()

    def script_ended(self) -> None:
        """Send the final snapshot, for a checkpoint in progress and for later ones."""
        if self._phase is ResumePhase.SEEKING:
            script_warnings.warn("the script ended before it reached the data position of the checkpoint")
        self._loop.script_ended()
        self._compare()
        self.due.send(has_script_ended=True)
        self._host.send_snapshot(FINAL, encoded(partial(capture_for_checkpoint, self._script, self._host)))

    def _training_batch_requested(self) -> None:
        if self._host.repair:
            self._host.repair.batch_requested()

    def _restore(self, snapshot: WorkerSnapshot) -> None:
        self._phase = ResumePhase.LIVE
        self._host.reload_model()
        self._apply(snapshot)
        self._training_batch_requested()
        self._at_restore = self._with_claims(self._script.run.record())

    def _with_claims(self, record: RunRecord) -> RunRecord:
        objects = [name for name in self._script.objects if name != step_loop.NAME]
        return replace(record, optimizers=len(self._host.groups), objects=objects)

    def _claim(self, snapshot: WorkerSnapshot, before: RunRecord) -> None:
        """Restore the objects and optimizers that the script registers between its data position and next step."""
        added = self._script.objects.keys() - {*before.objects, step_loop.NAME}
        states = {name: state for name, state in snapshot.objects.items() if name in added}
        has_optimizer = before.optimizers < min(len(self._host.groups), len(snapshot.steps))
        if states or has_optimizer:
            self._script.load(self._host.load_own_parts(replace(snapshot, objects=states)))
            apply_to_model(snapshot, self._host)
            self._at_restore = self._with_claims(before)

    def _compare(self) -> None:
        """Warn once of each difference from the saved run. Only worker 0 reports those that all workers share."""
        snapshot = self.snapshot
        if snapshot is None or self._is_compared:
            return
        self._is_compared = True
        saved = RunRecord.from_stored(snapshot.record if self._loop.data_sets.rank == 0 else None)
        objects = [name for name in snapshot.objects if name != step_loop.NAME]
        now = self._at_restore or self._with_claims(self._script.run.record())
        for difference in differences(replace(saved, optimizers=len(snapshot.steps), objects=objects), now):
            script_warnings.warn(DIFFERS, difference)
        self._script.run.keep_frozen_of(saved)

    def _apply(self, snapshot: WorkerSnapshot) -> None:
        states = self._host.load_own_parts(snapshot)
        self._script.load(states)
        if not self._script.may_hold_schedule() and self._learning_rate_differs(snapshot):
            script_warnings.warn(SCHEDULE)
        elif self._loop.data_sets.rank == 0 and any(snapshot.steps):
            # A scheduler that restarts overwrites the restored rate only after the first step.
            steps = 1 if self._script.has_scheduler() else 2
            restored = [value for name, value in self._script.objects.items() if name in states]
            self._learning_rates = LearningRateCheck(snapshot.param_groups, steps, restored)
        counts_steps = self.script_counts_steps or step_loop.NAME in self._script.objects
        if self._completed_steps() and not counts_steps and self._loop.data_sets.rank == 0:
            log.warning(OWN_COUNT, self._completed_steps())
        if self._host.rounds:
            self._host.rounds.restore(snapshot)
        self.snapshot = snapshot.without_local_state()
        apply_to_model(snapshot, self._host)
        apply_random_state(snapshot, self._script)

    def _warn_if_epochs_repeat(self, iteration: Iteration) -> None:
        """Warn after the first step. A script that counts steps may have no epochs, so wait for its second one."""
        data_sets = self._loop.data_sets
        if not data_sets.policy.saves_checkpoints or data_sets.has_epoch_loop or data_sets.rank != 0:
            return
        if iteration.is_rereadable and (iteration.epoch > 0 or not self.script_counts_steps):
            self._warn_once(EPOCHS_REPEAT)

    def _learning_rate_differs(self, snapshot: WorkerSnapshot) -> bool:
        current = (settings for group in self._host.groups for settings in group.optimizer.param_groups)
        saved = (settings for group in snapshot.param_groups for settings in group)
        return any("initial_lr" in now and now["lr"] != then["lr"] for now, then in zip(current, saved, strict=False))

    def _check_replayable(self) -> None:
        """Make the loss of this worker restart all workers, if a replay might not reproduce its state."""
        host = self._host
        is_open = host.publishes_snapshots and host.is_exact and self._script.is_replayable
        if is_open and (reason := self._script.replay_obstacle(checks_scale=host.repair is not None)):
            self._script.forbid_replay(reason)

    def _check_first_stage(self) -> None:
        """Make the loss of this worker restart all workers, if the script trains again after a loop has ended."""
        if self._script.loops.ended and self._host.publishes_snapshots and self._host.is_exact:
            self._script.forbid_replay("a replacement would repeat the code between two loops with later weights")

    def _publish(self, stepped_groups: int, force: bool) -> None:
        """Publish a snapshot if one is due and a replacement could start here: at a step boundary, or at the start."""
        if not self._host.publishes_snapshots:
            return
        now = time.monotonic()
        groups = len(self._host.groups)
        is_replayable = self._loop.is_replayable(self._step(), groups)
        if self._loop.has_stepped:
            is_possible = self._loop.is_at_step_boundary(stepped_groups, groups)
        else:
            is_possible = not self._schedule.has_published and self._loop.data_sets.has_reached_positions()
        if self._phase in UNRESTORED or not is_possible or not (force or self._schedule.is_due(now)):
            return
        cpu_time = time.thread_time()  # Wall time would include waiting for a CPU.
        self._check_replayable()
        is_replayable = is_replayable and self._script.is_replayable
        state = encoded(partial(capture, self._script, self._host)) if is_replayable else b""
        self._host.publish_snapshot(self._step(), state if isinstance(state, bytes) else b"")
        self._schedule.published(now, time.thread_time() - cpu_time)
        if self._host.repair:
            self._host.repair.admit_waiting_worker()
        if self._schedule.is_requested():  # The host has resharded the data.
            self._publish(stepped_groups, force=True)

    def _step(self) -> int:
        return sum(group.number for group in self._host.groups)

    def _completed_steps(self) -> int:
        return (self.snapshot.local_steps if self.snapshot else 0) or self.restored_steps(0)
