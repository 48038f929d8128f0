"""The state of a training on the control server, and the decisions that follow from it."""

import time
from functools import partial

from paceline.diagnosis.analysis.job import Job
from paceline.diagnosis.analysis.step_log import StepLog
from paceline.diagnosis.analysis.training_statistics import TrainingStatistics
from paceline.diagnosis.reports.step_history import StepHistory
from paceline.diagnosis.reports.story import published_events, timeline_recorder
from paceline.diagnosis.telemetry.metrics import Instruments
from paceline.training.checkpoint.record import CheckpointRecord
from paceline.training.control import worker_loss
from paceline.training.control.finiteness_record import FinitenessRecord, GradientReports
from paceline.training.control.member import ScriptActivity
from paceline.training.control.membership import Membership
from paceline.training.control.shares import check_shares
from paceline.training.control.snapshot_store import SnapshotStore
from paceline.training.control.worker_loss import Situation
from paceline_core.errors import WorkerQuarantined
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.spec import OnNonFinite
from paceline_core.status import LauncherWarning


class ControlPlane:
    """The records of one training: its workers, snapshots, checkpoints, non-finite values and statistics.

    Every thread of the server uses it. Each record has its own lock, and each flag here is written in one assignment.
    """

    def __init__(self, launch: ProcessSettings, instruments: Instruments) -> None:
        spec = launch.spec
        timeouts = launch.timeouts
        self.launch = launch
        self.metrics = instruments
        self._knobs = knobs = spec.knobs
        grace = timeouts.short_worker_grace if knobs.continues_immediately and not spec.ring else timeouts.worker_grace
        self.membership = Membership(launch.world_size, launch.start_limit, launch.replaced, grace, spec.ring)
        self.snapshots = SnapshotStore() if launch.replaced else None
        self.checkpoints = CheckpointRecord(instruments)
        self.finiteness = FinitenessRecord(fails=spec.gradients.on_non_finite is OnNonFinite.FAIL)
        self.timeline = timeline_recorder.of_process(launch)
        self.history = StepHistory(launch.world_size, self.timeline.add_steps)
        folder = (launch.output or launch.report) if launch.is_control_server else None
        log = StepLog(folder, launch.in_place, launch.world_size, is_bounded=not launch.output)
        earlier = partial(published_events.earlier_ledger, launch)
        self.statistics = TrainingStatistics(
            Job.launched(launch), instruments, self.membership, self.history, log, earlier
        )
        self.started = time.monotonic()
        self.finished = False
        self.absent = set[int]()  # The workers that were lost or disconnected at the last poll.
        self.servers_end = False  # A server is terminating, so the whole training will restart.
        self.has_gathered = False  # Workers have made a collective call.
        self._can_replay_calls = True  # A replacement could replay those calls.
        self.unmodified: bool | None = (
            None  # The script uses torch.distributed itself; None until a ring's workers meet.
        )
        self.gpu_unused: int | None = None  # A worker that trains on the CPU, although it was given a GPU.
        self.launcher_warning: LauncherWarning | None = None

    def situation(self) -> Situation:
        """Return the facts on which the response to a loss depends."""
        return Situation(
            self._knobs,
            is_supervised=self.launch.replaced,
            follows_recording=self.launch.replay is not None,
            version=self.statistics.version,
            updated=self.statistics.updated,
            has_gathered=self.has_gathered,
            can_replay_calls=self._can_replay_calls,
            servers_end=self.servers_end,
        )

    def can_resume(self, worker: int) -> bool:
        """Return True if a replacement could resume from this worker's current position."""
        return worker_loss.can_resume(self.membership.members[worker], self.situation())

    @property
    def has_own_steps(self) -> bool:
        """Return True if the steps are the script's own, and not counted from the start of this attempt."""
        return not self.unmodified or self.statistics.has_own_steps

    def poll_absence(self) -> None:
        """Record which workers are absent. This stops when the training fails, so the final status shows the cause."""
        _, self.absent = self.membership.presence(0.0)
        self.statistics.absent(self.absent)

    def workers_meet(self, unmodified: bool) -> None:
        """Record that a ring's workers are meeting. An `unmodified` script uses torch.distributed itself."""
        self.unmodified = unmodified

    def record_unused_gpu(self, worker: int) -> None:
        """Record that a worker trains on the CPU, although it was given a GPU."""
        self.gpu_unused = worker

    def gathered(self, is_cached: bool) -> None:
        """Record a completed collective call. `is_cached` means that a replacement can replay all calls so far."""
        self._can_replay_calls = is_cached
        self.has_gathered = True
        self.statistics.gathered()

    def announce_servers_end(self) -> None:
        """Record that a server is terminating, so that lost workers are no longer replaced individually."""
        self.servers_end = True

    def judge_gradients(self, group: int, reports: GradientReports) -> dict[int, WorkerQuarantined]:
        """Record the gradients of one decision, and return the workers to quarantine."""
        members = self.membership.members
        return self.finiteness.record_gradients(
            group, reports, lambda worker: worker_loss.can_quarantine(members[worker], self.situation())
        )

    def check_finite(self) -> None:
        """Raise NotFinite if a non-finite loss, gradient or weight must fail the training under the spec."""
        members = self.membership.members
        self.finiteness.check(
            worker for worker, member in members.items() if member.activity is ScriptActivity.TRAINING
        )

    def record_share(self, worker: int, steps: int, was_replaced: bool) -> None:
        """Record a finished worker's step count.

        After the last worker, raise UsageError if a replacement ended early.
        """
        shares = self.membership.record_share(worker, steps, was_replaced)
        if shares is not None and not self.servers_end:
            check_shares(shares, self._knobs)

    def end(self) -> None:
        """Mark the training as over."""
        if not self.finished:
            self.statistics.end()
            self.finished = True
