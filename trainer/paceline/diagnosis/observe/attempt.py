"""One observer's analysis of one attempt of an observed job.

Each observer exports the metrics of its own ranks. The observer of the lowest rank also analyzes all ranks' logs.
"""

import os
import shlex
import shutil
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from paceline.base.terminal import standard_streams
from paceline.base.terminal.text import printable
from paceline.diagnosis.analysis.job import Job
from paceline.diagnosis.analysis.progress_tracker import WorkerReport
from paceline.diagnosis.observe import outcome, rank_logs
from paceline.diagnosis.observe.ends import CommandEnd, completed_steps, last_collectives
from paceline.diagnosis.observe.job_statistics import JobStatistics
from paceline.diagnosis.observe.log_reader import LogReader
from paceline.diagnosis.observe.outcome import Conclusion
from paceline.diagnosis.observe.publisher import FORMAT, Publisher, reset
from paceline.diagnosis.observe.rank_logs import LogName
from paceline.diagnosis.observe.rank_metrics import RankMetrics
from paceline.diagnosis.observe.settings import Settings
from paceline.diagnosis.reports import code_profile, loss_curves
from paceline.diagnosis.reports.loss_curves import LossCurves
from paceline.diagnosis.reports.sources.run_folders import OBSERVED, RESULT, STATUS
from paceline.diagnosis.reports.story.run_story import EVENTS
from paceline.diagnosis.stalls import stacks
from paceline_core.diagnosis.evidence import FILE as EVIDENCE
from paceline_core.diagnosis.evidence import CollectiveCall, Evidence
from paceline_core.diagnosis.ledger import Ledger
from paceline_core.errors import SpecError
from paceline_core.failures.starts import Starting
from paceline_core.reporting.number_ranges import worker_names
from paceline_core.result import Result
from paceline_core.status import Status
from paceline_core.story.chronicle import Chronicle
from paceline_core.story.events import FAILED, RESTARTED, Incident

ANALYSIS = "analysis-"  # The start of the name of each analysis's folder.
GRACE_SECONDS = 10.0  # How long the analysis waits for the logs of all ranks to appear.
MAX_WARNINGS = 10
IN_KUBERNETES = "KUBERNETES_SERVICE_HOST"  # Every pod has this variable.
RANKS_RESTARTED = "the launcher has restarted the ranks"
LONGEST = 2000  # Characters of a message, and lines of stacks.
NO_STEP = "no step of a torch.optim optimizer was seen for the DDP model's own parameters, so nothing was measured"


def say(text: str) -> None:
    """Print a message with the prefix `paceline:`, between the job's own output."""
    standard_streams.say(f"paceline: {printable(text, LONGEST)}")


def result_of(
    settings: Settings,
    attempt: int,
    started: float,
    conclusion: Conclusion,
    exit_code: int | None,
    evidence: Evidence,
    status: Status | None = None,
) -> Result:
    """Return the result of an observed attempt."""
    seconds = time.time() - started
    own: dict[str, Any] = {"exit_code": exit_code, "observed_attempt": attempt, "folder": settings.folder}
    own["evidence"] = None if evidence == Evidence() else evidence
    return Result.of(
        conclusion.result, settings.name, status, started, seconds, explanation=conclusion.explanation, **own
    )


