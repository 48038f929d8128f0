"""The analysis process of one observer. It needs no torch, and its failure cannot reach the job.

It follows the attempts until the exit code and signal arrive on standard input, and prints the result as JSON.
"""

import os
import select
import signal
import sys
import time
from contextlib import closing, suppress
from pathlib import Path

from msgspec.structs import replace

from paceline.base import json_text
from paceline.base.terminal import standard_streams
from paceline.base.terminal.text import printable_lines
from paceline.diagnosis.analysis.job_evidence import JobEvidence
from paceline.diagnosis.observe import ends, outcome, publisher, rank_logs
from paceline.diagnosis.observe.attempt import ANALYSIS, LONGEST, ObservedAttempt, result_of, say
from paceline.diagnosis.observe.ends import CommandEnd
from paceline.diagnosis.observe.job_start import StartFiles, StartNotes, evidence, of_ranks
from paceline.diagnosis.observe.settings import SIGNALS, Settings
from paceline.diagnosis.observe.start_files import StartRecord
from paceline.diagnosis.reports.loss_curves import LossCurves
from paceline.diagnosis.reports.sources.run_folders import OBSERVED, RESULT
from paceline.diagnosis.telemetry import http_pages
from paceline.diagnosis.telemetry.metrics import DETAILED, Instruments
from paceline_core.failures.states import Explanation, FailureCause
from paceline_core.result import Result
from paceline_core.story.chronicle import Chronicle

# The intervals between reads, in an attempt's first minute and later.
EARLY_SECONDS = 60.0
EARLY_PERIOD = 0.5
PERIOD = 2.0
PUBLISH_PERIODS = 3
REST_FACTOR = 10  # Publishing takes at most a tenth of the time.
END_SECONDS = 5.0  # How long to wait for the last records of other machines.
NEWEST_ATTEMPTS = 3  # Only these are searched for this observer's ranks.
NO_RANK = (
    "nothing was measured: no process of this command has logged a DistributedDataParallel model or a step of a "
    "torch.optim optimizer. Check that the training's Python gets this command's PYTHONPATH and PACELINE_OBSERVE"
)


