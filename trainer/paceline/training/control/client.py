"""A worker's client of the control plane: it sends reports and snapshots off the critical path, and leaves.

The constructor opens the report connection, whose HELLO introduces the model. A resumed or replacing worker then calls
`fetch_snapshot`. After that, the `control` thread sends these frames in each period, in this order, and waits for the
server's reply to each:

1. REPORT, with the steps and values since the last one. The step from which the worker has resumed goes first.
2. SNAPSHOT, with the worker's state for a checkpoint. Queuing one, or calling `resumed_at`, starts a period at once.
3. KEPT, with the newest snapshot for a replacement. It is also sent between periods, as soon as it is queued.
4. CLOCK, now and then, to compare the clocks.

`leave` stops the thread, sends the remaining reports and checkpoint snapshots, and ends with LEAVE. `abort` sends the
same within a time limit, but no LEAVE, so that a failed worker never counts as finished.

If the connection breaks, `ReportConnection` reconnects and repeats the frame. Reports are numbered, so that the server
counts each once. If the server stays unreachable, the newest reports are kept, up to `MAX_UNSENT`, and a checkpoint's
snapshot is kept until it is acknowledged or replaced. A snapshot for a replacement is dropped, because a newer one will
follow. The thread also reconnects when it has nothing to send, because a worker without connections is soon declared
lost. report_server.py is the other end.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

import torch

from paceline.base._torch.device import beside_captures
from paceline.base.transport import control_link
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import REFUSED, SNAPSHOT_LIMIT, SUPERSEDES, FrameKind, Header, to_json
from paceline.base.transport.messages import Message
from paceline.diagnosis.observe.rank_logs import LogEntry
from paceline.diagnosis.probe.reporter import LONG_PERIOD, SHORT_PERIOD
from paceline.diagnosis.telemetry.worker_telemetry import WorkerTelemetry
from paceline.training.control.journal import journal
from paceline.training.control.messages import Checksums, Leave, StepsReport
from paceline.training.control.own_process import is_whole_replica
from paceline.training.control.report_connection import ReportConnection
from paceline.training.control.worker_metrics import WorkerMetrics
from paceline.training.model.signature import Signature
from paceline_core.errors import PacelineError, Unreachable
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.spec import Level

CONNECTED_SECONDS = 1.0  # The interval between checks of the connection.
PERIOD_SECONDS = {Level.DETAILED: SHORT_PERIOD, Level.STANDARD: LONG_PERIOD, Level.AGGREGATED: 5.0}
MAX_ROWS = 5000  # Per frame.
MAX_UNSENT = 20_000  # Rows and reports that are kept while disconnected: about 30 MB.
ABORT_SECONDS = 2.0  # The time for a failing worker to send its last rows.
log = logging.getLogger("paceline")


class ControlClient:
    """One worker's link to the control server. Its model is on `device`, and has `gradient_bytes` in each step.

    The training thread only queues, except in `flush_snapshot`, `fetch_snapshot` and `leave`, which wait for the
    server. The `control` thread sends what is queued here and in `reporter`, and keeps the connection open. If it
    cannot send, it warns and tries again later, so that training continues.
    """

    def __init__(
        self,
        launch: ProcessSettings,
        signature: Signature,
        telemetry: WorkerTelemetry,
        device: torch.device,
        gradient_bytes: int,
        total_steps: int | None,
    ) -> None:
        self._launch = launch
        self.reporter = telemetry.reporter(device, total_steps, PERIOD_SECONDS[telemetry.metrics.level])
        self._metrics = WorkerMetrics(telemetry.metrics, device, gradient_bytes)
        self._compared = telemetry.clocks_compared
        self._journal = journal(launch)
        # What the training thread has queued.
        self._lock = threading.Lock()
        self._non_finite_weights: list[str] = []
        self._non_finite_gradients: list[tuple[int, int, str]] = []  # Group, step and parameter name.
        self._checksums: list[Callable[[], Checksums]] = []
        self._resumed_step = 0
        self._states: list[tuple[Header, bytes]] = []  # Snapshots for checkpoints.
        self._published: tuple[Header, bytes] | None = None  # The newest unsent snapshot for a replacement.
        self._publish_lock = threading.Lock()  # Held while that is sent.
        # The sending thread's own state.
        self._unsent = deque[tuple[int, StepsReport]]()  # With their numbers.
        self._number = 0
        self._compare_at = 0.0
        self._last_warning = ""
        self._fails = False
        self._wake = self.reporter.progress.wake
        self._stop = threading.Event()
        self._connection = ReportConnection(launch, signature, self.reporter.total_steps)
        self._thread = threading.Thread(target=self._run, name="control", daemon=True)
        self._thread.start()

    def compare_weights(self, read: Callable[[], Checksums]) -> None:
        """Queue a function that reads the weights' checksums, which may wait for the device."""
        with self._lock:
            self._checksums.append(read)

    def weights_not_finite(self, name: str) -> None:
        """Report a tensor of the final weights that is not finite."""
        with self._lock:
            self._non_finite_weights.append(name)

    def gradient_not_finite(self, group: int, step: int, name: str) -> None:
        """Report a local gradient that is not finite."""
        with self._lock:
            self._non_finite_gradients.append((group, step, name))

    def resumed_at(self, step: int) -> None:
        """Report the step from which this worker resumes."""
        self.reporter.resumed()
        with self._lock:
            self._resumed_step = step
        self._wake.set()

    def send_snapshot(self, checkpoint: int, state: bytes | str) -> None:
        """Queue the snapshot for a checkpoint, or the reason why there is none.

        It replaces any unsent one, because a checkpoint starts only after the previous one is over.
        """
        flags, data = (REFUSED, state.encode()) if isinstance(state, str) else (0, state)
        with self._lock:
            header = replace(self._connection.header(FrameKind.SNAPSHOT), step=checkpoint, flags=flags)
            self._states = [*(() if checkpoint else self._states), (header, data)]
        self._wake.set()

    def publish_snapshot(self, step: int, optimizers: int, state: bytes, supersedes: bool = False) -> None:
        """Queue a snapshot for a replacement, taken after `step` updates of `optimizers` optimizers.

        If `supersedes` is True, older snapshots become unusable.
        """
        with self._lock:
            supersedes = supersedes or (self._published is not None and self._published[0].flags == SUPERSEDES)
            flags = SUPERSEDES if supersedes else 0
            header = replace(self._connection.header(FrameKind.KEPT), step=step, bucket=optimizers, flags=flags)
            self._published = header, state if len(state) <= SNAPSHOT_LIMIT else b""
        self._wake.set()

    def flush_snapshot(self) -> None:
        """Send the snapshot that `publish_snapshot` has queued now, and wait for the acknowledgement."""
        self._try(self._send_published)

    def fetch_snapshot(self) -> tuple[bytes, bool]:
        """Return the snapshot to resume from (empty if there is none), and whether it is a lost worker's.

        Raises PeerLost.
        """
        return self._connection.exchange(self._fetch)

    def abort(self) -> None:
        """Send what is queued, within a short time, and stop, because this worker is failing."""
        self._fails = True
        self._stop.set()
        self._wake.set()
        self._thread.join(timeout=ABORT_SECONDS)

    def leave(self, steps: int | None = None) -> None:
        """Send what is queued, report that this worker is done, and disconnect.

        `steps` is this worker's step count. It is passed with parameter servers, where the workers' counts may differ.
        """
        self._stop.set()
        self._wake.set()
        self._thread.join()  # All its waits have timeouts.
        self._try(self.reporter.wait_for_device)
        self._send_everything()
        self._try(lambda: self._send_numbered(FrameKind.LEAVE, self._number + 1, Leave(is_whole_replica(), steps)))
        self._connection.close()

    def _run(self) -> None:
        due = time.monotonic() + self.reporter.period
        while not self._stop.is_set():
            self._wake.wait(min(CONNECTED_SECONDS, max(0.0, due - time.monotonic())))
            self._wake.clear()
            if self._stop.is_set():
                break
            if time.monotonic() < due and not self._is_urgent():
                self._try(self._send_published, self._connection.stay_open)
            else:
                self._try(self._flush)
                self._try(self._send_states, self._send_published, self._compare_clocks, self._connection.stay_open)
                due = time.monotonic() + self.reporter.period
        if self._fails:
            self._send_everything()

    def _is_urgent(self) -> bool:
        with self._lock:
            return bool(self._states or self._resumed_step) or self.reporter.progress.has_news

    def _try(self, *actions: Callable[[], None]) -> None:
        """Call each of `actions`. On an error, warn and skip the remaining ones, so that training continues."""
        try:
            with beside_captures():  # Reports read the device's events.
                for each in actions:
                    each()
        except Exception as error:
            if str(error) != self._last_warning:
                self._last_warning = str(error)
                log.warning("some steps could not be reported to %s: %r", self._launch.control_server, error)

    def _send_everything(self) -> None:
        self._try(lambda: self._flush(everything=True))
        self._try(self._send_states)

    def _flush(self, everything: bool = False) -> None:
        """Send a report with the finished steps, the reported values and everything else that is queued."""
        with self._lock:
            readers = self._checksums
            self._checksums = []
            weights = tuple(self._non_finite_weights)
            self._non_finite_weights = []
            gradients = tuple(self._non_finite_gradients)
            self._non_finite_gradients = []
            resumed_step = self._resumed_step
            self._resumed_step = 0
        steps, values = self.reporter.take(everything)
        if resumed_step:
            self._add_report(StepsReport([], {}, resumed_step))
        has_news = self.reporter.progress.has_news or self.reporter.has_evidence()
        is_due = steps or values or readers or weights or gradients or everything or has_news
        record = LogEntry(steps, *self.reporter.take_details(everything)) if is_due else LogEntry()
        self._metrics.add(record, self.reporter.taken)
        if is_due:
            *earlier, last = record.split(MAX_ROWS)
            for part in earlier:
                self._add_report(StepsReport(part.steps, {}, facts=part.facts, samples=part.samples))
            checksums = tuple(read() for read in readers)
            self._journal.reported(values)
            for each in checksums:
                self._journal.weights(each)
            total = self.reporter.corrected_total
            self._add_report(
                StepsReport(last.steps, values, 0, gradients, weights, checksums, last.facts, last.samples, total)
            )
        self._send_reports()

    def _add_report(self, report: StepsReport) -> None:
        """Number a report, so that it counts once even if it is sent again."""
        self._number += 1
        self._unsent.append((self._number, report))

    def _send_reports(self) -> None:
        """Send the reports. While the server is unreachable, keep the newest ones.

        A report that the server refuses is dropped, so that it does not block the others.
        """
        while self._unsent:
            number, report = self._unsent.popleft()
            try:
                self._send_numbered(FrameKind.REPORT, number, report)
            except Unreachable:
                self._unsent.appendleft((number, report))
                while len(self._unsent) > 1 and sum(1 + len(each.steps) for _, each in self._unsent) > MAX_UNSENT:
                    self._unsent.popleft()
                raise

    def _send_states(self) -> None:
        while states := self._states:
            self._send(*states[0])
            with self._lock:
                self._states = [entry for entry in self._states if entry is not states[0]]

    def _send_published(self) -> None:
        with self._publish_lock:
            with self._lock:
                published = self._published
                self._published = None
            if published is not None:
                self._send(*published)

    def _send_numbered(self, kind: FrameKind, number: int, message: Message) -> None:
        self._send(replace(self._connection.header(kind), step=number), to_json(message))

    def _send(self, header: Header, payload: bytes) -> None:
        """Send a frame and wait for the acknowledgement."""

        def send(channel: Channel) -> None:
            channel.send(header, (memoryview(payload),))
            channel.control(FrameKind.READY)

        self._connection.exchange(send)

    def _fetch(self, channel: Channel) -> tuple[bytes, bool]:
        channel.send(self._connection.header(FrameKind.SNAPSHOT))
        header = channel.expect(FrameKind.SNAPSHOT, FrameKind.KEPT)
        return bytes(channel.bytes(header)), header.kind is FrameKind.KEPT

    def _compare_clocks(self) -> None:
        if self._connection.is_open and time.monotonic() >= self._compare_at:
            self._compare_at = time.monotonic() + control_link.CLOCK_SECONDS
            with suppress(PacelineError, EOFError):  # The next report reconnects.
                self._compared(self._connection.exchange_once(partial(control_link.clock_offset, self._launch)))
