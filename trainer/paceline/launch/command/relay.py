"""Pass the records of a pod's ranks to the coordinator, and serve their metrics, stacks, traces and profiles.

The ranks append to logs in a private folder of the pod, as they do under `paceline observe`. In each period, the
relay's thread reads those, and sends what is new on one connection:

1. A REPORT frame holds one record, the reason why the pod is not measured, or the processes that are still starting.
   It gets no reply. With a stall timeout, the period's last one asks for a verdict, which may say that the job hangs.
   A pod that is a witness of the training's record also asks for the coordinator's files; see `record_files.py`.
   Now and then, CLOCK frames compare the two clocks, for the traces.
2. When the command has ended, the last records are followed by LEAVE, which holds the command's end.
3. The coordinator replies to LEAVE with its explanation of the job's failure, if it has one, and `finish` returns that.

The command never waits for the coordinator. Without one, the relay keeps the newest `BACKLOG` records, and tries to
connect in each period. Older records are lost, and so are those that were on their way when a connection broke. The
reason and the starting processes are sent again on a new connection. LEAVE is repeated until it gets its reply, or
until `finish` gives up and returns no explanation. The pod's own pages need no coordinator.
"""

import threading
import time
from collections import deque
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from paceline.base.terminal import script_warnings, standard_streams
from paceline.base.terminal.text import printable
from paceline.base.transport import control_link
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind
from paceline.diagnosis.observe.analysis import EARLY_PERIOD, EARLY_SECONDS, PERIOD
from paceline.diagnosis.observe.ends import CommandEnd
from paceline.diagnosis.observe.job_start import StartFiles
from paceline.diagnosis.observe.rank_logs import LogEntry
from paceline.diagnosis.observe.rank_metrics import RankMetrics
from paceline.diagnosis.observe.settings import Settings
from paceline.diagnosis.observe.start_files import StartRecord
from paceline.diagnosis.telemetry import http_pages
from paceline.diagnosis.telemetry.metrics import DETAILED, Instruments
from paceline.launch.command.forwarded_pages import ForwardedPages
from paceline.launch.command.messages import MAX_STARTING, JobVerdict, RanksMessage
from paceline.launch.command.record_files import RecordFiles
from paceline.launch.processes import tree
from paceline.launch.processes.signals import start_without_signals
from paceline.launch.ranks.frozen_ranks import FrozenRanks
from paceline.launch.ranks.pod_logs import Group, PodLogs, RankRecord
from paceline_core.errors import PacelineError, SpecError
from paceline_core.failures import launcher_hints, stalls
from paceline_core.failures.states import ProcessEnd
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.reporting import metric_series

BACKLOG = 2000  # The most records that are kept while the coordinator cannot be reached.
FRESH_SECONDS = 3 * PERIOD  # A rank that has written no stack for this long does not respond.
SEARCH_SECONDS = 2.0  # Between searches for a process that has imported torch without the hooks.
UNSEEN = "worker-{rank} writes no measurements, which does not affect the command; its log may say why"
LONGEST = 500  # Characters of a problem.


