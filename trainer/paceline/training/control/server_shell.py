"""The base class of parameter servers and the all-reduce coordinator: HTTP pages, the poll loop and the shutdown."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from paceline.base import json_text
from paceline.base.files import private_writing
from paceline.base.files.buffering_log import retry_on_full_disk
from paceline.base.terminal import script_warnings
from paceline.diagnosis.probe.process_trace import ProcessTrace
from paceline.diagnosis.reports import code_profile
from paceline.diagnosis.reports.watch_page import WatchPage
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.http_pages import Page, serve
from paceline.training.control import status
from paceline.training.control import store_requests as requests
from paceline.training.control.acceptor import Acceptor
from paceline.training.control.checkpoint_controller import CheckpointController
from paceline.training.control.gathering import Gathering
from paceline.training.control.key_value_store import KeyValueStore, Operations, Requester
from paceline.training.control.plane import ControlPlane
from paceline.training.control.stall_monitor import StallMonitor
from paceline.training.control.termination import Termination
from paceline_core.diagnosis import evidence
from paceline_core.errors import PacelineError, PeerLost
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.reporting import metric_series

TICK_SECONDS = 0.1
QUIET_SECONDS = 0.5
NO_UPDATE = (
    "the training applied no update, so its weights are the initial ones; call step() on the optimizer that you "
    "passed to paceline.distribute(), and do not replace it with a new one"
)
ALL_SKIPPED = (
    "the training applied no update%s, because all %d had gradients that were not finite; check the inputs, the "
    "loss, and the initial values of parameters and buffers, which to_empty() leaves undefined"
)


class ServerShell(ABC):
    """One server process. A subclass builds the three collaborators below, and decides what each poll does.

    The main thread runs the poll loop, and alone handles losses and the shutdown. Each connection has a thread of its
    own, which runs a handler, and HTTP requests have theirs.
    """

    acceptor: Acceptor
    checkpoints: CheckpointController
    termination: Termination

    def __init__(self, launch: ProcessSettings) -> None:
        self.launch = launch
        self.knobs = launch.spec.knobs
        self.is_control_server = launch.is_control_server
        self.is_replaced = False  # This process exits early, and the training continues with a replacement.
        self.metrics = metrics.of_server(launch.training, launch.ordinal, metric_series.level(launch.spec))
        self.trace = ProcessTrace(launch.name, time.monotonic())
        self.plane = ControlPlane(launch, self.metrics)
        self.membership = self.plane.membership
        self.statistics = self.plane.statistics
        self.snapshots = self.plane.snapshots
        self.stalls = StallMonitor(launch, self.membership, self.statistics)
        self._store_timeout = max(launch.start_limit, launch.step_limit)
        self.store = KeyValueStore(self.membership, self._store_timeout)

    def run(self) -> None:
        """Serve until the training is over, then write the output. Raises the error that failed the training."""
        pages: dict[str, Page] = {"/trace": self.trace.to_json}
        if self.is_control_server:
            code = partial(status.code, self.plane)
            pages[code_profile.PATH] = code
            watch = WatchPage(
                self.launch,
                partial(status.current, self.plane),
                lambda: self.plane.history,
                code,
                timeline=self.plane.timeline,
            )
            pages |= {"/status": self._live_status, "/stacks": self.stalls.frozen_stacks, **watch.pages}
        web = serve(self.launch.metrics, self.metrics, pages, watch.log if self.is_control_server else lambda _: None)
        self._open()
        try:
            self.membership.rest(TICK_SECONDS)
            while not self._poll():
                self.metrics.set(metrics.CONNECTED, self.membership.connected_workers())
                self.plane.poll_absence()
                self.stalls.poll(is_saving=not self.checkpoints.idle())
                self._update_timeline()
                self.membership.rest(QUIET_SECONDS if self._is_quiet() else TICK_SECONDS)
            if self.is_control_server and not self.termination:
                self._warn_if_untrained()
            if restored := self.checkpoints.restored:  # No update follows a checkpoint of the last step.
                self.statistics.reached(restored.manifest.step)
        finally:
            self.plane.end()
            self._update_timeline(is_final=True)
            self._write_output()
            if self.launch.report:
                with suppress(OSError):  # The record is only informational.
                    self._write_status(Path(self.launch.report), retries=False)
            self.checkpoints.close()
            self.acceptor.close()
            self._close()
            web.shutdown()
            web.server_close()

    def _update_timeline(self, is_final: bool = False) -> None:
        tracker = self.stalls.tracker
        if tracker.current and tracker.latest:
            self.plane.timeline.stalled(tracker.latest.log_text())
        self.plane.timeline.save(self.plane.has_own_steps, is_final)

    def _is_quiet(self) -> bool:
        """Return True if no worker can be waiting for the next poll: all train in a ring that saves nothing."""
        if not self.launch.spec.ring or self.launch.spec.checkpoint is not None:
            return False
        return self.membership.all_train() and not self.plane.absent and not self.termination

    def _warn_if_untrained(self) -> None:
        """Warn if this attempt has skipped all its updates, or if neither it nor a restored one has made any."""
        statistics = self.statistics
        is_continued = self.checkpoints.restored is not None or self.launch.in_place
        if statistics.skipped_updates and not any(worker.applied for worker in statistics.workers.values()):
            script_warnings.warn(ALL_SKIPPED, " since it resumed" if is_continued else "", statistics.skipped_updates)
        elif not (statistics.version or self.plane.unmodified or is_continued):
            script_warnings.warn(NO_UPDATE)

    def _live_status(self) -> dict[str, Any]:
        return status.current(self.plane, self.stalls.tracker.status, self.stalls.tracker.explanation).to_json()

    def _open(self) -> None:
        """Start accepting connections."""
        self.acceptor.open()

    @abstractmethod
    def _poll(self) -> bool:
        """Handle lost peers, checkpoints and SIGTERM. Returns True to exit, and raises if the training has failed."""

    @abstractmethod
    def _write_output(self) -> None:
        """Write the training's results to the run folder."""

    @abstractmethod
    def _close(self) -> None:
        """Close the step log, write the trace and release the rest, once all connections are closed."""

    def _write_status(self, folder: Path, retries: bool = True) -> None:
        text = json_text.dumps(status.current(self.plane, None, self.stalls.tracker.explanation).to_json(), indent=1)
        write = partial((folder / "status.json").write_text, text)
        retry_on_full_disk(write, lambda: not retries or bool(self.termination))
        with suppress(OSError):  # These two are only informational.
            private_writing.replace(folder / evidence.FILE, msgspec.json.encode(self.statistics.evidence()))
            private_writing.replace(folder / code_profile.FILE, json_text.dumps(status.code(self.plane)).encode())

    def _retry_write(self, write: Callable[[], object]) -> None:
        """Call `write`, and retry it after a storage error unless this process is terminating."""
        retry_on_full_disk(write, lambda: bool(self.termination))

    def _refuse_peers(self, error: PacelineError, linger: bool) -> None:
        """Answer every connection with `error`. If `linger` is True, stay until the peers have had time to get it."""
        self.acceptor.refuse(error)
        limit = time.monotonic() + self.launch.timeouts.refusal
        while linger and not self.termination and time.monotonic() < limit:
            time.sleep(TICK_SECONDS)

    def _operations(self, gathering: Gathering) -> Operations:
        """Return the handlers for the store requests that every topology answers, besides the key-value operations."""
        membership = self.membership
        return self.checkpoints.operations | {
            requests.Gather: gathering.answer,
            requests.LeaveStore: self._leave_store,
            requests.GpuUnused: lambda requester, _: self.plane.record_unused_gpu(requester.worker),
            requests.Irreplaceable: lambda by, request: membership.declare_irreplaceable(by.worker, request.reason),
        }

    def _leave_store(self, requester: Requester, _: requests.LeaveStore) -> None:
        if self.membership.is_newest(requester.worker, requester.incarnation):
            self._leave(requester.worker, requester.incarnation)

    def _leave(self, worker: int, incarnation: int) -> None:
        """Stop waiting for a worker that has finished."""
        self.membership.leave(worker, incarnation)


def for_peers(error: Exception, sender: str) -> PacelineError:
    """Return the error as a PacelineError, which can be sent to peers."""
    return error if isinstance(error, PacelineError) else PeerLost(f"{sender} failed: {error}")