class JobAnalysis:
    """The analysis of one observer's job, which follows it from attempt to attempt."""

    def __init__(self, settings: Settings) -> None:
        self.metrics = Instruments((), {}, DETAILED)  # Those of the current attempt are registered in it.
        self._settings = settings
        self._folder = Path(settings.folder)
        self._attempt: ObservedAttempt | None = None
        self._trained: ObservedAttempt | None = None  # The latest earlier attempt that made steps.
        self._earlier_losses = LossCurves()
        self._started = time.time()
        self._chronicle: Chronicle | None = None  # From the first attempt on.
        self._continues = False  # The latest attempt that made steps did not finish its script.
        self._earlier = ends.observers(self._folder)  # Of earlier jobs in the same folder.
        self._ends: dict[str, CommandEnd] = {}
        self._early_until = 0.0
        self._publish_at = 0.0
        self._start_files = StartFiles(self._folder, settings.observer)
        self._start = StartNotes(settings.stall_seconds, time.monotonic())
        self._starting: list[StartRecord] = []
        self._starts_at = 0.0
        self._why_unmeasured = ""

    def poll(self, now: float, is_ending: bool = False) -> float:
        """Handle what the ranks have written, and return the seconds until the next call. Raises OSError."""
        self._warn_if_unmeasured()
        self._follow_restart(now)
        self._follow_start(now, is_ending)
        if self._attempt is None:
            return EARLY_PERIOD
        period = EARLY_PERIOD if now < self._early_until else PERIOD
        has_more = self._attempt.read(now, is_ending)
        if now >= self._publish_at and self._attempt.job is not None:
            began = time.thread_time()
            self._attempt.publish(now, self._commands())
            self._publish_at = now + max(PUBLISH_PERIODS * period, REST_FACTOR * (time.thread_time() - began))
        return 0.0 if has_more else period

    def finish(self, exit_code: int, received: int = 0) -> Result | None:
        """Record the command's end, and return the result if this observer has one. Raises OSError."""
        own = ends.of_command(self._settings, exit_code, received, ends.written_output())
        self._ends[self._settings.observer] = own
        with suppress(OSError):  # The summary is still printed.
            ends.write(self._folder, self._settings.observer, own)
        deadline = time.monotonic() + END_SECONDS
        while True:
            commands = self._commands()  # The logs are read afterwards, so they are complete for these.
            pause = self.poll(time.monotonic(), is_ending=True)
            attempt = self._attempt
            if attempt is None or (pause and attempt.has_ended(commands)) or time.monotonic() > deadline:
                break
            time.sleep(min(pause, EARLY_PERIOD))
        if attempt is None or attempt.job is None:
            return self._finish_without_analysis(own)
        conclusion = attempt.conclude(self._commands(), evidence(self._starting))
        if self._trained is not None and not (exit_code or attempt.has_steps):
            attempt.finish(conclusion, None)
            return self._trained.finish(conclusion, exit_code)  # The last program has only evaluated.
        return attempt.finish(conclusion, exit_code)

    def _finish_without_analysis(self, own: CommandEnd) -> Result | None:
        """Record the command's end in an observer that does not analyze the job.

        Add a failure to another observer's result, or else write a result without measurements.
        """
        attempt = self._attempt
        has_succeeded = not (own.exit_code or own.is_interrupted)
        if attempt is None and has_succeeded:
            if not self._why_unmeasured:
                say(NO_RANK)
        elif has_succeeded:
            return None
        time.sleep(EARLY_PERIOD)  # Another observer may be writing the result.
        commands = self._commands()
        starting = evidence(self._starting)
        stall = Explanation(FailureCause.NOT_STARTED, self._start.note) if self._start.note else None
        conclusion = (
            attempt.conclude(commands, starting) if attempt else outcome.conclude({}, {}, commands, stall, starting)
        )
        if publisher.amend(self._folder, conclusion) or attempt is not None:
            return None
        noted = JobEvidence().read(0, ends.last_collectives(commands.values()))
        result = result_of(self._settings, 0, self._started, conclusion, own.exit_code, noted)
        folder = self._folder / rank_logs.ATTEMPTS / "0" / (ANALYSIS + self._settings.observer)
        with closing(publisher.Publisher(self._folder, folder, say)) as writer:
            writer.publish({OBSERVED: publisher.FORMAT | {"program": self._settings.program}, RESULT: result.to_json()})
        return None if has_succeeded else result

    def _warn_if_unmeasured(self) -> None:
        """Print, once for the whole job, the first reason that a process has given for not being measured."""
        if not self._why_unmeasured:
            with suppress(OSError), open(self._settings.probe_file, errors="replace") as file:
                self._why_unmeasured = file.readline(LONGEST).strip()
            if self._why_unmeasured:
                say(self._why_unmeasured)

    def _commands(self) -> dict[str, CommandEnd]:
        """Return the exit record of each command of the current attempt, by observer."""
        attempt = self._attempt
        members = {self._settings.observer, *(attempt.observers.values() if attempt else ())}
        unread = ends.observers(self._folder) - (self._earlier - members) - self._ends.keys()
        self._ends |= ends.read(self._folder, unread)
        return {  # A command's ranks may have failed before they wrote a log.
            name: end
            for name, end in self._ends.items()
            if attempt is None or name in members or end.ranks.keys() - attempt.observers.keys()
        }

    def _follow_start(self, now: float, is_ending: bool) -> None:
        """Read the positions of the processes that are not training yet, and log a note if the start takes long."""
        attempt = self._attempt
        training = {} if attempt is None or attempt.is_over else attempt.observers
        if attempt is not None and len(training) >= attempt.world_size:
            self._starting = []
            return
        if now < self._starts_at and not is_ending:
            return
        began = time.thread_time()
        records = self._start_files.read(now)
        self._starts_at = now + REST_FACTOR * (time.thread_time() - began)
        self._starting = [record for record in records if record.rank not in training]
        if is_ending or (attempt is not None and not of_ranks(self._starting)):
            return
        before = self._start.note
        if (text := self._start.update(self._starting, now, training)) and self._start_files.leads():
            standard_streams.say(f"paceline: {printable_lines(text, LONGEST)}")
        if attempt is None and self._start.note != before and self._start_files.leads():
            publisher.note_start(self._folder, self._start.note)

    def _follow_restart(self, now: float) -> None:
        for number in rank_logs.attempts(self._folder)[-NEWEST_ATTEMPTS:]:
            if self._attempt is not None and number < self._attempt.number + (not self._attempt.may_grow):
                continue
            logs, _ = rank_logs.list_logs(self._folder / rank_logs.ATTEMPTS / str(number))
            own = max((name for name in logs if name.observer == self._settings.observer), default=None)
            if own is None:
                continue
            if self._attempt is not None and number == self._attempt.number:
                if own.world_size <= self._attempt.world_size:
                    continue
                self._attempt.discard()  # Another process has joined, so the logs are read again.
                self.metrics.registry.unregister(self._attempt.metrics)
            elif self._attempt is not None:
                deadline = time.monotonic() + END_SECONDS
                while self._attempt.read(now, is_ending=True) and time.monotonic() < deadline:
                    pass
                self._earlier_losses = self._attempt.losses()
                if self._attempt.job is not None and self._attempt.has_steps:
                    self._continues = not self._attempt.job.has_finished
                if not self._continues:  # Another program follows, whose steps do not repeat these.
                    self._earlier_losses = replace(self._earlier_losses, has_own_steps=False)
                self._trained = self._attempt if self._attempt.has_steps else self._trained
                if self._attempt.finish(self._attempt.conclude({})._replace(result="Restarted"), None):
                    publisher.reset(self._folder)
                self.metrics.registry.unregister(self._attempt.metrics)
                self._started = time.time()
                self._earlier = ends.observers(self._folder)
                self._ends = {name: end for name, end in self._ends.items() if name == self._settings.observer}
            self._chronicle = self._chronicle or Chronicle(number, self._started)
            if self._chronicle.attempt != number:
                self._chronicle.begin_attempt(number, self._started)
            self._attempt = ObservedAttempt(
                self._settings,
                number,
                own.world_size,
                self._started,
                now,
                self._earlier_losses,
                self._chronicle,
                self._continues,
            )
            self.metrics.registry.register(self._attempt.metrics)
            self._early_until = now + EARLY_SECONDS


