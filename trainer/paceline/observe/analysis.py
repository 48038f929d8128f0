"""The analysis process of one observer. It needs no torch, and its failure cannot reach the job.

It follows the attempts until the command's exit code arrives on standard input, and then prints the result as JSON.
"""

import os
import select
import signal
import sys
import time
from pathlib import Path
from typing import Any

from paceline.observe import publisher, rank_logs
from paceline.observe.attempt import Attempt, say
from paceline.observe.settings import SIGNALS, Settings
from paceline.telemetry import http_pages, json_text
from paceline.telemetry.metrics import DETAILED, Instruments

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


class Analysis:
    """The follower of one observer's attempts."""

    def __init__(self, settings: Settings) -> None:
        self.metrics = Instruments((), {}, DETAILED)  # Those of the current attempt are registered in it.
        self._settings = settings
        self._folder = Path(settings.folder)
        self._attempt: Attempt | None = None
        self._trained: Attempt | None = None  # The latest earlier attempt that made steps.
        self._started = time.time()
        self._early_until = 0.0
        self._publish_at = 0.0

    def poll(self, now: float, is_ending: bool = False) -> float:
        """Handle what the ranks have written, and return the seconds until the next call. Raises OSError."""
        self._follow_restart(now)
        if self._attempt is None:
            return EARLY_PERIOD
        period = EARLY_PERIOD if now < self._early_until else PERIOD
        has_more = self._attempt.read(now, is_ending)
        if now >= self._publish_at:
            began = time.thread_time()
            self._attempt.publish(now)
            self._publish_at = now + max(PUBLISH_PERIODS * period, REST_FACTOR * (time.thread_time() - began))
        return 0.0 if has_more else period

    def finish(self, exit_code: int) -> dict[str, Any] | None:
        """Read the last records, and return the result if this observer analyzes. Raises OSError."""
        deadline = time.monotonic() + END_SECONDS
        while True:
            pause = self.poll(time.monotonic(), is_ending=True)
            if self._attempt is None:
                say(NO_RANK)
                return None
            if self._attempt.has_ended or (pause and exit_code) or time.monotonic() > deadline:
                is_interrupted = exit_code - 128 in (signal.SIGINT, signal.SIGTERM)
                outcome = "Interrupted" if is_interrupted else "Failed" if exit_code else "Succeeded"
                if self._trained is not None and not (exit_code or self._attempt.has_steps):
                    self._attempt.finish(outcome, None)
                    return self._trained.finish(outcome, exit_code)  # The last program has only evaluated.
                return self._attempt.finish(outcome, exit_code)
            time.sleep(min(pause, EARLY_PERIOD))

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
                self._trained = self._attempt if self._attempt.has_steps else self._trained
                if self._attempt.finish("Restarted", None):
                    publisher.reset(self._folder)
                self.metrics.registry.unregister(self._attempt.metrics)
                self._started = time.time()
            self._attempt = Attempt(self._settings, number, own.world_size, self._started, now)
            self.metrics.registry.register(self._attempt.metrics)
            self._early_until = now + EARLY_SECONDS


def main() -> None:
    """Analyze until the command has ended."""
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # A scheduler may send them to all of a job's processes.
    settings = Settings.from_environment(os.environ)
    analysis = Analysis(settings)
    if settings.metrics_port is not None:
        try:
            http_pages.serve(f"[::]:{settings.metrics_port}", analysis.metrics, {})
        except OSError as error:
            say(f"no metrics are served: --metrics-port {settings.metrics_port}: {error.strerror}; choose another")
    try:
        publisher.reset(Path(settings.folder))
        _follow(analysis)
        print(json_text.dumps(analysis.finish(int(sys.stdin.readline() or 1))))
    except OSError as error:
        say(f"the job is not analyzed, because of {settings.folder}: {error.strerror}; choose another --run-dir")
    except Exception as error:
        say(f"the analysis has failed, which does not affect the job: {error!r}")


def _follow(analysis: Analysis) -> None:
    """Poll until the exit code arrives. An error of a shared file system may pass."""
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
