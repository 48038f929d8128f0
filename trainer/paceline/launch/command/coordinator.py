"""The coordinator of the launcher Command. It measures and judges stalls, and the job can do without it."""

import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from paceline.base import json_text
from paceline.base.files import private_writing
from paceline.base.transport import control_link
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind, Header
from paceline.diagnosis.analysis import step_log
from paceline.diagnosis.observe.analysis import EARLY_PERIOD
from paceline.diagnosis.reports import code_profile, loss_curves
from paceline.diagnosis.reports.sources.run_folders import STATUS
from paceline.diagnosis.reports.story import timeline_recorder
from paceline.diagnosis.reports.watch_page import WatchPage
from paceline.diagnosis.telemetry import http_pages, metrics
from paceline.launch.command.measured_job import MeasuredJob
from paceline.launch.command.messages import JobVerdict, RanksMessage, RecordFile
from paceline.training.control.acceptor import Acceptor
from paceline_core.diagnosis import evidence
from paceline_core.errors import ProtocolError
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.reporting import metric_series
from paceline_core.status import Status

FILE_LENGTH = 3 << 20  # Characters. With its escapes, such a file still fits in a frame.
LAST_STEPS_SECONDS = 3.0
SIGNAL_SECONDS = 0.1
STOP_NOTICE_SECONDS = 3.0  # With `runPolicy.keepProgress`, the ranks take this much longer to report their stop.
ROW_LENGTH = 4096  # Room for the step log's header.


class CommandCoordinator:
    """The coordinator's process. It exits when all commands have succeeded, and after a failure waits to be stopped.

    The main thread polls, and each pod's connection and each HTTP request has its own. One lock covers the job.
    """

    def __init__(self, launch: ProcessSettings) -> None:
        self._launch = launch
        self._metrics = metrics.of_server(launch.training, 0, metric_series.level(launch.spec))
        self._job = MeasuredJob(launch, self._metrics)
        self._lock = threading.Lock()
        self._acceptor = Acceptor(launch, {"ranks": self._serve}, self._metrics)
        self._started = time.monotonic()
        self._is_terminating = False
        self._is_finished = False

    @property
    def has_succeeded(self) -> bool:
        """Return True if every pod's command has exited with code 0 by itself."""
        return self._job.has_succeeded

    def run(self) -> Status:
        """Serve until all commands have succeeded, or until SIGTERM. Return the last status."""
        signal.signal(signal.SIGTERM, self._terminate)
        job = self._job
        watch = WatchPage(
            self._launch,
            self._status,
            lambda: job.statistics.history,
            self._code,
            lambda: job.earlier_losses,
            job.timeline,
        )
        pages: dict[str, Callable[[], Any]] = {
            "/status": lambda: self._status().to_json(),
            "/stacks": partial(dict, workers={}),  # The pods have them.
            code_profile.PATH: self._code,
        }
        web = http_pages.serve(self._launch.metrics, self._metrics, pages | dict(watch.pages), watch.log)
        self._acceptor.open()
        has_succeeded = False
        while not (has_succeeded or self._is_terminating):
            self._pause()
            with self._lock:
                self._job.poll()
                has_succeeded = self._job.has_succeeded
        self._await_last_steps()
        self._acceptor.close()
        with self._lock:
            self._job.end()
            self._is_finished = True
        status = self._status()
        self._write_output(status)
        web.shutdown()
        web.server_close()
        return status

    def _pause(self) -> None:
        """Wait for one period, or until SIGTERM. A signal handler cannot safely set an event."""
        deadline = time.monotonic() + EARLY_PERIOD
        while not self._is_terminating and time.monotonic() < deadline:
            time.sleep(SIGNAL_SECONDS)

    def _await_last_steps(self) -> None:
        """Wait for one pod's end, which has the last step. In a suspension, all pods get SIGTERM at once.

        The wait is brief, unless the ranks are saving before they stop.
        """
        began = time.monotonic()
        brief = LAST_STEPS_SECONDS + (STOP_NOTICE_SECONDS if self._launch.spec.run_policy.keep_progress else 0.0)
        while True:
            with self._lock:
                if self._job.commands or not self._job.connections.total():
                    return
                progress = self._job.statistics.measured.progress()
            if time.monotonic() > began + (self._launch.end_limit if progress and progress.is_stopping else brief):
                return
            time.sleep(0.05)

    def _terminate(self, *_: object) -> None:
        self._is_terminating = True

    def _serve(self, channel: Channel, hello: Header, _: object) -> None:
        """Take one pod's reports, until its command has ended."""
        pod = hello.worker
        with self._lock:
            self._job.connections[pod] += 1
        try:
            self._take_reports(channel, pod)
        finally:
            with self._lock:
                self._job.connections[pod] -= 1

    def _take_reports(self, channel: Channel, pod: int) -> None:
        channel.reply(FrameKind.READY)
        while (header := channel.header(idle=True)).kind is not FrameKind.LEAVE:
            if header.kind is FrameKind.CLOCK:
                control_link.answer_clock(channel, header)
                continue
            report = channel.message(header, RanksMessage)
            if report.wants_verdict:
                channel.reply(FrameKind.VALUE, self._job.verdict())
            if report.wants_file:
                channel.reply(FrameKind.VALUE, self._record_file(report.wants_file))
            with self._lock, suppress(OSError):  # The step log is only informational.
                if report.problem:
                    self._job.add_problem(pod, report.problem)
                if report.starting is not None:
                    self._job.add_starting(pod, report.starting)
                if report.measured is not None and not self._is_finished:
                    self._job.add(pod, report.measured)
        end = channel.message(header, RanksMessage).end
        if end is None:
            raise ProtocolError("bad_payload", f"worker-{pod} has left without the end of its command")
        with self._lock:  # The reply is sent before the main thread can see the last end, and close the connection.
            self._job.add_end(pod, end)
            channel.reply(FrameKind.VALUE, JobVerdict(self._job.explanation(), self._job.order.has_hung))

    def _record_file(self, name: str) -> RecordFile:
        """Return one of the files that a worker's pod stores in the record, because this pod may lack the storage."""
        text = ""
        if name == timeline_recorder.FILE:
            text = self._job.timeline.encoded(self._job.has_own_steps).decode()
        elif name == STATUS:
            text = json_text.dumps(self._status().to_json())
        elif name == code_profile.FILE:
            text = json_text.dumps(self._code())
        elif name == evidence.FILE:
            text = json_text.dumps(self._evidence())
        elif name == step_log.FILE and (folder := self._launch.output or self._launch.report):
            with suppress(OSError):
                text = step_log.recent_rows(Path(folder, name), FILE_LENGTH - ROW_LENGTH).decode(errors="replace")
        return RecordFile(text if len(text) <= FILE_LENGTH else "")

    def _status(self) -> Status:
        with self._lock:
            status = self._job.status(self._is_finished)
        status.uptime_seconds = time.monotonic() - self._started
        return status

    def _code(self) -> dict[str, Any]:
        return {"views": self._job.statistics.measured.diagnosis.code_profile()}

    def _evidence(self) -> object:
        with self._lock:
            return msgspec.to_builtins(self._job.evidence())

    def _write_output(self, status: Status) -> None:
        if self._launch.output:
            losses = self._job.losses().to_json()
            for name, value in {
                STATUS: status.to_json(),
                code_profile.FILE: self._code(),
                loss_curves.FILE: losses,
                evidence.FILE: self._evidence(),
            }.items():
                with suppress(OSError):
                    private_writing.replace(Path(self._launch.output, name), json_text.dumps(value).encode())
