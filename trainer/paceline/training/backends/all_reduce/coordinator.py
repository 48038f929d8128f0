"""The all-reduce coordinator: a key-value store for torch.distributed's rendezvous, and the collector of reports.

It holds no parameters and does not need torch. torch's own TCPStore listens on every interface without authentication,
whereas this store is reachable only over the authenticated wire protocol.
"""

import math
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from paceline.base.terminal import script_warnings
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind, Header
from paceline.training.backends.all_reduce.coordinator_checkpoints import CoordinatorCheckpoints
from paceline.training.backends.all_reduce.diagnosis import RingDiagnosis
from paceline.training.backends.all_reduce.non_finite_steps import RingGradients
from paceline.training.backends.all_reduce.repair.coordinator_takeover import (
    JournalEntries,
    JournalHandlers,
    ReturningWorkers,
)
from paceline.training.backends.all_reduce.repair.regrouping import Regrouping, StartBarrier
from paceline.training.backends.all_reduce.repair.snapshot_files import SnapshotFiles
from paceline.training.control import journal, worker_loss
from paceline.training.control import store_requests as requests
from paceline.training.control.acceptor import Acceptor, Handler
from paceline.training.control.finiteness_record import GradientReports
from paceline.training.control.gathering import Gathering, JournaledCall
from paceline.training.control.key_value_store import Requester
from paceline.training.control.member import ScriptActivity
from paceline.training.control.report_server import ReportServer
from paceline.training.control.server_shell import ServerShell, for_peers
from paceline.training.control.termination import Termination
from paceline.training.control.worker_loss import Response, lost
from paceline_core.errors import NotFinite, PeerLost, WeightsDiffer, WorkerQuarantined
from paceline_core.failures import launcher_hints
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.status import LauncherWarning


