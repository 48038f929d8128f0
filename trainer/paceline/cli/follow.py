"""`--follow`: show a training's logs and progress until it ends, or until it is clear that it cannot start."""

import re
import shlex
import sys
import time
from collections.abc import Sequence

from paceline.base.terminal import standard_streams
from paceline.base.terminal.script_warnings import ScriptWarnings
from paceline.base.terminal.text import own_command, printable, printable_log_line
from paceline.cli import download_command
from paceline.client import Client, TrainingInfo
from paceline.client.api import Object
from paceline.client.held_results import HeldResults
from paceline.client.kubectl import KubectlError
from paceline.client.results import Target

FAILED = 1
LONGEST = 2000  # Characters shown per line.
PROGRESS_SECONDS = 10.0  # Between lines that show only progress.
PULL_SECONDS = 60.0  # A registry may be busy, so other errors in pulling an image must last this long.
SETTLE_SECONDS = 3.0  # An object that was created together with the training may not be known yet.
PULL_REASONS = ("ErrImagePull", "ImagePullBackOff")
BLOCKED_REASONS = ("InvalidImageName", "ErrImageNeverPull", "QueueUnavailable", "WorkloadDeactivated")
NO_IMAGE = re.compile(r"not found|does not exist|denied|unauthorized", re.IGNORECASE)
UNDER_QUOTA = re.compile(r"failed quota: .*must specify")
CLEAR_LINE = "\r\x1b[K"


class _CannotStart(Exception):
    """The training waits for something that only a person can change."""


def follow(
    client: Client,
    name: str,
    replicas: Sequence[str] = (),
    tail: int | None = None,
    fetches_results: bool = False,
    since: int | None = None,
    timestamps: bool = False,
) -> int:
    """Follow a training, and return the exit code. With `fetches_results`, download those that its pods hold."""
    display = _Display()
    obstacle = _Obstacle()
    training = client.get(name)
    with download_command.progress_bar() as on_progress:
        is_held = fetches_results and training.holds_results
        held = HeldResults(client.api, training, Target(on_progress=on_progress)) if is_held else None

        def on_line(replica: str, line: str) -> None:
            if not (held and held.add_line(replica, line)):
                display.line(replica, line)

        def on_status(state: TrainingInfo) -> None:
            display.status(state)
            obstacle.check(state)
            if held:
                held.poll(state)

        try:
            training = client.follow(name, on_line, on_status, replicas, tail, since=since, timestamps=timestamps)
        except _CannotStart as error:
            fix = f"submit it again with --replace, or remove it with: {command(client, 'delete', name)}"
            _say(f"{name} cannot start: {error}; {fix}")
            return FAILED
        except (KeyboardInterrupt, KubectlError):
            _say(f"{name} continues; follow it again with: {command(client, 'logs', name)} --follow")
            if held:
                _say(f"its results are lost unless you wait for them with: {command(client, 'download', name)}")
            raise
        finally:
            display.end()
            downloaded = held.finish() if held else None
    has_succeeded = training.phase == "Succeeded"
    loss = (held.loss() if held else training.lost_results) if has_succeeded else ""
    if downloaded is not None and (downloaded.files or (has_succeeded and not loss)):
        _say(download_command.summary(downloaded))
    if loss:
        _say(f"{name} has succeeded, but {loss}")
        return FAILED
    if training.results_condition.get("status", "True") != "True":
        _say(f"warning: {training.results_condition['message']}")
    if training.kept_pods_condition:
        _say(training.kept_pods_condition["message"])
    if (training.resource["spec"].get("results") or {}).get("to"):
        _say(f"download the results with: {command(client, 'download', name)}")
    return 0 if has_succeeded else FAILED


def command(client: Client, verb: str, name: str) -> str:
    """Return the command line that applies a command to a training."""
    context = client.api.kubectl.chosen_context
    return f"{own_command()} {verb} {name} -n {client.namespace}" + (
        f" --context {shlex.quote(context)}" if context else ""
    )