class ObservedAttempt:
    """One start of the job's processes, as an observer sees it.

    `started` is Unix time, and `now` time.monotonic. `earlier` has the losses of the attempts before it. The attempt
    adds its time and its steps to the ledger in `chronicle`. If it `continues` an earlier one's work, its start is
    compared with that.
    """

    def __init__(
        self,
        settings: Settings,
        number: int,
        world_size: int,
        started: float,
        now: float,
        earlier: LossCurves,
        chronicle: Chronicle,
        continues: bool,
    ) -> None:
        self._chronicle = chronicle
        self._earlier_ledger = chronicle.ledger if continues else Ledger(0.0)
        self.number = number
        self.job: JobStatistics | None = None  # Set while this observer analyzes.
        self._settings = settings
        self._folder = Path(settings.folder, rank_logs.ATTEMPTS, str(number))
        self._started = started
        self._earlier = earlier
        self.world_size = world_size
        self.may_grow = rank_logs.claim(self._folder, 0, settings.observer).is_symlink()  # It has no process group.
        self._description = Job.observed(settings.name, world_size, self.may_grow and world_size > 1, started)
        self._description = replace(self._description, is_in_pods=IN_KUBERNETES in os.environ)
        self._exported = RankMetrics(settings.name, self._description.level)
        self.metrics = self._exported.instruments
        self._waits_until: float | None = now + GRACE_SECONDS  # None once reading has started.
        self._readers: dict[int, LogReader] = {}
        self.observers: dict[int, str] = {}  # Of the ranks that have a log.
        self._unreadable = set[int]()
        self._damaged = set[LogName]()
        self._warnings: list[str] = []
        self._collectives: dict[int, CollectiveCall] = {}  # From the commands that have failed.

    def has_ended(self, commands: Mapping[str, CommandEnd]) -> bool:
        """Return True if the outcome can be decided without waiting for more records.

        For a rank that has not succeeded, its command must have exited, which shows whether the launcher stopped the
        rank.
        """
        if self.job is None:
            return True
        finished = {rank for rank, end in self.job.ended.items() if not end.code}
        return all(self.observers[rank] in commands for rank in self._readers.keys() - finished)

    def conclude(self, commands: Mapping[str, CommandEnd], starting: Sequence[Starting] = ()) -> Conclusion:
        """Return the attempt's outcome and its explanation, from the ranks that this observer knows about."""
        if self.job is None:
            return outcome.conclude({}, self.observers, commands, None, starting)
        self._collectives = last_collectives(commands.values())
        self.job.measured.ended_after(completed_steps(commands.values(), bool(self.job.ended)))
        return self.job.conclude(time.monotonic(), self.observers, commands, starting)

    @property
    def is_over(self) -> bool:
        """Return True if all ranks that this observer analyzes have ended."""
        return self.job is not None and self.job.ended.keys() >= self.observers.keys()

    @property
    def has_steps(self) -> bool:
        """Return True if this observer has analyzed any step."""
        return self.job is not None and self.job.measured.version > 0

    def losses(self) -> LossCurves:
        """Return the losses of all attempts that this observer has analyzed."""
        return self._earlier if self.job is None else loss_curves.joined(self._earlier, self.job.losses())

    def read(self, now: float, is_ending: bool = False) -> bool:
        """Read some of the new records, and return True if there are more. Raises OSError."""
        if self._waits_until is None and self.job is None and self._settings.metrics_port is None:
            return False  # This spares the shared file system.
        oldest, others = rank_logs.list_logs(self._folder)
        logs = self._choose(oldest)
        if max(logs, default=0) >= self.world_size:  # A process has just joined, and a larger Attempt takes over.
            return True
        self.observers = {rank: name.observer for rank, name in logs.items()}
        leads = bool(logs) and logs[min(logs)].observer == self._settings.observer
        if self._waits_until is not None:
            if len(logs) < self.world_size and now < self._waits_until and not is_ending:
                return False
            self._waits_until = None
            if leads:
                self._start_analysis()
        if self.job is not None and not leads:  # A lower rank's log has appeared late.
            self.metrics.registry.unregister(self.job.metrics)
            self._publisher.close()
            self.job = None
        self._readers = {
            rank: self._readers.get(rank) or LogReader(self._folder, name)
            for rank, name in logs.items()
            if name not in self._damaged and (self.job or self._exports(name))
        }
        if self.job is not None:
            self.job.expect(self._readers.keys() - self._unreadable, now)
            foreign = [file for file in others if not file.startswith((ANALYSIS, "."))]
            for file in (*foreign, *(name.segment(oldest[name]) for name in oldest.keys() - logs.values())):
                self._warn(f"{self._folder / file} is ignored: it is not a log of this job, which needs its own folder")
        for reader in self._readers.values():
            self._read(reader, oldest.get(reader.name, 0), now)
        return any(reader.has_more for reader in self._readers.values())

    def publish(self, now: float, commands: Mapping[str, CommandEnd]) -> None:
        """Announce a stall, and write the current state to the folder."""
        if (job := self.job) is None:
            return
        job.find_stall(now, self.observers, commands)
        for warning in job.measured.memory_warnings():
            self._warn(warning)
        status = job.status(is_finished=False)
        self._chronicle.book(status.progress, status.goodput, time.time(), is_last=False)
        self._publisher.publish(self._files(job, status))

    def finish(self, conclusion: Conclusion, exit_code: int | None) -> Result | None:
        """Write the result to the run folder and return it. Return None unless this is the analyzing observer."""
        if (job := self.job) is None:
            return None
        for reader in self._readers.values():
            if reader.is_cut:
                self._warn(f"{reader.path} ends within a record, so that rank's last steps are missing")
        if exit_code == 0 and (running := sorted(self._readers.keys() - job.ended.keys())):
            self._warn(f"{worker_names(running)} reported no end, so the last steps may be missing")
        self._log_steps(job.measured.release())
        if exit_code == 0 and not self.has_steps:
            self._warn(job.measured.why_unmeasured() or NO_STEP)
        job.measured.end()
        status = job.status(is_finished=True)
        for worker in status.workers if conclusion.result == "Failed" else ():
            worker.state = "ended" if worker.state == "finished" else worker.state  # Its log ends in a crash, too.
        evidence = job.measured.evidence(self._collectives)
        result = result_of(self._settings, self.number, self._started, conclusion, exit_code, evidence, status)
        self._record_end(status, result, job.has_finished)
        result.warnings = self._notices(job)
        self._publisher.publish(self._files(job, status) | {RESULT: result.to_json()})
        self._publisher.close()
        return result

    def _record_end(self, status: Status, result: Result, has_finished: bool) -> None:
        """Add the end of this attempt to the chronicle, and give the result the totals of all attempts."""
        chronicle = self._chronicle
        now = time.time()
        if chronicle.attempt == self.number:  # Otherwise its result is written again, after a later evaluation.
            chronicle.book(status.progress, status.goodput, now, is_last=True)
        if result.result == "Failed" or (result.result == "Restarted" and not has_finished):
            ranks = result.explanation.workers if result.explanation else ()
            action = FAILED if result.result == "Failed" else RESTARTED
            replica = f"worker-{ranks[0]}" if ranks else ""
            chronicle.add(Incident(now, self.number, replica, action, result.failure or RANKS_RESTARTED))
        if result.exit_code is not None:
            chronicle.stop(now, result.result == "Failed")
        result.goodput = chronicle.events.goodput or result.goodput

    def _log_steps(self, reports: Sequence[WorkerReport]) -> None:
        for report in reports:
            self._publisher.add_steps(report.worker, report.rows)

    def discard(self) -> None:
        """Remove what this analysis has written."""
        if self.job is not None:
            self._publisher.close()
            reset(Path(self._settings.folder))
            shutil.rmtree(self._folder / (ANALYSIS + self._settings.observer), ignore_errors=True)

    def _choose(self, logs: Mapping[LogName, int]) -> dict[int, LogName]:
        """Choose one log for each rank. This observer's logs are preferred to another job's in the same folder."""
        if self.may_grow:
            return {name.rank: name for name in logs if name.observer == self._settings.observer}
        ordered = sorted(logs, key=lambda name: (name.observer == self._settings.observer, name))
        return {name.rank: name for name in ordered if name.world_size == self.world_size}

    def _exports(self, name: LogName) -> bool:
        return self._settings.metrics_port is not None and name.observer == self._settings.observer

    def _start_analysis(self) -> None:
        settings = self._settings
        self.job = JobStatistics(
            self._description,
            settings.stall_seconds if settings.has_own_limit else None,
            earlier=lambda: self._earlier_ledger,
        )
        self.metrics.registry.register(self.job.metrics)
        self._publisher = Publisher(Path(settings.folder), self._folder / (ANALYSIS + settings.observer), self._warn)
        size = "" if self._description.is_ring else f" with {self.world_size} processes"
        say(f"observing attempt {self.number}{size}; to watch it: paceline top {shlex.quote(settings.folder)}")

    def _read(self, reader: LogReader, oldest: int, now: float) -> None:
        rank = reader.name.rank
        try:
            records = reader.read(oldest)
        except SpecError as error:
            self._damaged.add(reader.name)
            self._warn(f"{error}; that rank is left out")
            return
        except OSError as error:
            self._unreadable.add(rank)
            self._warn(f"a log in {self._folder} could not be read, and is tried again: {error.strerror}")
            return
        self._unreadable.discard(rank)
        if reader.has_skipped:
            self._warn("some steps are left out, because the ranks wrote them faster than they were analyzed")
        for record in records:
            if self._exports(reader.name):
                self._exported.add(rank, record)
            if self.job is not None:
                self._log_steps(self.job.add(rank, record, now))

    def _files(self, job: JobStatistics, status: Status) -> dict[str, Any]:
        idle = stacks.grouped({rank: report.stacks for rank, report in job.idle.items()})
        return {
            STATUS: status.to_json(),
            EVENTS: msgspec.to_builtins(self._chronicle.events),
            loss_curves.FILE: self.losses().to_json(),
            code_profile.FILE: {"views": job.measured.diagnosis.code_profile()},
            EVIDENCE: msgspec.to_builtins(job.measured.evidence(self._collectives)),
            OBSERVED: FORMAT | {"program": self._settings.program, "notices": self._notices(job), "stacks": idle},
        }

    def _notices(self, job: JobStatistics) -> tuple[str, ...]:
        return (*job.notices(), *self._warnings)

    def _warn(self, text: str) -> None:
        if text not in self._warnings and len(self._warnings) < MAX_WARNINGS:
            self._warnings.append(text)
            say(text)