class Coordinator(ServerShell):
    """The coordinator process of an all-reduce training. It implements `LossHandling` for a ring."""

    checkpoints: CoordinatorCheckpoints

    def __init__(self, launch: ProcessSettings) -> None:
        super().__init__(launch)
        membership = self.membership
        keys = self.store.keys
        self._is_broken = False  # A worker has reported that the ring is broken.
        self._announced_exits = set[int]()  # Exited workers that the others have been notified of.
        self._with_second_launcher = set[int]()  # Workers whose command has started an elastic agent.
        self._exit_at: float | None = None  # After SIGTERM: when to exit if no worker is terminating too.
        self._snapshot_files = SnapshotFiles(launch.output) if launch.output and launch.replaced else None
        self.diagnosis = RingDiagnosis(launch, membership)
        self.first_meeting = StartBarrier(membership, launch.start_limit)
        self.regrouping = Regrouping(
            membership, launch.start_limit, retire=lambda generation: keys.retire(f"generation-{generation}/")
        )
        self.gathering = Gathering(
            membership,
            self._store_timeout,
            gathered=self.plane.gathered,
            in_lockstep=self.knobs.minimum is None,
            regrouping=self.regrouping.waiting,
        )
        self.gradients = RingGradients(membership, launch.step_limit, decide=self._decide_gradients)
        self.checkpoints = CoordinatorCheckpoints(
            launch, membership, self.store, self.plane.checkpoints, has_replacement=self.regrouping.has_replacement
        )
        if launch.spec.replaces_coordinator or launch.spec.run_policy.keep_progress:
            self.termination = Termination(
                launch.end_limit, self._can_exit, "waiting for any terminating workers to save a checkpoint"
            )
        else:
            self.termination = Termination(launch.end_limit, self.checkpoints.can_exit)
        self.reports = ReportServer(
            self.plane,
            leave=self._leave,
            fail=membership.fail,
            states=self.checkpoints,
            decided_steps=lambda _: self.regrouping.updates,
            mirror=self._snapshot_files,
            snapshot_source=self._snapshot_source,
        )
        if launch.in_place:
            membership.start_all()  # Assumed until more is known.
            if self._snapshot_files is not None:
                self._restore_snapshots(self._snapshot_files)
        self.returning = ReturningWorkers(membership, launch.in_place, self._journal_handlers())
        self.acceptor = Acceptor(launch, self._handlers(), self.metrics, membership.is_newest)

    def _handlers(self) -> dict[str, Handler]:
        """Return the handler for each kind of connection."""
        operations = self._operations(self.gathering)
        operations |= {requests.RingBroken: self._broken, requests.Meet: self._meet}
        if self.snapshots is not None:
            operations |= {
                requests.NonFiniteStep: self.gradients.report,
                requests.IsReplacement: self._is_replacement,
                requests.Regroup: self._regroup,
            }
        return {
            "report": self.returning.after_journal(self.reports.serve),
            "store": self.returning.after_journal(partial(self.store.serve, extra=operations), waits_for_all=True),
            "inquiry": self.diagnosis.serve,
            "idle": self.stalls.serve,
            "launcher": self._note_second_launcher,
        }

    def _note_second_launcher(self, channel: Channel, hello: Header, _: object) -> None:
        self._with_second_launcher.add(hello.worker)
        channel.reply(FrameKind.READY)

    def _check_launcher(self) -> None:
        """Warn while a worker has not joined, and there is a sign that its command needs another launcher."""
        problem = None
        if self.plane.unmodified is None and not self.launch.in_place:  # The workers have not met.
            members = self.membership.members
            waiting = {worker for worker, member in members.items() if member.activity is ScriptActivity.WAITING}
            if waiting & self._with_second_launcher:
                problem = launcher_hints.SECOND_LAUNCHER
            elif waiting and self.acceptor.has_seen_torch_store:
                problem = launcher_hints.OWN_RENDEZVOUS
        warning = None if problem is None else LauncherWarning(launcher_hints.WRONG_LAUNCHER, problem)
        if warning is not None and warning != self.plane.launcher_warning:
            script_warnings.warn("%s", warning.message)
        self.plane.launcher_warning = warning

    def _poll(self) -> bool:
        try:
            self.checkpoints.poll()
            finished = (self.membership.finished() or self._finished_without()) and self.checkpoints.idle()
            if self.membership.failure:  # Checked after `finished`: the last worker's final report may have set it.
                raise self.membership.failure
            replaceable = self.launch.spec.replaces_coordinator
            if finished or self.termination.should_exit():
                self.is_replaced = replaceable and not finished and self.membership.connected_workers() > 0
                return True
            if self.termination and not replaceable:
                self.plane.announce_servers_end()
            self.returning.poll()
            self._check_launcher()
            self._check_absent_workers()
            self._announce_exits()
            worker_loss.poll(self.membership, self.plane.situation, self)
            self.gathering.check_deadlock(self.diagnosis.blocked_by)
        except (PeerLost, WeightsDiffer, NotFinite, OSError) as error:
            self.membership.fail(error)
            self._refuse_peers(for_peers(error, "the coordinator"), linger=self.gathering.waiting)
            raise
        return False

    def _write_output(self) -> None:
        if self.launch.output:
            self._write_status(Path(self.launch.output))

    def _close(self) -> None:
        self.statistics.close()
        self.trace.write(self.launch.output)
        if self._snapshot_files is not None and not self.is_replaced:
            self._snapshot_files.remove()

    def _can_exit(self) -> bool:
        """Return True if the coordinator can exit after SIGTERM.

        Workers continue while it is replaced, but any that are terminating too must save a checkpoint first.
        """
        self._exit_at = self._exit_at or time.monotonic() + self.launch.timeouts.coordinator_exit
        terminating = self.checkpoints.terminating() & self.membership.presence(0.0)[0]
        connected = self.membership.connected_workers()
        if connected and (progress := self.statistics.progress()) and progress.is_stopping:
            return False  # An unmodified script's ranks use the store until they have saved.
        if connected > 0 and len(terminating) == connected:
            self.plane.announce_servers_end()
        return self.checkpoints.idle() and not terminating and (not connected or time.monotonic() > self._exit_at)

    def _journal_handlers(self) -> JournalHandlers:
        """Return the handler for each type of journal entry that workers replay to a replacement coordinator."""
        store = self.store

        def for_each(take: Callable[[int, Any], object]) -> Callable[[JournalEntries], object]:
            return lambda entries: [take(worker, entry) for worker, entry in entries]

        return {
            journal.WorkersMet: for_each(lambda *_: self._restore_started()),
            journal.RingFormed: self._restore_ring,
            requests.SetKey: for_each(lambda _, entry: store.keys.set(entry.key, entry.value)),
            requests.AddToKey: for_each(lambda _, entry: store.keys.add(entry.key, entry.amount)),
            requests.FirstValue: for_each(lambda _, entry: store.set_firsts({entry.name: entry.value})),
            requests.CompareText: for_each(
                lambda worker, entry: store.comparisons.differs_from(worker, entry.name, entry.text)
            ),
            requests.Gather: lambda entries: self.gathering.restore(
                JournaledCall(worker, entry.call, entry.function, entry.value, entry.position)
                for worker, entry in entries
            ),
            requests.NonFiniteStep: for_each(self.gradients.record),
            journal.StepAnswered: for_each(lambda _, entry: self.checkpoints.restore(entry)),
            journal.ValuesReported: for_each(lambda worker, entry: self.statistics.report(worker, [], entry.values)),
            journal.WeightsReported: for_each(
                lambda worker, entry: self.reports.compare_weights(worker, [entry.checksums])
            ),
        }

    def _restore_snapshots(self, files: SnapshotFiles) -> None:
        for header, data in files.read():
            self.reports.store_snapshot(header, data)
            if self.snapshots is not None:
                self.snapshots.begins(header.worker, header.incarnation)

    def _restore_ring(self, entries: JournalEntries) -> None:
        """Restore the newest ring generation. Some workers may report an older one."""
        for worker, incarnation in self.returning.without.items():
            self.membership.restore_dropped(worker, incarnation, self.statistics.version)
        for _, entry in entries:
            self.regrouping.restore(entry.generation)

    def _restore_started(self) -> None:
        self.first_meeting.end()
        self.regrouping.restore(0)
        self.statistics.resumed()

    def _meet(self, requester: Requester, request: requests.Meet) -> None:
        self.plane.workers_meet(request.native)
        self.first_meeting.meet(requester)

    def _is_replacement(self, requester: Requester, _: requests.IsReplacement) -> bool:
        takes = self.regrouping.is_replacement(requester)
        joins = requester.worker in self.membership.dropped
        # A worker that joins a ring that continued without it resumes from another worker's snapshot.
        needs_own_snapshot = takes and not joins
        if (
            needs_own_snapshot
            and self.snapshots
            and not self.snapshots.newest(requester.worker, self.statistics.version)
        ):
            self.membership.fail(lost(requester.worker))  # Its snapshot was lost with the previous coordinator.
        return takes

    def _regroup(self, requester: Requester, request: requests.Regroup) -> requests.NewRing | None:
        self._is_broken = True
        # A replacement can arrive before its predecessor counts as lost, and behind a broken link nobody saw that end.
        if request.position is None and (generation := self.regrouping.broken_by(requester)) is not None:
            self.diagnosis.announce_broken(set(range(self.launch.world_size)) - {requester.worker}, generation)
        return self.regrouping.regroup(requester, request, self._replacement_joined)

    def _check_absent_workers(self) -> None:
        """Treat a worker that never reconnects to a replacement coordinator as finished, or lost if the ring broke."""
        for worker in self.returning.absent() - self.membership.not_waited_for():
            if self._is_broken:
                self.membership.mark_overdue(worker)
            elif self.membership.left:  # In a ring, all workers make the same steps.
                self.membership.script_ended(worker, is_done=True)
                self.membership.leave(worker, 0)

    def newly_lost(self) -> list[int]:
        """Declare overdue workers lost and return them. The timeout is shorter if a ring that is forming needs them."""
        waited_for = self.regrouping.waits_for() if self.knobs.minimum is not None else set[int]()
        forming = self.regrouping.members() if self.store.keys.awaited("generation-") else set[int]()
        # Terminating workers are excluded, because the others may be about to exit too.
        at_once = (waited_for | forming) - self.checkpoints.terminating()
        return self.membership.overdue(set() if self.knobs.lost_seconds else waited_for, at_once, self._is_training)

    def loss_error(self, worker: int) -> PeerLost:
        """Return the diagnosis of the broken ring if there is one, because it names the first cause."""
        return PeerLost(self.diagnosis.verdict) if self.diagnosis.verdict else lost(worker)

    def survive_loss(self, worker: int, response: Response) -> None:
        """Tell the other workers to leave the broken ring and form a new one."""
        assert response is Response.WAIT, "every step of a ring needs all of its workers"
        self.regrouping.lose(worker)
        if worker not in self.membership.dropped:
            self.diagnosis.announce_broken(set(range(self.launch.world_size)) - {worker}, self.regrouping.generation)

    def drop_lost(self, minimum: int) -> list[int]:
        """Let the others rebuild the ring without lost workers. A replacement that has arrived is admitted at once."""
        regrouping = self.regrouping
        dropped = []
        is_needed = (regrouping.lacks_only_lost() and regrouping.waits_for()) or self.gathering.waits_for()
        if is_needed and self.membership.started:
            for worker, incarnation in self.membership.drop_lost(
                minimum, self.knobs.lost_seconds, regrouping.waiting()
            ):
                self.membership.retire(worker, incarnation)
                self.membership.leave_out(worker)
                dropped.append(worker)
        regrouping.poll(self._replacement_joined)
        return dropped

    def _is_training(self, worker: int, since: float) -> bool:
        """Return True if a worker that disconnected at `since` seems to be still training, and only cut off from here.

        Every step of a ring needs all workers, so a later step by the others proves that it is alive. If all workers
        are disconnected, they may be waiting for this process, or their machine may be gone.
        """
        if self.snapshots is not None and self.plane.can_resume(worker):
            return False
        now = time.monotonic()
        stepped = self.statistics.stepped
        timeouts = self.launch.timeouts
        if since + timeouts.short_worker_grace < stepped and now < stepped + timeouts.worker_grace:
            return math.isfinite(since)
        return now < since + min(timeouts.cut_off, self.launch.return_limit) and self.membership.is_cut_off()

    def _announce_exits(self) -> None:
        """Tell the remaining workers that the ring is broken, once for each member whose process has exited."""
        ended = {worker for worker in self.membership.exited() if self.regrouping.is_in_ring(worker)}
        if ended - self._announced_exits - self.checkpoints.terminating():
            self.diagnosis.announce_broken(set(range(self.launch.world_size)) - ended, self.regrouping.generation)
        self._announced_exits = ended

    def _finished_without(self) -> bool:
        """Return True if all workers have left, except for lost ones that the others finished without."""
        absent = self.membership.dropped
        needless = {worker for worker in absent if self.regrouping.is_dispensable(worker)}
        if not absent or self.membership.left | needless != set(range(self.launch.world_size)):
            return False
        for worker in absent - self.membership.left:
            self.membership.finished_without(worker)
        return True

    def _decide_gradients(self, group: int, reports: GradientReports) -> Mapping[int, WorkerQuarantined]:
        quarantined = self.plane.judge_gradients(group, reports)
        self.plane.check_finite()
        return quarantined

    def _snapshot_source(self, worker: int) -> int:
        was_admitted_here = worker in self.regrouping.members()
        return (self.regrouping if was_admitted_here else self.returning).snapshot_source(worker)

    def _replacement_joined(self, worker: int) -> None:
        """Handle a replacement that joins the ring. The lost worker's checkpoint parts will never arrive."""
        self.reports.choose_snapshot(worker, self.membership.incarnation(worker))
        self.checkpoints.replaced(worker, lambda step: self.snapshots.at(worker, step) if self.snapshots else None)

    def _broken(self, requester: Requester, request: requests.RingBroken) -> None:
        self._is_broken = True
        self.diagnosis.broken(requester.worker, request.step, request.too_late)
