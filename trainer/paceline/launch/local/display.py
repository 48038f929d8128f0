"""Display a run as a live table, plain lines or JSON lines."""

import shlex
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from rich.console import Group
from rich.control import strip_control_codes
from rich.live import Live
from rich.markup import escape
from rich.segment import Segment, Segments
from rich.spinner import Spinner
from rich.style import Style

from paceline.base import json_text
from paceline.base.terminal.standard_console import standard_console
from paceline.base.terminal.text import own_command, printable
from paceline.diagnosis.reports import account_text, formatting
from paceline.diagnosis.reports import status_answer as answers
from paceline.diagnosis.reports.evidence import highlights
from paceline.diagnosis.reports.status_answer import selection
from paceline.diagnosis.reports.worker_table import legend, table
from paceline_core.diagnosis.attempt_progress import AttemptProgress
from paceline_core.diagnosis.health import OF_PROGRESS
from paceline_core.errors import SpecError
from paceline_core.reporting import shortfalls
from paceline_core.result import Failure, Result
from paceline_core.status import Status
from paceline_core.story import wording

# When the output is not a terminal, the interval between progress lines starts at PLAIN_SECONDS and grows by one second
# every GROWS_SECONDS, up to MAX_PLAIN_SECONDS.
PLAIN_SECONDS = 1.0
MAX_PLAIN_SECONDS = 60.0
GROWS_SECONDS = 60.0
LONGEST = 5000  # Maximum characters in a line that Paceline prints.
MAX_ADDRESSES = 8  # Maximum number of metrics addresses to list.


class Display:
    """A destination for a run's output. Its methods are called from several threads."""

    def start(self, info: Mapping[str, Any]) -> None:
        """Announce that the processes are starting."""

    def note(self, text: str) -> None:
        """Show an informational message."""

    def lines(self, name: str, lines: Sequence[str]) -> None:
        """Show lines of a process's output. The process waits meanwhile, once its pipe is full."""

    def waits(self) -> None:
        """Show that the processes do not respond yet."""

    def progress(self, status: Mapping[str, Any]) -> None:
        """Show the workers' state, as returned by /status."""

    def failure(self, failure: Failure) -> None:
        """Show why the run failed."""

    def result(self, result: Result) -> None:
        """Show the final result."""


