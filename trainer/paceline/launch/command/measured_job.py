"""Combine the records of all pods into the statistics of one job, across the restarts of its launcher."""

import time
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace

from msgspec import structs

from paceline.base.terminal import script_warnings, standard_streams
from paceline.base.terminal.text import printable, printable_lines
from paceline.diagnosis.analysis.job import Job
from paceline.diagnosis.analysis.step_log import StepLog
from paceline.diagnosis.observe import job_start, outcome
from paceline.diagnosis.observe.attempt import GRACE_SECONDS, LONGEST
from paceline.diagnosis.observe.ends import CommandEnd, completed_steps, last_collectives
from paceline.diagnosis.observe.job_start import StartNotes
from paceline.diagnosis.observe.job_statistics import JobStatistics
from paceline.diagnosis.observe.log_reader import checked
from paceline.diagnosis.observe.start_files import StartRecord
from paceline.diagnosis.reports import loss_curves
from paceline.diagnosis.reports.loss_curves import LossCurves
from paceline.diagnosis.reports.story import published_events, timeline_recorder
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline.diagnosis.stalls.tracker import StallTracker
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.metrics import Instruments
from paceline.launch.command.messages import JobVerdict
from paceline.launch.ranks.pod_logs import Group, RankRecord
from paceline_core.diagnosis.evidence import Evidence
from paceline_core.diagnosis.ledger import Ledger, Stage, account
from paceline_core.diagnosis.time_spent import TimeSpent
from paceline_core.errors import ProtocolError, SpecError
from paceline_core.failures import launcher_hints, separate_groups, stalls
from paceline_core.failures.explanation import describe_exit
from paceline_core.failures.states import Explanation
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.reporting.metric_series import MetricKind
from paceline_core.status import LauncherWarning, Status