class _Obstacle:
    """A detector for a training that cannot start without the user's help, as with a missing image or quota."""

    def __init__(self) -> None:
        self._since: float | None = None

    def check(self, training: TrainingInfo) -> None:
        """Raise _CannotStart if the training's status has shown a blocking problem for long enough."""
        reason = training.status.get("reason")
        message = training.message
        if reason in PULL_REASONS and not training.status.get("step"):
            limit = SETTLE_SECONDS if NO_IMAGE.search(message) else PULL_SECONDS
        elif UNDER_QUOTA.search(message):
            limit = SETTLE_SECONDS
            message = f"the namespace's quota needs --cpus and --memory ({message})"
        elif reason in BLOCKED_REASONS and "(will retry)" not in message:
            limit = SETTLE_SECONDS
        else:
            self._since = None
            return
        self._since = self._since or time.monotonic()
        if time.monotonic() - self._since >= limit and not training.has_ended:
            raise _CannotStart(message)


class _Display:
    """The output of `--follow`: log lines, each change of the training's state, and periodic progress.

    On a terminal, a progress bar is redrawn in its line.
    """

    def __init__(self) -> None:
        self._warnings = ScriptWarnings()
        self._state = ""
        self._figures = ""
        self._results = ""
        self._shown_at = 0.0
        self._findings: set[tuple[object, ...]] = set()  # Those that were shown.
        self._bar_of: str | None = None  # The pod whose progress bar is in the unfinished last line.

    def line(self, replica: str, line: str) -> None:
        self._warnings.add_line(line)
        is_bar = "\r" in line.rstrip("\r") and sys.stdout.isatty()
        self._print(f"{replica} | {printable_log_line(line, LONGEST)}", replica if is_bar else None)

    def status(self, training: TrainingInfo) -> None:
        status = training.status
        state = f"{training.phase}: {training.message}"
        parts = {"step": "step {}", "progress": "{}", "loss": "loss {:.4g}", "slowestWorker": "slowest: {}"}
        figures = ", ".join(form.format(status[field]) for field, form in parts.items() if status.get(field))
        is_due = figures != self._figures and time.monotonic() - self._shown_at > PROGRESS_SECONDS
        if state != self._state or is_due:
            self._print(printable(state + (f" ({figures})" if figures else ""), LONGEST))
            self._state = state
            self._figures = figures
            self._shown_at = time.monotonic()
        condition = training.results_condition
        results = condition["message"] if condition.get("status", "True") != "True" else ""
        if results not in ("", self._results) and not training.has_ended:
            self._print(printable(f"warning: {results}", LONGEST))
        self._results = results
        for finding in status.get("findings") or ():
            self._show_finding(finding, training.has_ended)

    def _show_finding(self, finding: Object, is_final: bool) -> None:
        """Print a finding when it first appears, and again with its cost over the whole run."""
        key = (finding["cause"], finding.get("workers"), str(finding.get("location")), is_final)
        if key in self._findings:
            return
        self._findings.add(key)
        workers = f"{finding['workers']}: " if finding.get("workers") else ""
        cost = f"it cost{'' if is_final else 's'} {finding['cost']:.0%} of the step time"
        self._print(printable(f"{workers}{finding['evidence']}; {cost}", LONGEST))
        if finding.get("advice"):
            self._print(printable(f"  {finding['advice']}", LONGEST))

    def end(self) -> None:
        """Finish a progress bar's line, and repeat the script's warnings."""
        if self._bar_of is not None:
            print(flush=True)
            self._bar_of = None
        for message in self._warnings.messages():
            self._print(printable(f"warning: {message}", LONGEST))

    def _print(self, text: str, bar_of: str | None = None) -> None:
        start = "" if self._bar_of is None else CLEAR_LINE if bar_of == self._bar_of else "\n"
        print(start + text, end="" if bar_of else "\n", flush=True)
        self._bar_of = bar_of


def _say(text: str) -> None:
    standard_streams.say(printable(text, LONGEST))
