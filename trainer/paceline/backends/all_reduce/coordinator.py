"""The all-reduce coordinator: a key-value store for torch.distributed's rendezvous, and the collector of reports.

It holds no parameters and does not need torch. torch's own TCPStore listens on every interface without authentication,
whereas this store is reachable only over the authenticated wire protocol.
"""

import base64
import logging
import math
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from paceline.backends.all_reduce.coordinator_checkpoints import RingCheckpoints
from paceline.backends.all_reduce.diagnosis import RingDiagnosis
from paceline.backends.all_reduce.non_finite_steps import RingGradients, Told
from paceline.control.acceptor import Acceptor, Handler
from paceline.control.gathering import ToldCall
from paceline.control.key_value_store import Asker, KeyValueStore
from paceline.control.membership import Membership, lost
from paceline.control.reports import Reports
from paceline.control.termination import ToldToEnd
from paceline.files.patient_log import patiently
from paceline.recovery.coordinator_takeover import Entry, Retold, ReturningWorkers
from paceline.recovery.regrouping import FirstMeeting, Regrouping
from paceline.recovery.snapshot_files import PlaceFiles
from paceline.recovery.snapshot_store import Places
from paceline.telemetry import json_text, metrics
from paceline.telemetry.http_pages import serve
from paceline.telemetry.process_trace import ProcessTrace
from paceline.telemetry.server.training_status import TrainingStatus
from paceline.telemetry.server.watch_page import WatchPage
from paceline_core import metric_series
from paceline_core.errors import NotFinite, PacelineError, PeerLost, WeightsDiffer, WorkerQuarantined
from paceline_core.launch import Launch

TICK_SECONDS = 0.1
log = logging.getLogger("paceline")