class MeasuredJob:
    """The measurements of one attempt. `statistics` are those of the latest start of the ranks. Not thread-safe.

    The pods number their groups of ranks by themselves, so no number identifies a start. New statistics begin when a
    pod that is part of the current ones sends a later group. The other pods then join with their next group, or with
    their old one if that still makes steps.
    """

    def __init__(self, launch: ProcessSettings, instruments: Instruments) -> None:
        self.timeline = timeline_recorder.of_process(launch)  # Of all starts of the ranks.
        self.commands: dict[str, CommandEnd] = {}  # By the pod's ordinal, which is its name as an observer.
        self.connections = Counter[int]()  # The open ones, by pod.
        self.order = JobVerdict()  # For the pods whose commands still run.
        self.earlier_losses = LossCurves()  # Of the starts before that of `statistics`.
        self._launch = launch
        self._metrics = instruments
        self._groups: dict[int, Group] = {}  # Those of the current statistics, by pod.
        self._earlier: dict[int, Group] = {}
        self._pods: dict[int, int] = {}  # By rank.
        # The latest earlier start that made steps, with its pods and the losses before it.
        self._trained: tuple[JobStatistics, dict[int, int], LossCurves] | None = None
        self._problems: dict[int, str] = {}  # By pod.
        self._apart: LauncherWarning | None = None
        self._launcher = ""
        self._warn_once = script_warnings.WarnOnce()
        self._began = time.monotonic()
        self._starting: dict[int, Sequence[StartRecord]] = {}  # By pod.
        self._start = StartNotes(stalls.MIN_SECONDS, self._began)
        self._since = launch.started
        # Set once the command has restarted its ranks, which only this process sees.
        self._ledger: Ledger | None = None
        self.statistics = self._new_statistics(Group(0, launch.world_size), StepLog(None))

    @property
    def has_succeeded(self) -> bool:
        """Return True if every pod's command has exited with code 0 by itself."""
        ends = self.commands.values()
        return len(ends) == self._launch.world_size and not any(end.exit_code or end.signal for end in ends)

    @property
    def has_own_steps(self) -> bool:
        """Return True if the steps of the latest start that has made any are the script's own."""
        latest = self.statistics if self.statistics.measured.version or self._trained is None else self._trained[0]
        return latest.measured.has_own_steps

    def add(self, pod: int, measured: RankRecord) -> None:
        """Add a record of one of a pod's ranks. Raises ProtocolError."""
        group, rank = measured.group, measured.rank
        if rank >= group.world_size:
            raise ProtocolError("bad_worker", f"there is no rank {rank} among {group.world_size}")
        record = checked(measured.record)
        self._launcher = record.facts.script.launcher if record.facts else self._launcher
        if group == self._earlier.get(pod) and pod not in self._groups and not record.steps:
            return  # These are the last records of ranks that the launcher has restarted.
        current = next(iter(self._groups.values()), None)
        is_other_size = current is not None and current.world_size != group.world_size
        if current is None or self._groups.get(pod, group) != group or (is_other_size and self._has_ended()):
            self._restart(group)
        elif is_other_size or self._pods.get(rank, pod) != pod:
            first = self._pods.get(rank, min(self._groups))
            if record.steps and not self._has_ended():
                message = separate_groups.warning(first, pod, self._launcher)
                self._apart = LauncherWarning(launcher_hints.RANKS_APART, message)
            return
        self._groups[pod] = group
        self._pods[rank] = pod
        self._problems.pop(pod, None)
        self.statistics.add(rank, record, time.monotonic())

    def add_starting(self, pod: int, records: Sequence[StartRecord]) -> None:
        """Record a pod's processes that have started but are not training yet."""
        self._starting[pod] = records

    def add_problem(self, pod: int, problem: str) -> None:
        """Record why a pod is not measured."""
        self._problems[pod] = printable(problem, LONGEST)

    def add_end(self, pod: int, end: CommandEnd) -> None:
        """Record the end of a pod's command."""
        self.commands[str(pod)] = end
        self.statistics.measured.ended_after(completed_steps(self.commands.values(), self._has_ended()))

    def poll(self) -> None:
        """Check for missing ranks and stalls, save the timeline, and log new warnings."""
        now = time.monotonic()
        job = self.statistics
        if self._pods and (len(self._pods) == len(job.measured.workers) or now > self._began + GRACE_SECONDS):
            job.expect(self._pods.keys(), now)
        starting = self._without_log()
        if not self.order.has_hung:
            self._find_stall(now, starting)
        if self._problems or (self._pods and not job_start.of_ranks(starting)):
            self._start.note = None
        elif text := self._start.update(starting, now, self._training()):
            standard_streams.say(f"paceline: {printable_lines(text, LONGEST)}")
        self.timeline.save(self.has_own_steps)
        warning = self._warning()
        for text in (*job.measured.memory_warnings(), *([warning.message] if warning else [])):
            self._warn_once(text)

    def end(self) -> None:
        """Finish the measurements.

        If the command's last program made no updates, as in an evaluation, report the training that ran before it.
        """
        self.statistics.measured.release()
        self.statistics.measured.close()
        if self.has_succeeded and self._trained is not None and not self.statistics.measured.version:
            self.statistics, self._pods, self.earlier_losses = self._trained
        self.poll()
        self.statistics.measured.end()
        self.timeline.save(self.has_own_steps, is_final=True)

    def verdict(self) -> JobVerdict:
        """Return the reply to a pod whose command is running."""
        progress = self.statistics.measured.progress()
        return structs.replace(self.order, first_step=progress.first_step if progress else None)

    def losses(self) -> LossCurves:
        """Return the losses of all starts of the ranks."""
        return loss_curves.joined(self.earlier_losses, self.statistics.losses())

    def evidence(self) -> Evidence:
        """Return the general evidence about the latest start of the ranks."""
        return self.statistics.measured.evidence(last_collectives(self.commands.values()))

    def explanation(self) -> Explanation | None:
        """Return why the job has failed or makes no progress, or None if it does not."""
        if self.order.has_hung:
            return self.order.explanation
        if not any(end.exit_code for end in self.commands.values()):
            return self.statistics.stalls.explanation
        starting = job_start.evidence(self._without_log())
        if not self._pods:
            return outcome.conclude({}, {}, self.commands, None, starting).explanation
        return self.statistics.conclude(time.monotonic(), self._observers(), self.commands, starting).explanation

    def status(self, is_finished: bool) -> Status:
        """Return the body of /status."""
        status = self.statistics.status(is_finished)
        for entry in status.workers:
            entry.pod = self._pods.get(entry.worker)
            if entry.pod is None:
                entry.state = "waiting"
        status.missing = tuple(entry.worker for entry in status.workers if entry.pod is None)
        status.ranks = len(self._pods)
        status.native = True
        status.level = str(self._metrics.level)
        status.launcher_warning = self._warning()
        status.explanation = self.explanation()
        status.start = self._start.note
        if status.progress is None and self._trained is not None:  # The ledger may lack the end of that start.
            status.progress = self._trained[0].measured.progress()
        if not self._pods:
            status.goodput = None  # The time of a job that is not measured is not lost.
        return status

    def _find_stall(self, now: float, starting: Sequence[StartRecord]) -> None:
        """Check for a stall, and order the pods to end their commands if it has lasted for the stall timeout."""
        job = self.statistics
        timeout = self._launch.stall_timeout
        waiting_to_start = self._waiting_to_start(starting) if timeout else {}
        job.find_stall(now, self._observers(), self.commands, waiting_to_start)
        if job.stalls.current and job.stalls.latest:
            self.timeline.stalled(job.stalls.latest.log_text())
        if timeout is None or job.hang is None or not self._sees_all(waiting_to_start.keys()):
            return
        ending = job.hang.ending(timeout)
        stacks = job.hang.log_text(len(job.hang.reports)).partition("\n")[2]
        standard_streams.say(f"paceline: ending the job, because {ending}\n{stacks}")
        steps = [step for step in job.hang.steps.values() if step is not None]
        found = job.hang.explanation
        step = min(steps, default=0) if found.step is None else found.step
        self.order = JobVerdict(replace(found, message=ending, step=step), has_hung=True)

    def _waiting_to_start(self, starting: Sequence[StartRecord]) -> dict[int, IdleReport]:
        """Return the idle reports of the ranks that are not training yet, by rank.

        The result is empty unless all ranks have started and some are waiting for the others.
        """
        records = job_start.of_ranks(starting)
        size = max((record.world_size or 0 for record in records.values()), default=0)
        reports = [*(record.idle for record in records.values()), *self.statistics.idle.values()]
        if len({*records, *self._training()}) < size or not any(report.waiting for report in reports):
            return {}
        # A line such as a download may take long, so the time in it shows nothing.
        return {rank: replace(each.idle, seconds=each.idle.still_seconds) for rank, each in records.items()}

    def _sees_all(self, starting: Collection[int]) -> bool:
        """Return True if every rank is measured and every running pod is connected, so no progress is missed."""
        running = (pod for pod in range(self._launch.world_size) if str(pod) not in self.commands)
        has_all_ranks = bool(starting) or len(self._pods) == len(self.statistics.measured.workers)
        return has_all_ranks and self._warning() is None and all(self.connections[pod] for pod in running)

    def _warning(self) -> LauncherWarning | None:
        if failure := self._hidden_failure():
            return LauncherWarning(launcher_hints.FAILURE_HIDDEN, launcher_hints.HIDDEN_FAILURE.format(failure=failure))
        warning = self._apart
        if self._problems:
            warning = LauncherWarning(launcher_hints.NOT_MEASURED, self._problems[min(self._problems)])
        elif problem := self.statistics.measured.why_unmeasured():
            warning = LauncherWarning(launcher_hints.NOT_MEASURED, problem)
        elif self.has_succeeded and not self._pods:
            warning = LauncherWarning(launcher_hints.NOT_MEASURED, launcher_hints.NO_RANK)
        if warning is None or self._launch.stall_timeout is None:
            return warning
        return LauncherWarning(warning.reason, f"{warning.message}; {stalls.CANNOT_APPLY}")

    def _hidden_failure(self) -> str:
        """Describe a rank's failure that the commands' exit codes have hidden, unless a later start has finished."""
        ends = [each for command in self.commands.values() for each in command.hidden.items()]
        if not (ends and self.has_succeeded) or self.statistics.has_finished:
            return ""
        rank, end = min(ends, key=lambda each: (each[1].is_victim, each[0]))
        how = f"failed with {end.error}" if end.error else describe_exit(end.code or 0)
        return printable(f"worker-{rank} {how}" + (f" (at {end.line})" if end.line else ""), LONGEST)

    def _training(self) -> Collection[int]:
        return () if self._has_ended() else self._pods.keys()

    def _without_log(self) -> list[StartRecord]:
        training = self._training()
        return [each for records in self._starting.values() for each in records if each.rank not in training]

    def _observers(self) -> dict[int, str]:
        return {rank: str(pod) for rank, pod in self._pods.items()}

    def _has_ended(self) -> bool:
        return self.statistics.ended.keys() >= self._pods.keys()

    def _restart(self, group: Group) -> None:
        previous = self.statistics
        previous.measured.release()
        previous.measured.close()
        if (progress := previous.measured.progress()) is not None:
            report = TimeSpent.of_progress(progress, None, time.time(), self._launch.attempt or 0)
            ledger = account(self._earlier_ledger() or Ledger(0.0), Stage.TRAINING, time.time(), report)
            self._ledger = Ledger(0.0) if previous.has_finished else ledger
        if self._pods:
            self._since = time.time()
        folder = self._launch.output or self._launch.report
        log = StepLog(None)
        try:
            log = StepLog(folder, is_bounded=True, waits=False)
        except OSError as error:
            script_warnings.warn("%s cannot be written, so it has no steps: %s", folder, error.strerror)
        losses = self.losses()
        if previous.has_finished:  # Another program follows, whose steps do not repeat these.
            losses = structs.replace(losses, has_own_steps=False)
        self.statistics = self._new_statistics(group, log)
        if previous.measured.version:
            self._trained = previous, self._pods, self.earlier_losses
        self.earlier_losses = losses
        for metric in metrics.SERVER:  # Otherwise the values of earlier ranks would stay.
            if metric.kind is MetricKind.GAUGE and metric.labels and metric is not metrics.BUILD:
                self._metrics.clear(metric)
        self._earlier |= self._groups
        self._groups = {}
        self._pods = {}
        self._apart = None
        self._began = time.monotonic()

    def _new_statistics(self, group: Group, log: StepLog) -> JobStatistics:
        try:
            job = Job.observed(self._launch.training, group.world_size, group.is_independent, self._since)
        except SpecError as error:
            raise ProtocolError("too_large", str(error)) from None
        timeout = self._launch.stall_timeout
        tracker = StallTracker(stall_timeout=timeout, hint=stalls.hint(timeout))
        job = replace(job, level=self._metrics.level).with_disks_of(self._launch)
        return JobStatistics(job, None, self._metrics, log, tracker, self._earlier_ledger, self.timeline.add_steps)

    def _earlier_ledger(self) -> Ledger | None:
        return self._ledger or published_events.earlier_ledger(self._launch)
