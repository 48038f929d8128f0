"""Send this worker's steps and snapshots to shard 0 or the coordinator, off the critical path."""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeVar

from paceline.control.journal import journal
from paceline.control.own_process import is_whole_replica
from paceline.model.signature import Signature
from paceline.telemetry.worker.reported_values import ReportedValues
from paceline.telemetry.worker.step_metrics import StepMetrics, StepRow
from paceline.transport import endpoint
from paceline.transport.channel import Channel
from paceline.transport.frames import REFUSED, SNAPSHOT_LIMIT, SUPERSEDES, FrameKind, Header
from paceline.transport.process_port import ProcessPort
from paceline.transport.retries import persist
from paceline_core import metric_series
from paceline_core.errors import PacelineError, ProtocolError, Unreachable
from paceline_core.launch import Launch
from paceline_core.spec import Level

T = TypeVar("T")
PERIOD_SECONDS = {Level.DETAILED: 0.5, Level.STANDARD: 2.0, Level.AGGREGATED: 5.0}
# The interval between clock comparisons, and the round trips in each.
CLOCK_SECONDS = 30.0
CLOCK_TRIES = 5
CONNECTED_SECONDS = 1.0  # The interval between checks of the connection.
MAX_ROWS = 5000  # Per frame.
MAX_UNSENT = 20_000  # Rows and reports that are kept while disconnected: about 30 MB.
ABORT_SECONDS = 2.0  # The time for a failing worker to send its last rows.
MORE_STEPS = (
    "the resumed script makes more than the %d steps that were passed to paceline.distribute(); if it counts its own "
    "steps, start the count at paceline.completed_steps()"
)
log = logging.getLogger("paceline")