class TextDisplay(Display):
    """A human-readable display: a live table on a terminal, and plain lines otherwise.

    Each process's output thread writes lines, the `status` thread writes the progress, and the main thread the rest.
    """

    def __init__(self) -> None:
        self._console = standard_console()
        self._lock = threading.Lock()
        self._live: Live | None = None
        self._last: Status | None = None
        self._began = self._shown = time.monotonic()
        self._waits_since: float | None = self._began  # None while the processes respond.

    def start(self, info: Mapping[str, Any]) -> None:
        """Print the run's name, folder and addresses."""
        self._print(f"[bold]{escape(info['training'])}[/]: {escape(info['summary'])}")
        self._print(f"run folder {_shown(info['folder'])}")
        if info["resumed_from"]:
            self._print(f"resumed    from step {info['resumed_step']} of {_shown(info['resumed_from'])}")
        self._print(f"watch      {info['watch']}")
        self._print(f"status     {info['status']}")
        for name, address in info["metrics"].items() if len(info["metrics"]) <= MAX_ADDRESSES else ():
            self._print(f"metrics    {address} ({name})")
        if len(info["metrics"]) > MAX_ADDRESSES:
            self._print(f"metrics    of all {len(info['metrics'])} processes: {_shown(info['folder'])}/endpoints.json")
        starting = f"starting {len(info['metrics'])} processes; each takes a few seconds to import torch"
        if not self._console.is_interactive:
            self._print(starting)
        else:
            self._live = Live(Spinner("dots", starting), console=self._console, refresh_per_second=4, transient=True)
            self._live.start()

    def note(self, text: str) -> None:
        """Print an informational message."""
        self._print(f"[dim]{_shown(text)}[/]")

    def lines(self, name: str, lines: Sequence[str]) -> None:
        """Print each line after its process's name, keeping any colours in it. Rich would take long to lay it out."""
        prefix = Segment(f"[{name}]", Style(color="cyan"))
        parts = [part for line in lines for part in (prefix, Segment(f" {strip_control_codes(line)}\n"))]
        with self._lock:
            self._console.print(Segments(parts), crop=False)

    def waits(self) -> None:
        """Print a waiting message periodically. A terminal shows a spinner instead."""
        if self._waits_since is None:
            self._waits_since = time.monotonic()  # All processes are restarting.
        if not self._live and self._is_due():
            self._print(f"importing torch ({self._shown - self._waits_since:.0f} s)")

    def _is_due(self) -> bool:
        """Return True if a progress line is due. The interval grows, to keep the log of a long run short."""
        now = time.monotonic()
        if now - self._shown < min(MAX_PLAIN_SECONDS, PLAIN_SECONDS + (now - self._began) / GROWS_SECONDS):
            return False
        self._shown = now
        return True

    def progress(self, status: Mapping[str, Any]) -> None:
        """Refresh the table, or print a progress line if one is due."""
        self._waits_since = None
        try:
            self._last = parsed = answers.read(status, "the training")
        except SpecError:
            return  # A display problem must not fail the run.
        joined = len(parsed.workers) - len(parsed.missing)
        starting = f"{joined} of {len(parsed.workers)} workers have joined"
        starting += "" if parsed.missing else "; waiting for the first step"
        is_starting = bool(parsed.missing) and not parsed.finished
        if parsed.ranks is not None:
            starting = formatting.missing(parsed) or "waiting for the first step"
            is_starting = not parsed.ranks
            if is_starting and not self._live:
                return  # The command's own output shows its progress.
        if self._live:
            self._live.update(Spinner("dots", starting) if is_starting else self._table(parsed))
        elif self._is_due():
            self._print(escape(one_line(parsed) if any(w.step for w in parsed.workers) else starting))

    def failure(self, failure: Failure) -> None:
        """Show the root cause with its traceback, then the victims."""
        self._end_live()
        self._print("")
        for line in failure.traceback.rstrip().splitlines():
            self._print(f"[red]|[/] {_shown(line)}")
        message = "\n  ".join(map(_shown, failure.message[:LONGEST].split("\n")))
        self._print(f"[bold red]{_shown(failure.replica)}[/]: {message}")
        if failure.victims:
            self._print(f"[dim]stopped as a result: {', '.join(failure.victims)}[/]")

    def result(self, result: Result) -> None:
        """Print the final table and the summary."""
        self._end_live()
        if self._last and any(w.step for w in self._last.workers):
            self._print("")
            self._console.print(self._table(self._last, final=True))
        self._print("")
        for line in summary(result):
            self._print(_shown(line))

    def _table(self, status: Status, final: bool = False) -> Group:
        """Return the table of workers in rank order, limited to the worst if there are too many."""
        shown, rest = selection(status.workers, by_lag=False)
        return Group(
            table(status, self._console.width, shown, title(status, final)),
            *([formatting.rest(rest)] if rest else []),
            legend(shown),
        )

    def _end_live(self) -> None:
        if self._live:
            self._live.stop()
            self._live = None

    def _print(self, text: str) -> None:
        with self._lock:
            self._console.print(text, soft_wrap=True)


