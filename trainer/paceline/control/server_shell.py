"""The base class of parameter servers and the all-reduce coordinator: HTTP pages, the poll loop and the shutdown."""

import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from paceline.control.acceptor import Acceptor
from paceline.control.checkpoint_controller import CheckpointController
from paceline.control.membership import Membership, lost
from paceline.control.snapshot_store import SnapshotStore
from paceline.control.stalls.monitor import StallMonitor
from paceline.control.termination import Termination
from paceline.files.patient_log import retry_on_full_disk
from paceline.reports.watch_page import WatchPage
from paceline.telemetry import json_text, metrics
from paceline.telemetry.http_pages import Page, serve
from paceline.telemetry.process_trace import ProcessTrace
from paceline.telemetry.server.training_status import TrainingStatus
from paceline.terminal import script_warnings
from paceline_core import metric_series
from paceline_core.errors import PacelineError, PeerLost
from paceline_core.launch import Launch

TICK_SECONDS = 0.1
NO_UPDATE = (
    "the training applied no update, so its weights are the initial ones; call step() on the optimizer that you "
    "passed to paceline.distribute(), and do not replace it with a new one"
)
log = logging.getLogger("paceline")


class ServerShell(ABC):
    """One server process. A subclass builds the three collaborators below, and decides what each poll does."""

    acceptor: Acceptor
    checkpoints: CheckpointController
    termination: Termination

    def __init__(self, launch: Launch, *, grace: float, in_ring: bool) -> None:
        self.launch = launch
        self.knobs = launch.spec.knobs
        self.first = launch.ordinal == 0  # Shard 0 or the coordinator.
        self.metrics = metrics.of_server(launch.training, launch.ordinal, metric_series.level(launch.spec))
        self.trace = ProcessTrace(launch.name, time.monotonic())
        self.membership = Membership(launch.world_size, launch.start_limit, launch.replaced, grace, in_ring)
        self.training_status = TrainingStatus(launch, self.metrics, self.membership.started)
        self.stalls = StallMonitor(launch, self.membership, self.training_status)
        self.snapshots = SnapshotStore(in_ring or self.knobs.waits_for_all) if launch.replaced else None
        self._store_timeout = max(launch.start_limit, launch.step_limit)

    def run(self) -> None:
        """Serve until the training is over, then write the output. Raises the error that failed the training."""
        pages: dict[str, Page] = {"/trace": self.trace.to_json}
        if self.first:
            watch = WatchPage(self.launch, self.training_status)
            pages |= {"/status": self._live_status, "/stacks": self.stalls.frozen_stacks, **watch.pages}
        web = serve(self.launch.metrics, self.metrics, pages, watch.log if self.first else lambda _: None)
        self._open()
        try:
            self.membership.rest(TICK_SECONDS)
            while not self._poll():
                self.metrics.set(metrics.CONNECTED, self.membership.connected_workers())
                self.training_status.set_absent(self.membership.presence(0.0)[1])
                self.stalls.poll()
                self.membership.rest(TICK_SECONDS)
            if self.first and self._has_trained_nothing():
                script_warnings.warn(NO_UPDATE)
        finally:
            self.training_status.end()
            self._write_output()
            if self.launch.report:
                with suppress(OSError):  # The saved report is only informational.
                    self._write_status(Path(self.launch.report), retries=False)
            self.checkpoints.close()
            self.acceptor.close()
            self._close()
            web.shutdown()
            web.server_close()

    def _has_trained_nothing(self) -> bool:
        """Return True if the scripts have ended, and neither this attempt nor a restored one has made an update."""
        status = self.training_status
        is_continued = self.checkpoints.restored is not None or self.launch.in_place
        return not (status.version or status.native or is_continued or self.termination)

    def _live_status(self) -> dict[str, Any]:
        return self.training_status.to_json() | {"stall": self.stalls.current}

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
        status = json_text.dumps(self.training_status.to_json(), indent=1)
        write = partial((folder / "status.json").write_text, status)
        retry_on_full_disk(write, lambda: not retries or bool(self.termination))

    def _retry_write(self, write: Callable[[], object]) -> None:
        """Call `write`, and retry it after a storage error unless this process is terminating."""
        retry_on_full_disk(write, lambda: bool(self.termination))

    def _refuse_peers(self, error: PacelineError, linger: bool) -> None:
        """Answer every connection with `error`. If `linger` is True, stay until the peers have had time to get it."""
        self.acceptor.refuse(error)
        limit = time.monotonic() + self.launch.timeouts.refusal
        while linger and not self.termination and time.monotonic() < limit:
            time.sleep(TICK_SECONDS)

    def _record_lost(self, worker: int) -> None:
        self.training_status.lost(worker, self.membership.incarnation(worker))

    def _log_waiting(self, worker: int) -> None:
        log.warning("%s; the others wait for its replacement", lost(worker))

    def _record_dropped(self, worker: int) -> None:
        self.training_status.record_dropped(worker)
        log.warning("worker-%d: the others continue without it until its replacement joins", worker)


def for_peers(error: Exception, sender: str) -> PacelineError:
    """Return a failure as an error that can be sent over the wire."""
    return error if isinstance(error, PacelineError) else PeerLost(f"{sender} failed: {error}")