class Reporter:
    """A queue of step rows and reported values, and a thread that records and sends them periodically.

    A value may be a tensor on a GPU. It is read in that thread, so the training loop does not wait for it.
    """

    def __init__(
        self,
        launch: Launch,
        signature: Signature,
        total_steps: int | None,
        step_metrics: StepMetrics,
        compared: Callable[[float], None],
    ) -> None:
        self._launch = launch
        self._signature = signature
        self._total = total_steps
        self._step_metrics = step_metrics
        self._compared = compared
        self._period = PERIOD_SECONDS[metric_series.level(launch.spec)]
        self._training = bytes.fromhex(launch.training_id)
        self._journal = journal(launch)
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._rows: list[StepRow] = []
        self._values: dict[str, Any] = {}
        self._checked = ReportedValues()
        self._not_finite: list[str] = []  # Tensor names.
        self._non_finite_gradients: list[tuple[int, int, str]] = []  # Group, step and parameter name.
        self._weights: list[Callable[[], Mapping[str, Any]]] = []
        self._unsent = deque[tuple[int, dict[str, Any]]]()  # Unsent reports, with their numbers.
        self._states: list[tuple[Header, bytes]] = []  # Snapshots for checkpoints.
        self._published: tuple[Header, bytes] | None = None  # The newest unsent snapshot for a replacement.
        self._publish_lock = threading.Lock()  # Held while that is sent.
        self._resumed_step = 0  # The restored step, until it is reported.
        self._has_resumed = False
        self.is_replaying = False  # During a replay, reported values are dropped.
        self._wake = threading.Event()
        self._channel_lock = threading.Lock()
        self._loss: Any = None  # A loss that was reported before its step ended.
        self._fails = False
        self._knows_loss = False  # The script reports its loss.
        self._compare_at = 0.0
        self._last_warning = ""
        self._number = 0
        self._port: ProcessPort | None = None
        connect_timeout = launch.start_limit
        self._channel: Channel | None = persist(lambda: self._connect(connect_timeout), self._launch.timeouts.retry)
        self._thread = threading.Thread(target=self._run, name="reporter", daemon=True)
        self._thread.start()

    def row(self, row: StepRow) -> None:
        """Queue a finished step."""
        if self._has_resumed and self._total and row.number == self._total + 1:
            log.warning(MORE_STEPS, self._total)
        with self._lock:
            row.loss = self._loss
            self._rows.append(row)
            self._loss = None

    def report(self, values: dict[str, Any]) -> None:
        """Queue the valid reported values. `loss` belongs to the step that just ended, or else to the next."""
        values = self._checked.checked(values)
        if self.is_replaying:
            return
        with self._lock:
            if "loss" in values:
                self._knows_loss = True
                if self._rows and self._rows[-1].loss is None:
                    self._rows[-1].loss = values["loss"]
                else:
                    self._loss = values["loss"]
            self._values.update(values)

    def weights(self, read: Callable[[], Mapping[str, Any]]) -> None:
        """Queue a function that reads the weights' checksums, which may wait for the device."""
        with self._lock:
            self._weights.append(read)

    def weights_not_finite(self, name: str) -> None:
        """Report a tensor of the final weights that is not finite."""
        with self._lock:
            self._not_finite.append(name)

    def gradient_not_finite(self, group: int, step: int, name: str) -> None:
        """Report a local gradient that is not finite."""
        with self._lock:
            self._non_finite_gradients.append((group, step, name))

    def resumed_at(self, step: int) -> None:
        """Report the step from which this worker resumes."""
        self._has_resumed = True
        with self._lock:
            self._resumed_step = step
        self._wake.set()

    def send_snapshot(self, checkpoint: int, state: bytes | str) -> None:
        """Queue the snapshot for a checkpoint, or the reason why there is none.

        It replaces any unsent one, because a checkpoint starts only after the previous one is over.
        """
        flags, data = (REFUSED, state.encode()) if isinstance(state, str) else (0, state)
        with self._lock:
            header = replace(self._header(FrameKind.SNAPSHOT), step=checkpoint, flags=flags)
            self._states = [*(() if checkpoint else self._states), (header, data)]
        self._wake.set()

    def publish_snapshot(self, step: int, optimizers: int, state: bytes, supersedes: bool = False) -> None:
        """Queue a snapshot for a replacement, taken after `step` updates of `optimizers` optimizers.

        If `supersedes` is True, older snapshots become unusable.
        """
        with self._lock:
            supersedes = supersedes or (self._published is not None and self._published[0].flags == SUPERSEDES)
            flags = SUPERSEDES if supersedes else 0
            header = replace(self._header(FrameKind.KEPT), step=step, bucket=optimizers, flags=flags)
            self._published = header, state if len(state) <= SNAPSHOT_LIMIT else b""
        self._wake.set()

    def flush_snapshot(self) -> None:
        """Send that snapshot now, and wait for the acknowledgement."""
        self._try(self._send_published)

    def fetch_snapshot(self) -> tuple[bytes, bool]:
        """Return the snapshot to resume from (empty if there is none), and whether it is a lost worker's.

        Raises PeerLost.
        """
        return persist(self._try_to_fetch, self._launch.timeouts.retry)

    def abort(self) -> None:
        """Send what is queued, within a short time, and stop, because this worker is failing."""
        self._fails = True
        self._stop.set()
        self._wake.set()
        self._thread.join(timeout=ABORT_SECONDS)

    def leave(self, steps: int | None = None) -> None:
        """Send what is queued, and report that this worker is done, after `steps` steps if those may differ."""
        self._stop.set()
        self._wake.set()
        self._thread.join()  # All its waits have timeouts.
        for row in self._rows:
            self._try(row.wait)
        self._send_everything()
        self._try(lambda: self._report(FrameKind.LEAVE, self._number + 1, {"done": is_whole_replica(), "steps": steps}))
        if self._channel:
            self._channel.close()

    def _report(self, kind: FrameKind, number: int, value: dict[str, Any]) -> None:
        """Send a frame and wait for the acknowledgement, reconnecting if necessary."""
        header = replace(self._header(kind), step=number)
        persist(lambda: self._try_to_report(header, value), self._launch.timeouts.retry)

    def _try_to_report(self, header: Header, value: dict[str, Any]) -> None:
        def send(channel: Channel) -> None:
            channel.send_json(header, value)
            channel.control(FrameKind.READY)

        self._over_channel(send)

    def _over_channel(self, exchange: Callable[[Channel], T]) -> T:
        """Run an exchange on the connection, and reconnect first if it is broken."""
        with self._channel_lock:
            try:
                if self._channel is None:
                    self._channel = self._connect(self._launch.return_limit)
                return exchange(self._channel)
            except PacelineError:
                if self._channel:
                    self._channel.close()
                self._channel = None
                raise

    def _connect(self, connect_timeout: float) -> Channel:
        channel = endpoint.connect(
            self._launch.servers[0],
            self._training,
            self._launch.first_server,
            self._launch.tls,
            connect_timeout,
            self._launch.start_limit,
            self._launch.spec.replaces_coordinator,
        )
        introduction: dict[str, Any] = {"role": "worker", "channel": "report", "signature": self._signature.to_json()}
        if self._launch.spec.knobs.detects_exits:
            with suppress(OSError):  # Without the port, others only take longer to notice that this worker is lost.
                self._port = self._port or ProcessPort(channel.connection.getsockname()[0])
                introduction["port"] = self._port.number
        channel.introduce(
            self._header(FrameKind.HELLO), {**introduction, "total_steps": self._total}, self._journal.parts
        )
        channel.set_timeout(self._launch.step_limit)
        if self._launch.replaced:
            channel.notice_soon()  # The other end does the same.
        return channel

    def _run(self) -> None:
        due = time.monotonic() + self._period
        while not self._stop.is_set():
            self._wake.wait(min(CONNECTED_SECONDS, max(0.0, due - time.monotonic())))
            self._wake.clear()
            if self._stop.is_set():
                break
            if time.monotonic() < due and not self._is_urgent():
                self._try(self._send_published, self._stay_connected)
            else:
                self._try(self._flush)
                self._try(self._send_states, self._send_published, self._compare_clocks, self._stay_connected)
                due = time.monotonic() + self._period
        if self._fails:
            self._send_everything()

    def _is_urgent(self) -> bool:
        with self._lock:
            return bool(self._states or self._resumed_step)

    def _try(self, *actions: Callable[[], None]) -> None:
        """Run these functions. On a failure, warn and leave the rest for next time, so that training continues."""
        try:
            for each in actions:
                each()
        except Exception as error:
            if str(error) != self._last_warning:
                self._last_warning = str(error)
                log.warning("some steps could not be reported to %s: %r", self._launch.first_server, error)

    def _send_everything(self) -> None:
        self._try(lambda: self._flush(everything=True))
        self._try(self._send_states)

    def _flush(self, everything: bool = False) -> None:
        """Record and send the rows that the device has finished. The last may await its loss, unless `everything`."""
        with self._lock:
            count = len(self._rows) - (not everything and self._awaits_loss())
            ready = next((i for i, row in enumerate(self._rows[:count]) if not row.settle()), count)
            rows = self._rows[:ready]
            self._rows = self._rows[ready:]
            values = self._values
            self._values = {}
            weights = self._weights
            self._weights = []
            not_finite = self._not_finite
            self._not_finite = []
            gradients = self._non_finite_gradients
            self._non_finite_gradients = []
            resumed_at = self._resumed_step
            self._resumed_step = 0
        encoded = self._step_metrics.steps(rows)
        reported = self._step_metrics.reported(values)
        if resumed_at:
            self._add_report({"rows": [], "reported": {}, "went_on": resumed_at})
        if encoded or reported or weights or not_finite or gradients:
            while len(encoded) > MAX_ROWS:
                self._add_report({"rows": encoded[:MAX_ROWS], "reported": {}})
                encoded = encoded[MAX_ROWS:]
            report = {"rows": encoded, "reported": reported, "not_finite": not_finite, "gradients": gradients}
            sums = [read() for read in weights]
            self._journal.reported(reported)
            for each in sums:
                self._journal.weights(each)
            self._add_report(report | {"weights": sums})
        self._send_reports()

    def _add_report(self, value: dict[str, Any]) -> None:
        """Number a report, so that it counts once even if it is sent again."""
        self._number += 1
        self._unsent.append((self._number, value))

    def _send_reports(self) -> None:
        """Send the reports. While the server is unreachable, keep the newest ones.

        A report that the server refuses is dropped, so that it does not block the others.
        """
        while self._unsent:
            number, value = self._unsent.popleft()
            try:
                self._report(FrameKind.REPORT, number, value)
            except Unreachable:
                self._unsent.appendleft((number, value))
                while len(self._unsent) > 1 and sum(1 + len(report["rows"]) for _, report in self._unsent) > MAX_UNSENT:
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

    def _send(self, header: Header, state: bytes) -> None:
        persist(lambda: self._try_to_send(header, state), self._launch.timeouts.retry)

    def _try_to_send(self, header: Header, state: bytes) -> None:
        def send(channel: Channel) -> None:
            channel.send(header, (memoryview(state),))
            channel.control(FrameKind.READY)

        self._over_channel(send)

    def _try_to_fetch(self) -> tuple[bytes, bool]:
        def fetch(channel: Channel) -> tuple[bytes, bool]:
            channel.send(self._header(FrameKind.SNAPSHOT))
            header = channel.expect(FrameKind.SNAPSHOT, FrameKind.KEPT)
            return bytes(channel.bytes(header)), header.kind is FrameKind.KEPT

        return self._over_channel(fetch)

    def _awaits_loss(self) -> bool:
        """Return True if the last row may still get its loss. Other rows are sent promptly, in case this worker is
        killed.
        """
        if not self._rows or self._rows[-1].loss is not None:
            return False
        return self._knows_loss or time.perf_counter() - self._rows[-1].step.end < self._period

    def _compare_clocks(self) -> None:
        """Measure the server's clock offset from the fastest of several round trips, as NTP does."""
        if self._channel is None or time.monotonic() < self._compare_at:
            return
        self._compare_at = time.monotonic() + CLOCK_SECONDS
        try:
            found = self._over_channel(lambda channel: [self._exchange_times(channel) for _ in range(CLOCK_TRIES)])
        except (PacelineError, EOFError):
            return  # The next report reconnects.
        self._compared(min(found)[1])

    def _stay_connected(self) -> None:
        """Reconnect even during a long step, because a worker without connections counts as lost."""
        with self._channel_lock, suppress(PacelineError):  # The next report warns about a failure.
            if self._channel is not None and self._channel.is_broken():
                self._channel.close()
                self._channel = None
            if self._channel is None:
                self._channel = self._connect(self._launch.return_limit)

    def _exchange_times(self, channel: Channel) -> tuple[float, float]:
        """Return the duration of one round trip, and the clock offset that it shows."""
        sent = time.time()
        channel.send_json(self._header(FrameKind.CLOCK), {})
        try:
            server_time = float(channel.control(FrameKind.VALUE)["time"])
        except (KeyError, TypeError, ValueError) as error:
            raise ProtocolError("bad_payload", f"invalid timestamp: {error}") from error
        answered = time.time()
        return answered - sent, server_time - (sent + answered) / 2

    def _header(self, kind: FrameKind) -> Header:
        return Header(kind, self._training, self._launch.ordinal, self._launch.incarnation)
