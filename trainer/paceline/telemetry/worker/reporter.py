"""Tells shard 0 (or the coordinator) about this worker's steps, off the critical path."""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeVar

from paceline.control.own_process import is_whole_replica
from paceline.model.signature import Signature
from paceline.recovery.journal import journal
from paceline.telemetry.worker.reported_values import ReportedValues
from paceline.telemetry.worker.step_metrics import StepMetrics, StepRow
from paceline.transport import endpoint
from paceline.transport.channel import Channel
from paceline.transport.frames import PLACE_LIMIT, REFUSED, SUPERSEDES, FrameKind, Header
from paceline.transport.process_port import ProcessPort
from paceline.transport.retries import persist
from paceline_core import metric_series
from paceline_core.errors import PacelineError, ProtocolError, Unreachable
from paceline_core.launch import Launch
from paceline_core.spec import Level

T = TypeVar("T")
PERIOD_SECONDS = {Level.DETAILED: 0.5, Level.STANDARD: 2.0, Level.AGGREGATED: 5.0}
CLOCK_SECONDS, CLOCK_TRIES = 30.0, 5  # between two comparisons of clocks; exchanges in each
CONNECTED_SECONDS = 1.0  # between two looks whether the connection is there
MOST_ROWS = 5000  # in one frame
MOST_UNTOLD = 20_000  # rows, and reports that have some, while there is no connection: some 30 MB
REST_SECONDS = 2.0  # for the last rows of a worker that fails
MORE_STEPS = (
    "this script goes on where the training was, and makes more than the %d steps that paceline.distribute() was told: "
    "if it counts its steps itself, it began at 0 again; count with what paceline.state() is given, as a scheduler"
)
log = logging.getLogger("paceline")