class Relay:
    """The relay of one pod. Its thread does all the work, and a failure of that thread only ends the measuring.

    The main thread calls `start` before the command runs, and `finish` after it. `probe_file` is `startup.PROBE_FILE`.
    """

    def __init__(self, launch: ProcessSettings, settings: Settings, probe_file: Path) -> None:
        self.ends: dict[int, ProcessEnd | None] = {}  # Of the latest group's ranks, according to their logs.
        self.order = JobVerdict()  # The coordinator's latest, while the command runs.
        self._launch = launch
        self._settings = settings
        self._frozen: FrozenRanks | None = None
        self._logs = PodLogs(settings)
        self._start_files = StartFiles(Path(settings.folder), settings.observer)
        self._starting: tuple[StartRecord, ...] = ()
        self._has_sent_starting = False  # The last list that was sent was not empty.
        self._probe_file = probe_file
        self._metrics = Instruments((), {}, DETAILED)  # Those of the current group are registered in it.
        self._exported: RankMetrics | None = None
        self._group: Group | None = None
        self._latest: dict[int, tuple[float, LogEntry]] = {}  # Of each running rank, with the time when it was read.
        self._pages = ForwardedPages(lambda: {rank: each.port for rank, (_, each) in dict(self._latest).items()})
        self._compare_at = 0.0
        self._unsent = deque[RanksMessage](maxlen=BACKLOG)
        self._channel: Channel | None = None
        self._record_files = RecordFiles(launch)
        self._problem = ""
        self._has_sent_problem = False
        self._search_at = time.monotonic() + SEARCH_SECONDS
        self._early_until = 0.0
        self._end: CommandEnd | None = None
        self._has_ended = threading.Event()
        self._verdict: JobVerdict | None = None
        self._thread = threading.Thread(target=self._run, name="relay", daemon=True)

    @property
    def ranks(self) -> set[int]:
        """Return the pod's ranks, including those that have yet to train."""
        return {*self.ends, *(each.rank for each in self._starting if each.rank is not None)}

    def are_ranks_blocked(self) -> bool:
        """Return True if the pod has ranks that train, and each was last seen stuck in a wait for other ranks."""
        blocked = [record.is_blocked for _, record in list(self._latest.values())]
        return bool(blocked) and all(blocked)

    def start(self) -> None:
        """Start serving and relaying."""
        start_without_signals(self._thread)

    def finish(self, end: CommandEnd, seconds: float) -> JobVerdict:
        """Send the remaining records and the command's exit to the coordinator, and return its last verdict.

        This waits for at most `seconds`.
        """
        self._end = end
        self._has_ended.set()
        self._thread.join(seconds)
        if self._problem and not self._has_sent_problem:
            _warn(self._problem)
        return self.order if self.order.has_hung else self._verdict or JobVerdict()

    def _run(self) -> None:
        try:
            self._serve()
            while self._verdict is None:
                end = self._end  # The logs are read afterwards, so they are complete for it.
                self._read()
                self._send(end)
                if end is None:
                    self._has_ended.wait(EARLY_PERIOD if time.monotonic() < self._early_until else PERIOD)
                elif self._verdict is None:
                    time.sleep(EARLY_PERIOD)
        except Exception as error:
            _warn(f"the command continues without being measured: {error!r}")

    def _serve(self) -> None:
        pages = {"/stacks": self._current_stacks}
        http_pages.serve_if_free(self._launch.metrics, self._metrics, pages, self._pages.actions())

    def _current_stacks(self) -> dict[str, Any]:
        oldest = time.monotonic() - FRESH_SECONDS
        return {"workers": {rank: own.stacks if at > oldest else () for rank, (at, own) in dict(self._latest).items()}}

    def _read(self) -> None:
        try:
            for each in self._logs.read():
                self._take(each)
        except (SpecError, OSError) as error:
            self._report_problem(f"some measurements are lost, which does not affect the command: {error}")
        if self._frozen is not None and self._group is not None:
            for rank, report in self._frozen.reports(time.monotonic()).items():
                self._unsent.append(RanksMessage(RankRecord(self._group, rank, LogEntry(idle=report))))
            if unseen := self._frozen.unseen:  # Each record of the pod's other ranks clears the problem.
                self._unsent.append(RanksMessage(problem=UNSEEN.format(rank=unseen[0])))
        records = self._start_files.read(time.monotonic())
        # Only the training thread's stack is sent, which keeps the message small.
        self._starting = tuple(
            replace(each, idle=replace(each.idle, stacks=each.idle.stacks[:1])) for each in records[-MAX_STARTING:]
        )
        if self._group is None and not self._problem and time.monotonic() >= self._search_at:
            self._search_at = time.monotonic() + SEARCH_SECONDS
            self._report_problem(self._why_unmeasured())

    def _take(self, measured: RankRecord) -> None:
        rank, record = measured.rank, measured.record
        if self._exported is None or measured.group != self._group:
            self._exported = self._begin(measured.group)
        self._exported.add(rank, record)
        if self._frozen is not None:
            self._frozen.add(rank, record, time.monotonic())
        self.ends[rank] = (record.end or ProcessEnd(0)) if record.is_last else None
        if record.is_last:
            self._latest.pop(rank, None)
        elif record.stacks is not None:
            self._latest[rank] = time.monotonic(), record
        self._unsent.append(RanksMessage(RankRecord(measured.group, rank, replace(record, stacks=None, process=None))))

    def _begin(self, group: Group) -> RankMetrics:
        """Reset the state for a new start of the ranks, and return its newly registered metrics."""
        if self._exported is not None:
            self._metrics.registry.unregister(self._exported.instruments)
        exported = RankMetrics(self._launch.training, metric_series.level(self._launch.spec))
        self._metrics.registry.register(exported.instruments)
        self._group = group
        if timeout := self._launch.stall_timeout:
            self._frozen = FrozenRanks(self._settings, max(FRESH_SECONDS, stalls.notice(timeout)))
        self._latest = {}
        self.ends = {}
        self._early_until = time.monotonic() + EARLY_SECONDS
        return exported

    def _why_unmeasured(self) -> str:
        """Return the reason why no rank can be measured, or "" if a rank may still be measured."""
        if not self._probe_file.exists():
            # The hooks create the file before they import torch, so it is checked again afterwards.
            lacks_hooks = tree.has_loaded_torch() and not self._probe_file.exists()
            return launcher_hints.NO_HOOKS if lacks_hooks else ""
        with suppress(OSError), self._probe_file.open(errors="replace") as file:
            return file.readline(LONGEST).strip()
        return ""

    def _report_problem(self, problem: str) -> None:
        if problem and not self._problem:
            self._problem = printable(problem, LONGEST)

    def _send(self, end: CommandEnd | None) -> None:
        """Send what is queued. A record whose connection breaks is lost, so that none counts twice."""
        report = control_link.header(self._launch, FrameKind.REPORT)
        try:
            if self._channel is not None and self._channel.is_broken():
                self._close()
            if self._channel is None:
                self._channel = control_link.connect(self._launch, "ranks")
                self._has_sent_problem = False  # This may be a replacement of the coordinator.
            if self._problem and not self._has_sent_problem:
                self._channel.send_json(report, RanksMessage(problem=self._problem))
                self._has_sent_problem = True
            while self._unsent:
                self._channel.send_json(report, self._unsent.popleft())
            if self._starting or self._has_sent_starting:
                self._channel.send_json(report, RanksMessage(starting=self._starting))
                self._has_sent_starting = bool(self._starting)
            needs_first_step = self._exported is not None and self._exported.first_step is None
            if end is None and (self._launch.stall_timeout or needs_first_step) and not self.order.has_hung:
                self._channel.send_json(report, RanksMessage(wants_verdict=True))
                self.order = self._channel.message(self._channel.expect(FrameKind.VALUE), JobVerdict)
                if self._exported is not None and needs_first_step:
                    self._exported.first_step = self.order.first_step
            self._record_files.fetch(self._channel, is_final=end is not None)
            if end is not None:
                self._channel.send_json(control_link.header(self._launch, FrameKind.LEAVE), RanksMessage(end=end))
                self._verdict = self._channel.message(self._channel.expect(FrameKind.VALUE), JobVerdict)
                self._close()
            elif time.monotonic() >= self._compare_at:
                self._compare_at = time.monotonic() + control_link.CLOCK_SECONDS
                self._pages.offset = control_link.clock_offset(self._launch, self._channel)
        except (PacelineError, EOFError):
            self._close()

    def _close(self) -> None:
        if self._channel is not None:
            self._channel.close()
        self._channel = None


def _warn(text: str) -> None:
    standard_streams.say(script_warnings.PREFIX + printable(text, LONGEST))
