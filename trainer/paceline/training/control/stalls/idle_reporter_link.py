"""The idle reporter's connection to the control server, which is open only while its worker is idle."""

import os
import select
import signal
import time
from contextlib import suppress

from paceline.base.transport import control_link
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind, to_json
from paceline.diagnosis._torch.thread_stacks import Frame
from paceline.diagnosis.probe import failure
from paceline.diagnosis.stalls import own_stacks, working_threads
from paceline.diagnosis.stalls.activity import WorkDetector
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline.training.control.stalls.messages import IdleAnswer
from paceline_core.errors import PacelineError, WorkerHung
from paceline_core.lifecycle.launch import ProcessSettings

DUMP_SECONDS = 0.3  # A dump is complete after this long without output.
ACTIVITY_PERIODS = 5  # The reports in one window of `WorkDetector`.
READ_BYTES = 1 << 20


class IdleReporterLink:
    """A connection that sends one worker's idle reports to the control server, at most one per `period`.

    It kills the worker if the server's reply requests that.
    """

    def __init__(self, worker: int, target: int, dump_signal: int, dumps: int, period: float) -> None:
        launch = ProcessSettings.from_environment(os.environ)
        assert launch is not None, "the worker passes its launch settings"
        self._launch = launch
        self._worker = worker
        self._target = target
        self._dump_signal = dump_signal
        self._dumps = dumps
        self._period = period
        self._channel: Channel | None = None
        self._due = 0.0
        self._activity = WorkDetector(ACTIVITY_PERIODS * period, worker)
        self._worked = 0.0  # When the frozen worker last showed activity.
        self._dumped: dict[int, list[Frame]] = {}  # The stacks since the worker froze.

    def report(self, report: bytes) -> None:
        """Forward a report that the worker wrote. An empty one means progress, and closes the connection."""
        self._dumped = {}
        self._activity.reset()
        if report:
            self._send(report)
        else:
            self._close()

    def report_frozen(self, idle: float, silence: float, thread: int, native: bool, timeout: float | None) -> None:
        """Send a report on behalf of a worker that has stopped responding, with stacks from a signal-triggered dump.

        The worker had been idle for `idle` seconds, and has been silent for `silence` seconds since. See `IdleReport`.
        """
        self._dumped = self._dumped or self._dump()
        frames = self._dumped.get(thread, [])
        stacks = own_stacks.select(self._dumped, thread)
        # A process without a dump may be held by a debugger, so it does not count as standing still.
        waiting = own_stacks.is_waiting(frames, native)
        now = time.monotonic()
        if self._activity.has_worked(now, working_threads.of_frozen_process(self._worker, frames)):
            self._worked = now
        still = min(silence, now - self._worked) if frames else 0.0
        report = IdleReport(
            idle + silence, still, stacks, waiting, native, frozen=True, node=self._launch.node, timeout=timeout
        )
        self._send(to_json(report))

    def _dump(self) -> dict[int, list[Frame]]:
        self._read_dumps(0.0)  # Discard the answers to earlier signals.
        with suppress(ProcessLookupError):
            os.kill(self._target, self._dump_signal)
        return own_stacks.parse_dump(self._read_dumps(DUMP_SECONDS).decode(errors="replace"))

    def _read_dumps(self, seconds: float) -> bytes:
        text = b""
        while select.select([self._dumps], [], [], seconds)[0] and (data := os.read(self._dumps, READ_BYTES)):
            text += data
        return text

    def _send(self, report: bytes) -> None:
        if time.monotonic() < self._due:
            return
        self._due = time.monotonic() + self._period
        try:
            self._channel = self._channel or control_link.connect(self._launch, "idle")
            self._channel.send(control_link.header(self._launch, FrameKind.REPORT), (memoryview(report),))
            reason = self._channel.message(self._channel.expect(FrameKind.VALUE), IdleAnswer).exit
        except (PacelineError, EOFError):  # The worker's own connections notice a lost server.
            self._close()
            return
        if reason and os.getppid() == self._worker:
            failure.write(WorkerHung(reason), self._launch.termination_log)
            os.kill(self._worker, signal.SIGKILL)

    def _close(self) -> None:
        if self._channel is not None:
            self._channel.close()
        self._channel = None
