"""Report for an idle or frozen worker of the default launcher, from its supervisor, and kill it on request.

`training/control/stall_monitor.py` is the other end, and describes the whole path.
"""

import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

from paceline.base.terminal import standard_streams
from paceline.base.transport import control_link
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind, to_json
from paceline.base.transport.messages import IdleAnswer
from paceline.diagnosis.observe.settings import Settings
from paceline.diagnosis.probe import failure
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline.launch.processes.child import Child
from paceline.launch.processes.signals import start_without_signals
from paceline.launch.ranks.frozen_ranks import FrozenRanks
from paceline.launch.ranks.pod_logs import PodLogs
from paceline_core.errors import LaunchError, PacelineError, SpecError, WorkerHung
from paceline_core.failures import stalls
from paceline_core.lifecycle.launch import LOG_FOLDER, ProcessSettings

MIN_FROZEN_SECONDS = 1.0


def start(child: Child, environment: Mapping[str, str]) -> None:
    """Relay for a child until it exits, if its environment names a folder for its log."""
    with suppress(LaunchError):  # The process reports the same error.
        if environment.get(LOG_FOLDER) and (launch := ProcessSettings.from_environment(environment)):
            relay = WorkerRelay(child, launch, environment[LOG_FOLDER])
            start_without_signals(threading.Thread(target=relay.run, name="relay", daemon=True))


class WorkerRelay:
    """The relay of one worker. Its connection to the control server is open only while the worker is idle."""

    def __init__(self, child: Child, launch: ProcessSettings, folder: str) -> None:
        settings = Settings(folder, launch.training_id[:8], launch.training, launch.stall_limit(), node=launch.node)
        self._child = child
        self._launch = launch
        self._logs = PodLogs(settings)
        self._frozen = FrozenRanks(settings, max(MIN_FROZEN_SECONDS, launch.stall_limit() / 2))
        self._period = stalls.report_period(launch.stall_limit())
        self._report: IdleReport | None = None
        self._channel: Channel | None = None
        self._due = 0.0

    def run(self) -> None:
        """Relay until the worker has exited."""
        try:
            while self._child.process.returncode is None:
                self._read()
                if self._report is None:
                    self._close()
                elif time.monotonic() >= self._due:
                    self._due = time.monotonic() + self._period
                    self._send(self._report)
                time.sleep(min(stalls.SAMPLE_SECONDS, self._period))
        except Exception as error:
            standard_streams.say(f"paceline: a hang of {self._launch.name} will not be reported: {error!r}")
        finally:
            self._close()

    def _read(self) -> None:
        """Update the report from the worker's new records or, if it has been silent for long, from its process."""
        rank = self._launch.ordinal
        with suppress(SpecError, OSError):  # The worker warns if it cannot write its log.
            for each in self._logs.read():
                self._frozen.add(rank, each.record, time.monotonic())
                self._report = each.record.idle
                if each.record.process is not None:
                    self._period = stalls.report_period(self._launch.stall_limit(each.record.process.timeout))
        now = time.monotonic()
        frozen = self._frozen.reports(now).get(rank)
        if rank in self._frozen.silent(now):
            # A stopped process has no stacks. `StoppedProcesses` decides about it, so it never stands still.
            self._report = frozen if frozen is None or frozen.stacks else replace(frozen, still_seconds=0.0)

    def _send(self, report: IdleReport) -> None:
        try:
            self._channel = self._channel or control_link.connect(self._launch, "idle")
            self._channel.send(control_link.header(self._launch, FrameKind.REPORT), (memoryview(to_json(report)),))
            reason = self._channel.message(self._channel.expect(FrameKind.VALUE), IdleAnswer).exit
        except (PacelineError, EOFError):  # The worker's own connections notice a lost server.
            self._close()
            return
        if reason and self._child.process.returncode is None:
            failure.write(WorkerHung(reason), self._launch.termination_log)
            self._child.kill()

    def _close(self) -> None:
        if self._channel is not None:
            self._channel.close()
        self._channel = None
