"""The all-reduce coordinator: a key-value store for torch.distributed's rendezvous, and the collector of reports.

It holds no parameters and does not need torch. torch's own TCPStore listens on every interface without authentication,
whereas this store is reachable only over the authenticated wire protocol.
"""

import base64
import math
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from paceline.backends.all_reduce.coordinator_checkpoints import CoordinatorCheckpoints
from paceline.backends.all_reduce.diagnosis import RingDiagnosis
from paceline.backends.all_reduce.non_finite_steps import GradientReports, RingGradients
from paceline.backends.all_reduce.repair.coordinator_takeover import Entry, JournalEntries, ReturningWorkers
from paceline.backends.all_reduce.repair.regrouping import Regrouping, StartBarrier
from paceline.backends.all_reduce.repair.snapshot_files import SnapshotFiles
from paceline.control.acceptor import Acceptor, Handler
from paceline.control.gathering import Gathering, JournaledCall
from paceline.control.key_value_store import KeyValueStore, Requester
from paceline.control.membership import lost
from paceline.control.report_server import Reports
from paceline.control.server_shell import ServerShell, for_peers
from paceline.control.termination import Termination
from paceline_core.errors import NotFinite, PeerLost, WeightsDiffer, WorkerQuarantined
from paceline_core.launch import Launch