class Coordinator:
    """The coordinator process of an all-reduce training."""

    def __init__(self, launch: Launch) -> None:
        self.launch = launch
        self.metrics = metrics.of_server(launch.training, 0, metric_series.level(launch.spec))
        self.trace = ProcessTrace(launch.name, time.monotonic())
        self.patience = launch.start_limit
        self.membership = Membership(
            launch.world_size, self.patience, launch.replaced, launch.timeouts.worker_grace, in_ring=True
        )
        self.training_status = TrainingStatus(launch, self.metrics, self.membership.begun)
        self.diagnosis = RingDiagnosis(launch, self.membership)
        self._is_broken = False  # A worker has reported that the ring is broken.
        self._known_to_have_ended = set[int]()  # Exited workers that the others have been told about.
        timeout = max(self.patience, launch.step_limit)
        self.store = KeyValueStore(self.membership, timeout, lambda *_: None, self.training_status.gathered)
        self.store.gathering.are_alike = launch.spec.knobs.minimum is None
        self.regrouping = Regrouping(
            self.membership,
            self.patience,
            lambda generation: self.store.keys.retire(f"generation-{generation}/"),
            self._joined_again,
        )
        self.store.gathering.waiting_for_ring = self.regrouping.come
        self.places = Places() if launch.replaced else None
        self._place_files = PlaceFiles(launch.output) if launch.output and launch.replaced else None
        self.first_meeting = FirstMeeting(self.membership, self.patience)
        self.store.offer({"broken": self._broken, "meet": self.first_meeting.meet})
        self.gradients = RingGradients(self.membership, launch.step_limit, self._decide_gradients)
        if self.places is not None:
            self.store.offer({"gradients": self.gradients.hear})
            self.store.offer({"takes_place": self._takes_place, "regroup": self._regroup})
        self.checkpoints = RingCheckpoints(
            launch, self.membership, self.store, self.training_status.checkpoints, self.regrouping.another_has_come
        )
        self.told_to_end = ToldToEnd(launch.end_limit, self.checkpoints.may_end)
        if launch.spec.coordinator_returns:
            self.told_to_end = ToldToEnd(
                launch.end_limit, self._may_go, "others may have been too, and need it to save"
            )
        self._goes_at: float | None = None  # After SIGTERM: when to exit if no worker is terminating too.
        self.reports = Reports(
            self.membership,
            self.training_status,
            lambda *_: None,
            self.membership.fail,
            self.checkpoints,
            self.places,
            lambda _: self.regrouping.updates,
            self._place_files,
            self.regrouping.takes_from,
        )
        if launch.in_place:
            self.membership.begun.update(range(launch.world_size))  # Assumed until more is known.
            if self._place_files is not None:
                self._take_places(self._place_files)
        self.returning = ReturningWorkers(self.membership, launch.in_place, self._take_over())
        handlers: dict[str, Handler] = {
            "report": self.returning.first(self.reports.serve),
            "store": self.returning.first(self.store.serve, asks=True),
            "inquiry": self.diagnosis.serve,
        }
        self.acceptor = Acceptor(launch, handlers, self.metrics, self.membership.is_newest)

    def run(self) -> None:
        """Serve until every worker has left. Raises the error that failed the training."""
        watch = WatchPage(self.launch, self.training_status)
        pages = {"/status": self.training_status.to_json, "/trace": self.trace.to_json, **watch.pages}
        web = serve(self.launch.metrics, self.metrics, pages, watch.log)
        self.acceptor.open()
        try:
            while True:
                self.membership.rest(TICK_SECONDS)
                self.checkpoints.look()
                finished = (self.membership.finished() or self._ends_without()) and self.checkpoints.idle()
                if self.membership.failure:  # Checked after `finished`: the last worker's final report may have set it.
                    raise self.membership.failure
                if finished or self.told_to_end.ends_now():
                    here = self.membership.connected_workers()
                    self.told_to_end.is_replaced = self.launch.spec.coordinator_returns and here > 0 and not finished
                    break
                if self.told_to_end and not self.launch.spec.coordinator_returns:
                    self.training_status.servers_end = True
                self.returning.look()
                self._look_for_ended_workers()
                self._look_for_lost_workers()
                self.metrics.set(metrics.CONNECTED, self.membership.connected_workers())
                self.training_status.are_away(self.membership.presence(0.0)[1])
        except (PeerLost, WeightsDiffer, NotFinite, OSError) as error:
            self.membership.fail(error)
            waiting = self.store.gathering.waiting
            self.acceptor.refuse(
                error if isinstance(error, PacelineError) else PeerLost(f"the coordinator failed: {error}")
            )
            limit = time.monotonic() + self.launch.timeouts.refusal
            while waiting and not self.told_to_end and time.monotonic() < limit:
                time.sleep(TICK_SECONDS)
            raise
        finally:
            self.training_status.end()
            if self.launch.output:
                status = json_text.dumps(self.training_status.to_json(), indent=1)
                write = partial(Path(self.launch.output, "status.json").write_text, status)
                patiently(write, lambda: bool(self.told_to_end))
            self.checkpoints.close()
            self.acceptor.close()
            self.training_status.close()
            self.trace.write(self.launch.output)
            web.shutdown()
            web.server_close()
            if self._place_files is not None and not self.told_to_end.is_replaced:
                self._place_files.remove()

    def _may_go(self) -> bool:
        """Return True if the coordinator can exit after SIGTERM.

        Workers continue while it is replaced, but any that are terminating too must save a checkpoint first.
        """
        self._goes_at = self._goes_at or time.monotonic() + self.launch.timeouts.coordinator_exit
        terminating = self.checkpoints.told_to_end()
        connected = self.membership.connected_workers()
        self.training_status.servers_end |= connected > 0 and len(terminating) == connected
        return self.checkpoints.idle() and not terminating and (not connected or time.monotonic() > self._goes_at)

    def _take_over(self) -> dict[str, Callable[[Retold], object]]:
        """Return the handler for each kind of journal entry that workers replay to a replacement coordinator."""
        keys = self.store.keys
        store = self.store

        def for_each(take: Callable[[int, Entry], object]) -> Callable[[Retold], object]:
            return lambda entries: [take(worker, entry) for worker, entry in entries]

        return {
            "met": for_each(lambda *_: self._went_on()),
            "regroup": self._take_rings,
            "set": for_each(lambda _, entry: keys.set(str(entry["key"]), base64.b64decode(entry["value"]))),
            "add": for_each(lambda _, entry: keys.add(str(entry["key"]), int(entry["amount"]))),
            "first": for_each(lambda _, entry: store.set_firsts({str(entry["name"]): str(entry["value"])})),
            "agree": for_each(
                lambda worker, entry: store.comparisons.differs_from(worker, str(entry["name"]), str(entry["text"]))
            ),
            "gather": lambda entries: store.gathering.go_on(
                ToldCall(worker, int(entry["call"]), *(str(entry[name]) for name in ("what", "value", "place")))
                for worker, entry in entries
            ),
            "gradients": for_each(self.gradients.tell),
            "save": for_each(lambda _, entry: self.checkpoints.go_on(entry)),
            "reported": for_each(lambda worker, entry: self.training_status.report(worker, [], entry["values"])),
            "weights": for_each(lambda worker, entry: self.reports.compare_weights(worker, entry["told"])),
        }

    def _take_places(self, files: PlaceFiles) -> None:
        for header, data in files.read():
            self.reports.keep_place(header, data)
            if self.places is not None:
                self.places.begins(header.worker, header.incarnation)

    def _take_rings(self, entries: Retold) -> None:
        """Restore the newest ring generation. Some workers may report an older one."""
        for worker, incarnation in self.returning.without.items():
            self.membership.went_without(worker, incarnation)
            self.training_status.went_without(worker, incarnation - 1)
        for _, entry in entries:
            self.regrouping.go_on(int(entry["generation"]))

    def _went_on(self) -> None:
        self.first_meeting.end()
        self.regrouping.go_on(0)
        self.training_status.goes_on()

    def _takes_place(self, asker: Asker, ask: dict[str, Any]) -> bool:
        takes = self.regrouping.takes_place(asker, ask)
        joins = asker.worker in self.membership.without
        # A worker that joins a ring that continued without it resumes from another worker's snapshot.
        own_place = takes and not joins
        if own_place and self.places and not self.places.newest(asker.worker, self.training_status.version):
            self.membership.fail(lost(asker.worker))  # Its snapshot was lost with the previous coordinator.
        return takes

    def _regroup(self, asker: Asker, ask: dict[str, Any]) -> dict[str, Any] | None:
        self._is_broken = True
        return self.regrouping.regroup(asker, ask)

    def _look_for_ended_workers(self) -> None:
        """Treat a worker that never reconnects to a replacement coordinator as finished, or lost if the ring broke."""
        for worker in self.returning.absent() - self.membership.not_waited_for():
            if self._is_broken:
                self.membership.expected(worker)
            elif self.membership.left:  # In a ring, all workers make the same steps.
                self.training_status.finishes(worker, done=True)
                self.membership.leave(worker, 0)

    def _look_for_lost_workers(self) -> None:
        minimum = self.launch.spec.knobs.minimum
        seconds = self.launch.spec.knobs.lost_seconds
        self._tell_of_ended_workers()
        waited_for = self.regrouping.waits_for() if minimum is not None else set[int]()
        making = self.regrouping.members() if self.store.keys.awaited("generation-") else set[int]()
        # Terminating workers are excluded, because the others may be about to exit too.
        at_once = (waited_for | making) - self.checkpoints.ever_told_to_end()
        for worker in self.membership.overdue(set() if seconds else waited_for, at_once, self._trains):
            if self.places is None or not self.training_status.replaceable(worker):
                raise PeerLost(self.diagnosis.verdict) if self.diagnosis.verdict else lost(worker)
            self.training_status.lost(worker, self.membership.incarnations.get(worker, 0))
            self.regrouping.lose(worker)
            if worker in self.membership.without:
                continue  # This was a replacement that had not joined the ring yet.
            log.warning("%s; the others wait for another in its place", lost(worker))
            self.diagnosis.tell_broken(set(range(self.launch.world_size)) - {worker}, self.regrouping.generation)
        if minimum is not None and self.membership.begun:
            waited_for = waited_for if self.regrouping.lacks_only_lost() else set()
            self._go_on_without(waited_for | self.store.gathering.waits_for(), minimum, seconds)
        for worker in self.membership.not_replaced() if self.places is not None else ():
            raise lost(worker)

    def _trains(self, worker: int, since: float) -> bool:
        """Return True if a worker, disconnected at `since`, is not replaceable alone and seems to be only cut off.

        Every step of a ring needs all workers, so a later step by the others proves that it is alive. If all workers
        are disconnected, they may be waiting for this process, or their machine may be gone.
        """
        if self.places is not None and self.training_status.replaceable(worker):
            return False
        now = time.monotonic()
        stepped = self.training_status.stepped
        timeouts = self.launch.timeouts
        if since + timeouts.short_worker_grace < stepped and now < stepped + timeouts.worker_grace:
            return math.isfinite(since)
        return now < since + min(timeouts.cut_off, self.launch.return_limit) and self.membership.is_cut_off()

    def _tell_of_ended_workers(self) -> None:
        """Tell the remaining workers that the ring is broken, once for each member whose process has exited."""
        ended = {worker for worker in self.membership.ended() if self.regrouping.is_in_ring(worker)}
        if ended - self._known_to_have_ended - self.checkpoints.ever_told_to_end():
            self.diagnosis.tell_broken(set(range(self.launch.world_size)) - ended, self.regrouping.generation)
        self._known_to_have_ended = ended

    def _go_on_without(self, waited_for: set[int], minimum: int, seconds: float) -> None:
        """Let the others rebuild the ring without lost workers. A replacement that has arrived is admitted at once."""
        here = self.regrouping.come()
        for worker, incarnation in self.membership.go_on_without(minimum, seconds, here) if waited_for else ():
            self.membership.retire(worker, incarnation)
            self.training_status.goes_without(worker)
            log.warning("worker-%d: the others go on without it, until another is in its place", worker)
        self.regrouping.look()

    def _ends_without(self) -> bool:
        """Return True if all workers have left, except for lost ones that the others finished without."""
        absent = self.membership.without
        needless = {worker for worker in absent if self.regrouping.is_needless(worker)}
        if not absent or self.membership.left | needless != set(range(self.launch.world_size)):
            return False
        for worker in absent - self.membership.left:
            self.training_status.ends_without(worker)
        return True

    def _decide_gradients(self, pair: int, reports: Told) -> Mapping[int, WorkerQuarantined]:
        quarantined = self.training_status.gradients(pair, reports)
        self.training_status.demand_finite()
        return quarantined

    def _joined_again(self, worker: int) -> None:
        """Handle a replacement that joins the ring. The lost worker's checkpoint parts will never arrive."""
        self.reports.choose_place(worker, self.membership.incarnations[worker])
        self.checkpoints.replaced(worker, lambda step: self.places.at(worker, step) if self.places else None)

    def _broken(self, asker: Asker, ask: dict[str, Any]) -> None:
        self._is_broken = True
        self.diagnosis.broken(asker.worker, int(ask["step"]), bool(ask["too_late"]))