class Reporter:
    """Collects rows and reported values; a thread records them and sends them on, a few times a second.

    A value may be a tensor on a GPU: it is read in that thread, and not waited for in the training loop.
    """

    def __init__(
        self,
        launch: Launch,
        signature: Signature,
        total_steps: int | None,
        step_metrics: StepMetrics,
        compared: Callable[[float], None],
    ) -> None:
        self._launch, self._signature, self._total = launch, signature, total_steps
        self._step_metrics, self._compared = step_metrics, compared
        self._period = PERIOD_SECONDS[metric_series.level(launch.spec)]
        self._training, self._journal = bytes.fromhex(launch.training_id), journal(launch)
        self._lock, self._stop = threading.Lock(), threading.Event()
        self._rows: list[StepRow] = []
        self._values: dict[str, Any] = {}
        self._checked = ReportedValues()
        self._not_finite: list[str] = []  # names of tensors
        self._odd_gradients: list[tuple[int, int, str]] = []  # pairs, their steps, and names of parameters
        self._weights: list[Callable[[], Mapping[str, Any]]] = []
        self._untold = deque[tuple[int, dict[str, Any]]]()  # reports, with their numbers
        self._states: list[tuple[Header, bytes]] = []  # for checkpoints
        self._place: tuple[Header, bytes] | None = None  # the newest, not told yet
        self._placing = threading.Lock()  # while one is told
        self._went_on = 0  # a step that is not told yet
        self._has_gone_on = False
        self.repeats = False  # what was reported before, by another process in this worker's place
        self._wake, self._talking = (
            threading.Event(),
            threading.Lock(),
        )  # the latter: over the connection, one at a time
        self._loss: Any = None  # reported before the step that it belongs to had ended
        self._fails = False
        self._knows_loss = False  # whether the script reports it
        self._compare_at, self._said, self._number = 0.0, "", 0
        self._port: ProcessPort | None = (
            None  # for others to see whether this process has ended, where they soon need to
        )
        patience = launch.start_limit
        self._channel: Channel | None = persist(lambda: self._connect(patience), self._launch.timeouts.retry)
        self._thread = threading.Thread(target=self._run, name="reporter", daemon=True)
        self._thread.start()

    def row(self, row: StepRow) -> None:
        """A step has ended."""
        if self._has_gone_on and self._total and row.number == self._total + 1:
            log.warning(MORE_STEPS, self._total)
        with self._lock:
            row.loss = self._loss
            self._rows.append(row)
            self._loss = None

    def report(self, values: dict[str, Any]) -> None:
        """The script reports values, of which numbers count.

        `loss` belongs to the step just ended, or else to the one that comes.
        """
        values = self._checked.checked(values)
        if self.repeats:
            return
        with self._lock:
            if "loss" in values:
                self._knows_loss = True
                if self._rows and self._rows[-1].loss is None:
                    self._rows[-1].loss = values["loss"]
                else:
                    self._loss = values["loss"]
            self._values.update(values)

    def weights(self, told: Callable[[], Mapping[str, Any]]) -> None:
        """The weights' checksums after a step; `told` reads them, which may take until the device has them."""
        with self._lock:
            self._weights.append(told)

    def weights_not_finite(self, name: str) -> None:
        """A tensor of the weights is not finite at the end."""
        with self._lock:
            self._not_finite.append(name)

    def gradient_not_finite(self, pair: int, step: int, name: str) -> None:
        """This worker's own gradient of a parameter is not finite."""
        with self._lock:
            self._odd_gradients.append((pair, step, name))

    def went_on(self, step: int) -> None:
        """This worker goes on from a checkpoint, in which it has made so many steps."""
        self._has_gone_on = True
        with self._lock:
            self._went_on = step
        self._wake.set()

    def send_state(self, checkpoint: int, state: bytes | str) -> None:
        """Send this worker's state for a checkpoint, or why there is none, soon.

        Another is only begun when the one before is over.
        """
        flags, data = (REFUSED, state.encode()) if isinstance(state, str) else (0, state)
        with self._lock:
            header = replace(self._header(FrameKind.SNAPSHOT), step=checkpoint, flags=flags)
            self._states = [*(() if checkpoint else self._states), (header, data)]
        self._wake.set()

    def keep_place(self, step: int, optimizers: int, state: bytes, supersedes: bool = False) -> None:
        """Tell, soon, where this worker is after so many updates of so many optimizers: another could go on there.

        If it `supersedes` the places before, not from those any more.
        """
        with self._lock:
            supersedes = supersedes or (self._place is not None and self._place[0].flags == SUPERSEDES)
            flags = SUPERSEDES if supersedes else 0
            header = replace(self._header(FrameKind.KEPT), step=step, bucket=optimizers, flags=flags)
            self._place = header, state if len(state) <= PLACE_LIMIT else b""
        self._wake.set()

    def tell_place(self) -> None:
        """Tell now, and return when it is heard."""
        self._try(self._send_place)

    def fetch_state(self) -> tuple[bytes, bool]:
        """The state that this worker goes on from; b"" when there is none. Raises PeerLost.

        And whether it is the place of another process, which the others wait for, and not a checkpoint's.
        """
        return persist(self._try_to_fetch, self._launch.timeouts.retry)

    def tell_rest(self) -> None:
        """This worker fails: send what is left, for a short time at most, and stop."""
        self._fails = True
        self._stop.set()
        self._wake.set()
        self._thread.join(timeout=REST_SECONDS)

    def leave(self) -> None:
        """Send what is left, and tell that this worker is done."""
        self._stop.set()
        self._wake.set()
        self._thread.join()  # its waits have limits
        self._tell_everything()
        self._try(lambda: self._tell(FrameKind.LEAVE, self._number + 1, {"done": is_whole_replica()}))
        if self._channel:
            self._channel.close()

    def _tell(self, kind: FrameKind, number: int, value: dict[str, Any]) -> None:
        """Send a frame that is answered, over a new connection if the old one broke."""
        header = replace(self._header(kind), step=number)
        persist(lambda: self._try_to_tell(header, value), self._launch.timeouts.retry)

    def _try_to_tell(self, header: Header, value: dict[str, Any]) -> None:
        def tell(channel: Channel) -> None:
            channel.send_json(header, value)
            channel.control(FrameKind.READY)

        self._over_channel(tell)

    def _over_channel(self, exchange: Callable[[Channel], T]) -> T:
        """Send and receive over the connection, which is made anew where it broke."""
        with self._talking:
            try:
                if self._channel is None:
                    self._channel = self._connect(self._launch.return_limit)
                return exchange(self._channel)
            except PacelineError:
                if self._channel:
                    self._channel.close()
                self._channel = None
                raise

    def _connect(self, patience: float) -> Channel:
        channel = endpoint.connect(
            self._launch.servers[0], self._training, self._launch.first_server, self._launch.tls,
            patience, self._launch.start_limit, self._launch.spec.coordinator_returns,
        )  # fmt: skip
        asked: dict[str, Any] = {"role": "worker", "channel": "report", "signature": self._signature.to_json()}
        if self._launch.spec.knobs.notices_ends:
            with suppress(OSError):  # then others wait a while before they take this worker for lost
                self._port = self._port or ProcessPort(channel.connection.getsockname()[0])
                asked["port"] = self._port.number
        channel.introduce(self._header(FrameKind.HELLO), {**asked, "total_steps": self._total}, self._journal.parts)
        channel.patience(self._launch.step_limit)
        if self._launch.replaced:
            channel.notice_soon()  # as the other end does
        return channel

    def _run(self) -> None:
        due = time.monotonic() + self._period
        while not self._stop.is_set():
            self._wake.wait(min(CONNECTED_SECONDS, max(0.0, due - time.monotonic())))
            self._wake.clear()
            if self._stop.is_set():
                break
            if time.monotonic() < due and not self._is_urgent():
                self._try(self._send_place, self._stay_connected)
            else:
                self._try(self._flush)
                self._try(self._send_states, self._send_place, self._compare_clocks, self._stay_connected)
                due = time.monotonic() + self._period
        if self._fails:
            self._tell_everything()

    def _is_urgent(self) -> bool:
        with self._lock:
            return bool(self._states or self._went_on)

    def _try(self, *telling: Callable[[], None]) -> None:
        """What cannot be told waits for the next time, with a warning: the training goes on."""
        try:
            for each in telling:
                each()
        except Exception as error:
            if str(error) != self._said:
                self._said = str(error)
                log.warning("%s is not told of all steps: %r", self._launch.first_server, error)

    def _tell_everything(self) -> None:
        self._try(lambda: self._flush(everything=True))
        self._try(self._send_states)

    def _flush(self, everything: bool = False) -> None:
        """Record and send the rows, but keep the last for its loss to come, and those the device has not finished."""
        with self._lock:
            count = len(self._rows) - (not everything and self._loss_will_come())
            ready = next((i for i, row in enumerate(self._rows[:count]) if not row.settle(everything)), count)
            rows, self._rows = self._rows[:ready], self._rows[ready:]
            values, self._values = self._values, {}
            weights, self._weights = self._weights, []
            not_finite, self._not_finite = self._not_finite, []
            odd, self._odd_gradients = self._odd_gradients, []
            went_on, self._went_on = self._went_on, 0
        told = self._step_metrics.steps(rows)
        reported = self._step_metrics.reported(values)
        if went_on:
            self._add_report({"rows": [], "reported": {}, "went_on": went_on})
        if told or reported or weights or not_finite or odd:
            while len(told) > MOST_ROWS:
                self._add_report({"rows": told[:MOST_ROWS], "reported": {}})
                told = told[MOST_ROWS:]
            said = {"rows": told, "reported": reported, "not_finite": not_finite, "gradients": odd}
            sums = [read() for read in weights]
            self._journal.reported(reported)
            for each in sums:
                self._journal.weights(each)
            self._add_report(said | {"weights": sums})
        self._tell_reports()

    def _add_report(self, value: dict[str, Any]) -> None:
        """Number a report, which counts once however often it is sent."""
        self._number += 1
        self._untold.append((self._number, value))

    def _tell_reports(self) -> None:
        """While nobody can be reached they are kept, of too many the newest.

        One for which connections are closed keeps no other waiting.
        """
        while self._untold:
            number, value = self._untold.popleft()
            try:
                self._tell(FrameKind.REPORT, number, value)
            except Unreachable:
                self._untold.appendleft((number, value))
                while len(self._untold) > 1 and sum(1 + len(told["rows"]) for _, told in self._untold) > MOST_UNTOLD:
                    self._untold.popleft()
                raise

    def _send_states(self) -> None:
        while states := self._states:
            self._send(*states[0])
            with self._lock:
                self._states = [it for it in self._states if it is not states[0]]

    def _send_place(self) -> None:
        with self._placing:
            with self._lock:
                place, self._place = self._place, None
            if place is not None:
                self._send(*place)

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

    def _loss_will_come(self) -> bool:
        """Whether the last row may get its loss yet. Others that wait may be ended any time, and should be known."""
        if not self._rows or self._rows[-1].loss is not None:
            return False
        return self._knows_loss or time.perf_counter() - self._rows[-1].step.end < self._period

    def _compare_clocks(self) -> None:
        """How far the receiver's clock is ahead of this one: of several exchanges the quickest, as NTP does."""
        if self._channel is None or time.monotonic() < self._compare_at:
            return
        self._compare_at = time.monotonic() + CLOCK_SECONDS
        try:
            found = self._over_channel(lambda channel: [self._exchange_times(channel) for _ in range(CLOCK_TRIES)])
        except (PacelineError, EOFError):
            return  # the connection is made anew with the next report
        self._compared(min(found)[1])

    def _stay_connected(self) -> None:
        """Connect anew when the connection broke, also in a long step: a worker without connections counts as lost."""
        with self._talking, suppress(PacelineError):  # the next report tells, if there is one
            if self._channel is not None and self._channel.is_broken():
                self._channel.close()
                self._channel = None
            if self._channel is None:
                self._channel = self._connect(self._launch.return_limit)

    def _exchange_times(self, channel: Channel) -> tuple[float, float]:
        """Seconds that one exchange took, and the difference of the clocks that it shows."""
        asked = time.time()
        channel.send_json(self._header(FrameKind.CLOCK), {})
        try:
            told = float(channel.control(FrameKind.VALUE)["time"])
        except (KeyError, TypeError, ValueError) as error:
            raise ProtocolError("bad_payload", f"not a time: {error}") from error
        answered = time.time()
        return answered - asked, told - (asked + answered) / 2

    def _header(self, kind: FrameKind) -> Header:
        return Header(kind, self._training, self._launch.ordinal, self._launch.incarnation)