class Coordinator(ServerShell):
    """The coordinator process of an all-reduce training."""

    checkpoints: CoordinatorCheckpoints

    def __init__(self, launch: Launch) -> None:
        super().__init__(launch, grace=launch.timeouts.worker_grace, in_ring=True)
        membership = self.membership
        status = self.training_status
        self._is_broken = False  # A worker has reported that the ring is broken.
        self._announced_exits = set[int]()  # Exited workers that the others have been notified of.
        self._exit_at: float | None = None  # After SIGTERM: when to exit if no worker is terminating too.
        self._snapshot_files = SnapshotFiles(launch.output) if launch.output and launch.replaced else None
        self.diagnosis = RingDiagnosis(launch, membership)
        self.first_meeting = StartBarrier(membership, launch.start_limit)
        self.regrouping = Regrouping(
            membership,
            launch.start_limit,
            retire=lambda generation: self.store.keys.retire(f"generation-{generation}/"),
            joined=self._replacement_joined,
        )
        gathering = Gathering(
            membership,
            self._store_timeout,
            gathered=status.gathered,
            in_lockstep=self.knobs.minimum is None,
            regrouping=self.regrouping.waiting,
        )
        self.store: KeyValueStore = KeyValueStore(
            membership, self._store_timeout, gathering, gpu_unused=status.gpu_unused
        )
        self.gradients = RingGradients(membership, launch.step_limit, decide=self._decide_gradients)
        self.checkpoints = CoordinatorCheckpoints(
            launch, membership, self.store, status.checkpoints, has_replacement=self.regrouping.has_replacement
        )
        if launch.spec.replaces_coordinator:
            self.termination = Termination(
                launch.end_limit, self._can_exit, "waiting for any terminating workers to save a checkpoint"
            )
        else:
            self.termination = Termination(launch.end_limit, self.checkpoints.can_exit)
        self.reports = Reports(
            membership,
            status,
            left=lambda *_: None,
            fail=membership.fail,
            states=self.checkpoints,
            snapshots=self.snapshots,
            decided_steps=lambda _: self.regrouping.updates,
            mirror=self._snapshot_files,
            snapshot_source=self.regrouping.snapshot_source,
        )
        if launch.in_place:
            membership.started.update(range(launch.world_size))  # Assumed until more is known.
            if self._snapshot_files is not None:
                self._restore_snapshots(self._snapshot_files)
        self.returning = ReturningWorkers(membership, launch.in_place, self._journal_handlers())
        self.acceptor = Acceptor(launch, self._handlers(), self.metrics, membership.is_newest)

    def _handlers(self) -> dict[str, Handler]:
        """Return the handler for each kind of connection."""
        operations = self.checkpoints.operations | {"broken": self._broken, "meet": self._meet}
        if self.snapshots is not None:
            operations |= {
                "gradients": self.gradients.report,
                "takes_place": self._is_replacement,
                "regroup": self._regroup,
            }
        return {
            "report": self.returning.after_journal(self.reports.serve),
            "store": self.returning.after_journal(partial(self.store.serve, extra=operations), waits_for_all=True),
            "inquiry": self.diagnosis.serve,
            "idle": self.stalls.serve,
        }

    def _poll(self) -> bool:
        try:
            self.checkpoints.poll()
            finished = (self.membership.finished() or self._finished_without()) and self.checkpoints.idle()
            if self.membership.failure:  # Checked after `finished`: the last worker's final report may have set it.
                raise self.membership.failure
            replaceable = self.launch.spec.replaces_coordinator
            if finished or self.termination.should_exit():
                self.termination.is_replaced = replaceable and not finished and self.membership.connected_workers() > 0
                return True
            if self.termination and not replaceable:
                self.training_status.servers_end = True
            self.returning.poll()
            self._check_absent_workers()
            self._check_lost_workers()
            self.store.gathering.check_deadlock(self.diagnosis.blocked_by)
        except (PeerLost, WeightsDiffer, NotFinite, OSError) as error:
            self.membership.fail(error)
            self._refuse_peers(for_peers(error, "the coordinator"), linger=self.store.gathering.waiting)
            raise
        return False

    def _write_output(self) -> None:
        if self.launch.output:
            self._write_status(Path(self.launch.output))

    def _close(self) -> None:
        self.training_status.close()
        self.trace.write(self.launch.output)
        if self._snapshot_files is not None and not self.termination.is_replaced:
            self._snapshot_files.remove()

    def _can_exit(self) -> bool:
        """Return True if the coordinator can exit after SIGTERM.

        Workers continue while it is replaced, but any that are terminating too must save a checkpoint first.
        """
        self._exit_at = self._exit_at or time.monotonic() + self.launch.timeouts.coordinator_exit
        terminating = self.checkpoints.terminating() & self.membership.presence(0.0)[0]
        connected = self.membership.connected_workers()
        self.training_status.servers_end |= connected > 0 and len(terminating) == connected
        return self.checkpoints.idle() and not terminating and (not connected or time.monotonic() > self._exit_at)

    def _journal_handlers(self) -> dict[str, Callable[[JournalEntries], object]]:
        """Return the handler for each kind of journal entry that workers replay to a replacement coordinator."""
        keys = self.store.keys
        store = self.store

        def for_each(take: Callable[[int, Entry], object]) -> Callable[[JournalEntries], object]:
            return lambda entries: [take(worker, entry) for worker, entry in entries]

        return {
            "met": for_each(lambda *_: self._restore_started()),
            "regroup": self._restore_ring,
            "set": for_each(lambda _, entry: keys.set(str(entry["key"]), base64.b64decode(entry["value"]))),
            "add": for_each(lambda _, entry: keys.add(str(entry["key"]), int(entry["amount"]))),
            "first": for_each(lambda _, entry: store.set_firsts({str(entry["name"]): str(entry["value"])})),
            "agree": for_each(
                lambda worker, entry: store.comparisons.differs_from(worker, str(entry["name"]), str(entry["text"]))
            ),
            "gather": lambda entries: store.gathering.restore(
                JournaledCall(worker, int(entry["call"]), *(str(entry[name]) for name in ("what", "value", "place")))
                for worker, entry in entries
            ),
            "gradients": for_each(self.gradients.record),
            "save": for_each(lambda _, entry: self.checkpoints.restore(entry)),
            "reported": for_each(lambda worker, entry: self.training_status.report(worker, [], entry["values"])),
            "weights": for_each(lambda worker, entry: self.reports.compare_weights(worker, entry["told"])),
        }

    def _restore_snapshots(self, files: SnapshotFiles) -> None:
        for header, data in files.read():
            self.reports.store_snapshot(header, data)
            if self.snapshots is not None:
                self.snapshots.begins(header.worker, header.incarnation)

    def _restore_ring(self, entries: JournalEntries) -> None:
        """Restore the newest ring generation. Some workers may report an older one."""
        for worker, incarnation in self.returning.without.items():
            self.membership.restore_dropped(worker, incarnation)
            self.training_status.restore_dropped(worker, incarnation - 1)
        for _, entry in entries:
            self.regrouping.restore(int(entry["generation"]))

    def _restore_started(self) -> None:
        self.first_meeting.end()
        self.regrouping.restore(0)
        self.training_status.resumed()

    def _meet(self, requester: Requester, ask: dict[str, Any]) -> None:
        self.training_status.native = ask.get("native") is True
        self.first_meeting.meet(requester, ask)

    def _is_replacement(self, requester: Requester, ask: dict[str, Any]) -> bool:
        takes = self.regrouping.is_replacement(requester, ask)
        joins = requester.worker in self.membership.dropped
        # A worker that joins a ring that continued without it resumes from another worker's snapshot.
        needs_own_snapshot = takes and not joins
        if (
            needs_own_snapshot
            and self.snapshots
            and not self.snapshots.newest(requester.worker, self.training_status.version)
        ):
            self.membership.fail(lost(requester.worker))  # Its snapshot was lost with the previous coordinator.
        return takes

    def _regroup(self, requester: Requester, ask: dict[str, Any]) -> dict[str, Any] | None:
        self._is_broken = True
        return self.regrouping.regroup(requester, ask)

    def _check_absent_workers(self) -> None:
        """Treat a worker that never reconnects to a replacement coordinator as finished, or lost if the ring broke."""
        for worker in self.returning.absent() - self.membership.not_waited_for():
            if self._is_broken:
                self.membership.mark_overdue(worker)
            elif self.membership.left:  # In a ring, all workers make the same steps.
                self.training_status.finishes(worker, done=True)
                self.membership.leave(worker, 0)

    def _check_lost_workers(self) -> None:
        minimum = self.knobs.minimum
        seconds = self.knobs.lost_seconds
        self._announce_exits()
        waited_for = self.regrouping.waits_for() if minimum is not None else set[int]()
        making = self.regrouping.members() if self.store.keys.awaited("generation-") else set[int]()
        # Terminating workers are excluded, because the others may be about to exit too.
        at_once = (waited_for | making) - self.checkpoints.terminating()
        for worker in self.membership.overdue(set() if seconds else waited_for, at_once, self._is_training):
            if self.snapshots is None or not self.training_status.replaceable(worker):
                raise PeerLost(self.diagnosis.verdict) if self.diagnosis.verdict else lost(worker)
            self._record_lost(worker)
            self.regrouping.lose(worker)
            if worker in self.membership.dropped:
                continue  # This was a replacement that had not joined the ring yet.
            self._log_waiting(worker)
            self.diagnosis.announce_broken(set(range(self.launch.world_size)) - {worker}, self.regrouping.generation)
        if minimum is not None and self.membership.started:
            waited_for = waited_for if self.regrouping.lacks_only_lost() else set()
            self._drop_lost(waited_for | self.store.gathering.waits_for(), minimum, seconds)
        for worker in self.membership.not_replaced() if self.snapshots is not None else ():
            raise lost(worker)

    def _is_training(self, worker: int, since: float) -> bool:
        """Return True if a worker, disconnected at `since`, is not replaceable alone and seems to be only cut off.

        Every step of a ring needs all workers, so a later step by the others proves that it is alive. If all workers
        are disconnected, they may be waiting for this process, or their machine may be gone.
        """
        if self.snapshots is not None and self.training_status.replaceable(worker):
            return False
        now = time.monotonic()
        stepped = self.training_status.stepped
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

    def _drop_lost(self, waited_for: set[int], minimum: int, seconds: float) -> None:
        """Let the others rebuild the ring without lost workers. A replacement that has arrived is admitted at once."""
        here = self.regrouping.waiting()
        for worker, incarnation in self.membership.drop_lost(minimum, seconds, here) if waited_for else ():
            self.membership.retire(worker, incarnation)
            self._record_dropped(worker)
        self.regrouping.poll()

    def _finished_without(self) -> bool:
        """Return True if all workers have left, except for lost ones that the others finished without."""
        absent = self.membership.dropped
        needless = {worker for worker in absent if self.regrouping.is_dispensable(worker)}
        if not absent or self.membership.left | needless != set(range(self.launch.world_size)):
            return False
        for worker in absent - self.membership.left:
            self.training_status.finished_without(worker)
        return True

    def _decide_gradients(self, group: int, reports: GradientReports) -> Mapping[int, WorkerQuarantined]:
        quarantined = self.training_status.gradients(group, reports)
        self.training_status.check_finite()
        return quarantined

    def _replacement_joined(self, worker: int) -> None:
        """Handle a replacement that joins the ring. The lost worker's checkpoint parts will never arrive."""
        self.reports.choose_snapshot(worker, self.membership.incarnation(worker))
        self.checkpoints.replaced(worker, lambda step: self.snapshots.at(worker, step) if self.snapshots else None)

    def _broken(self, requester: Requester, ask: dict[str, Any]) -> None:
        self._is_broken = True
        self.diagnosis.broken(requester.worker, int(ask["step"]), bool(ask["too_late"]))