def main() -> None:
    """Analyze until the command has ended."""
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # A scheduler may send them to all of a job's processes.
    settings = Settings.from_environment(os.environ)
    analysis = JobAnalysis(settings)
    if settings.metrics_port is not None:
        try:
            http_pages.serve(f"[::]:{settings.metrics_port}", analysis.metrics, {})
        except OSError as error:
            say(f"no metrics are served: --metrics-port {settings.metrics_port}: {error.strerror}; choose another")
    try:
        publisher.reset(Path(settings.folder))
        _follow(analysis)
        result = analysis.finish(*map(int, sys.stdin.readline().split() or ["1"]))
        print(json_text.dumps(result.to_json() if result else None))
    except OSError as error:
        say(f"the job is not analyzed, because of {settings.folder}: {error.strerror}; choose another --run-dir")
    except Exception as error:
        say(f"the analysis has failed, which does not affect the job: {error!r}")


def _follow(analysis: JobAnalysis) -> None:
    """Poll until the exit code arrives. An OSError is retried, because a shared file system may recover."""
    pause = 0.0
    errors = set[int | None]()
    while not select.select([sys.stdin], [], [], pause)[0]:
        try:
            pause = analysis.poll(time.monotonic())
        except OSError as error:
            if error.errno not in errors:
                say(f"the run folder cannot be read, and is tried again: {error}")
            errors.add(error.errno)
            pause = PERIOD


if __name__ == "__main__":
    main()
