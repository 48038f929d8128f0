"""The commands that manage trainings in a cluster: submit, list, logs, suspend, resume and delete."""

import argparse
import time
from collections.abc import Sequence
from datetime import UTC, datetime

from paceline.cli import script_options
from paceline.client import Client, Submission, TrainingInfo, code_upload
from paceline.manifest import scripts
from paceline.telemetry import json_text
from paceline.terminal import standard_streams
from paceline.terminal.script_warnings import ScriptWarnings
from paceline.terminal.text import own_command, printable, printable_lines
from paceline_core.errors import SpecError

FAILED = 1
LONGEST = 2000  # Characters shown per line.
PROGRESS_SECONDS = 10.0  # Between lines that show only progress.
COLUMNS = ("NAME", "PHASE", "WORKERS", "STEP", "PROGRESS", "SLOWEST", "REASON", "AGE")


def submit(options: argparse.Namespace) -> int:
    """Submit a script or a manifest."""
    script = script_options.script_of(options)
    if script is None:
        submission = Submission.of_manifest(options.file, options.code)
    else:
        submission = Submission.of_script(script, options.code)
    submission = submission.with_options(options.name, options.image, options.queue, options.priority)
    if links := submission.code.outside_links() if submission.code else None:
        _say(f"these links point outside the folder, and their targets are not sent: {', '.join(links)}")
    if options.dry_run:
        return _dry_run(submission, options)
    client = Client(options.namespace or submission.manifest["metadata"].get("namespace"))
    name = client.submit(submission, code_store=options.code_store, replace=options.replace)
    code = f", with {submission.code}" if submission.code else ""
    print(printable(f"submitted {name} to namespace {client.namespace}{code}", LONGEST), flush=True)
    if options.follow:
        return _follow(client, name)
    print(f"follow it with: {_follow_command(client, name)}")
    return 0


def list_trainings(options: argparse.Namespace) -> int:
    """Print the trainings of a namespace."""
    client = Client(options.namespace)
    trainings = client.list()
    if options.output == "json":
        print(json_text.dumps([{"name": training.name, "status": training.status} for training in trainings]))
    elif not trainings:
        _say(f"there are no trainings in namespace {client.namespace}")
    else:
        rows = [COLUMNS, *map(_row, trainings)]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        for row in rows:
            print("   ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())
    return 0


def logs(options: argparse.Namespace) -> int:
    """Print one pod's log, or follow a training."""
    client = Client(options.namespace)
    if options.follow:
        return _follow(client, options.name, [options.replica] if options.replica else [], options.tail)
    for line in client.logs(options.name, options.replica or "worker-0", options.tail).splitlines():
        print(printable_lines(line, 1, LONGEST))
    return 0


def suspend(options: argparse.Namespace) -> int:
    """Suspend a training."""
    client = Client(options.namespace)
    client.suspend(options.name)
    saves = client.get(options.name).resource["spec"].get("checkpoint")
    print(f"suspended {options.name}" + ("" if saves else "; without spec.checkpoint, it will resume from step 0"))
    return 0


def resume(options: argparse.Namespace) -> int:
    """Resume a training."""
    Client(options.namespace).resume(options.name)
    print(f"resumed {options.name}")
    return 0


def delete(options: argparse.Namespace) -> int:
    """Delete a training."""
    Client(options.namespace).delete(options.name)
    print(f"deleted {options.name}")
    return 0


def _dry_run(submission: Submission, options: argparse.Namespace) -> int:
    if options.follow:
        raise SpecError(["--dry-run starts nothing to follow; remove one of the two options"])
    if submission.code is not None:
        with code_upload.packed(submission.code, submission.name, options.code_store):
            _say(f"would send {submission.code}; pass that folder as --code when you submit this manifest")
    print(scripts.to_yaml(submission.manifest), end="")
    return 0


def _follow(client: Client, name: str, replicas: Sequence[str] = (), tail: int | None = None) -> int:
    warnings = ScriptWarnings()

    def show_line(replica: str, line: str) -> None:
        warnings.add_line(line)
        print(f"{replica} | {printable_lines(line, 1, LONGEST)}", flush=True)

    try:
        training = client.follow(name, show_line, _Progress().show, replicas, tail)
    except KeyboardInterrupt:
        _say(f"{name} continues; follow it again with: {_follow_command(client, name)}")
        raise
    for message in warnings.messages():
        print(printable(f"warning: {message}", LONGEST))
    return 0 if training.phase == "Succeeded" else FAILED


def _follow_command(client: Client, name: str) -> str:
    return f"{own_command()} logs {name} -n {client.namespace} --follow"


class _Progress:
    """A display of a training's status: each change of its state at once, and its progress now and then."""

    def __init__(self) -> None:
        self._state = ""
        self._figures = ""
        self._shown_at = 0.0

    def show(self, training: TrainingInfo) -> None:
        status = training.status
        state = f"{training.phase}: {training.message}"
        parts = {"step": "step {}", "progress": "{}", "loss": "loss {:.4g}", "slowestWorker": "slowest: {}"}
        figures = ", ".join(form.format(status[field]) for field, form in parts.items() if status.get(field))
        is_due = figures != self._figures and time.monotonic() - self._shown_at > PROGRESS_SECONDS
        if state != self._state or is_due:
            print(printable(state + (f" ({figures})" if figures else ""), LONGEST), flush=True)
            self._state = state
            self._figures = figures
            self._shown_at = time.monotonic()


def _row(training: TrainingInfo) -> tuple[str, ...]:
    status = training.status
    cells = (
        training.name,
        training.phase,
        status.get("workers", {}).get("summary", ""),
        *(status.get(field, "") for field in ("step", "progress", "slowestWorker", "reason")),
        _age(training.created),
    )
    return tuple(printable(str(cell)) for cell in cells)


def _age(created: datetime) -> str:
    seconds = max(0, int((datetime.now(UTC) - created).total_seconds()))
    units = (("d", 86400), ("h", 3600), ("m", 60))
    return next((f"{seconds // length}{unit}" for unit, length in units if seconds >= 2 * length), f"{seconds}s")


def _say(text: str) -> None:
    standard_streams.say(printable(text, LONGEST))