class JsonDisplay(Display):
    """A machine-readable display: one JSON object per line on standard output.

    The same threads as in `TextDisplay` write to it, one object at a time.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def start(self, info: Mapping[str, Any]) -> None:
        """Emit a `start` event."""
        self._emit("start", info)

    def note(self, text: str) -> None:
        """Emit a `note` event."""
        self._emit("note", {"text": text})

    def lines(self, name: str, lines: Sequence[str]) -> None:
        """Emit a `log` event for each line."""
        self._emit("log", *({"replica": name, "line": line} for line in lines))

    def waits(self) -> None:
        """Emit nothing, because there is no data yet."""

    def progress(self, status: Mapping[str, Any]) -> None:
        """Emit a `progress` event."""
        self._emit("progress", status)

    def failure(self, failure: Failure) -> None:
        """Emit a `failure` event."""
        self._emit("failure", msgspec.to_builtins(failure))

    def result(self, result: Result) -> None:
        """Emit a `result` event."""
        self._emit("result", result.to_json())

    def _emit(self, event: str, *values: Mapping[str, Any]) -> None:
        with self._lock:
            sys.stdout.write("".join(json_text.dumps({"event": event, **value}) + "\n" for value in values))
            sys.stdout.flush()


def _shown(text: str) -> str:
    """Escape untrusted text, so that neither the terminal nor rich interprets it."""
    return escape(printable(text.expandtabs(), LONGEST))


def title(status: Status, final: bool = False) -> str:
    """Return the title of the worker table."""
    parts = [f"{status.training}: {status.strategy}", f"{status.updates} updates"]
    if status.updates_a_second is not None and not final:
        parts[-1] += f", {status.updates_a_second:.3g} per second"
    if losses := formatting.losses(status.workers):
        parts.append(f"loss {losses}")
    if (eta := status.eta_seconds) and not final:
        parts += [formatting.progress_bar(status), formatting.time_left(eta)]
    return ", ".join(parts)


def one_line(status: Status) -> str:
    """Summarize all workers in one line."""
    workers = status.workers
    parts = [formatting.steps(status)]
    if losses := formatting.losses(workers):
        parts.append(f"loss {losses}")
    if status.is_stalled:
        parts.append("no update in the last seconds")
    parts += [f"{w.name} {formatting.note(w)}" for w in workers if formatting.note(w)]
    if rejected := sum(w.rejected for w in workers):
        parts.append(f"{rejected} rejected")
    if status.eta_seconds:
        parts.append(formatting.time_left(status.eta_seconds))
    return ", ".join(parts)


def summary(result: Result) -> list[str]:
    """Return the lines that are printed at the end of a run."""
    when = "in" if result.result == "Succeeded" else "after"
    health = [each.message for each in answers.displayable(tuple(result.health_warnings))]
    subject = "progress" if all(each.reason in OF_PROGRESS for each in result.health_warnings) else "health"
    beside = f", with {formatting.counted(len(health), 'warning')} about the training's {subject}" if health else ""
    lines = [
        f"{result.result} {when} {result.duration_seconds:.1f} s{beside}",
        *(f"warning: {each}" for each in health),
    ]
    if result.account is not None:
        steps = max((worker.step for worker in result.workers), default=0)
        lines += account_text.lines(answers.displayable(result.account), steps, answers.displayable(result.goodput))
    if restarts := formatting.restarts(answers.displayable(result.goodput)):
        lines.append(", ".join(f"{label}: {value}" for label, value in restarts))
    if result.progress is not None and result.progress.id and (began := _began(result.progress)):
        lines.append(began)
    learning = ", ".join(map(" ".join, formatting.learning(result.workers)))
    losses = highlights.of_losses(result.evidence.losses) if result.evidence else ""
    losses = f"in the last attempt: {losses}" if losses and result.full_restarts else losses
    if learning or losses:
        lines.append("; ".join(filter(None, (learning and f"last {learning}", losses))))
    lines += [f"{name} {formatting.figure(value)}" for name, value in result.reported.items() if name != "loss"]
    lines += [
        f"{worker}: gradients were not finite in {steps} steps, whose updates were skipped"
        for worker, steps in result.gradients_not_finite.items()
    ]
    lines += shortfalls.describe(result.skipped_updates, result.failed_saves, result.save_error)
    lines += [quarantine.message for quarantine in result.quarantined]
    lines += [f"warning: {message}" for message in result.warnings if not _repeats(message, health)]
    if result.strategy is not None and result.explanation is None:
        lines += _findings(result, result.strategy)
    lines += highlights.of_result(result)
    if result.weights_sha256:
        lines.append(f"weights {result.folder}/weights.safetensors (SHA-256 {result.weights_sha256})")
    page = f"{own_command()} report {shlex.quote(result.folder)}"
    lines.append(f"the run's files are in {result.folder}; for an HTML report: {page}")
    if result.explanation is not None:
        lines.append(f"{result.result}: {result.explanation.message}")
    return lines


def _began(progress: AttemptProgress) -> str:
    """Return where the last attempt of a script began and ended, or "" if it was the first."""
    began = wording.began(progress.origin, progress.first_step)
    return began and f"the last attempt {began}, and ended at step {progress.step:,}"


def _repeats(logged: str, health: Sequence[str]) -> bool:
    """Return True if a logged warning repeats one of the `health` warnings, judged by the advice at its end."""
    return any(logged.rpartition("; ")[2] == each.rpartition("; ")[2] for each in health)


def _findings(result: Result, strategy: str) -> list[str]:
    found = formatting.diagnosis(
        answers.displayable(result.findings), answers.displayable(result.verdict), strategy, past=True
    )
    lines = []
    for statement, advice in found:
        lines += [statement, f"  {advice}"] if advice else [statement]
    if formatting.may_say_nobody(found, strategy) and result.result == "Succeeded" and result.workers:
        rounds = sum(worker.last_arrivals or 0 for worker in result.workers)
        lines.append(formatting.nobody(strategy, len(result.workers), rounds, past=True))
    return lines
