"""`paceline list`: one table of a cluster's trainings and of the past runs in a storage location."""

import argparse
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

import msgspec

from paceline.base import json_text
from paceline.base.manifest import arguments
from paceline.base.terminal import slow_work, standard_streams
from paceline.base.terminal.text import own_command, printable
from paceline.client import Client, TrainingInfo, records
from paceline.client.api import Api
from paceline.client.records import RecordAddress
from paceline.diagnosis.reports import formatting
from paceline_core.diagnosis.reported import evaluation_loss
from paceline_core.errors import SpecError
from paceline_core.story import events, run_ids, summary
from paceline_core.story.summary import RunSummary

LONGEST = 2000  # Characters shown per message.
CELL_LENGTH = 100
UNKNOWN = "-"
DAMAGED = "Damaged"
COLUMNS = ("NAME", "PHASE", "ID", "STARTED (UTC)", "DURATION", "STEP", "LOSS", "INCIDENTS", "GPU-HOURS")
LIVE_COLUMNS = ("WORKERS", "PROGRESS", "SLOWEST", "REASON")  # Shown if the cluster has a training.
SHOWN_PROBLEMS = 5
SHOWN_ARGUMENTS = 20
FIGURES: dict[str, Callable[[RunSummary], float | None]] = {
    "loss": lambda figures: figures.best_known_loss,
    "step": lambda figures: figures.step,
    "duration": lambda figures: figures.until - figures.started,
    "incidents": lambda figures: figures.incidents,
    "gpu-hours": lambda figures: figures.gpu_seconds,
}


@dataclass(frozen=True)
class Row:
    """One run. `status` is that of its training, if that still exists, and `address` is that of its record."""

    name: str
    uid: str
    namespace: str
    figures: RunSummary | None
    status: dict[str, Any] | None = None
    address: str = ""
    problem: str = ""

    @property
    def phase(self) -> str:
        """Return its training's phase, or else its outcome."""
        if self.status is not None:
            return str(self.status.get("phase", "Pending"))
        return self.figures.result if self.figures else DAMAGED


def list_runs(options: argparse.Namespace) -> int:
    """Print the runs, by default the newest first. Raises SpecError."""
    address = options.address or options.default_storage
    record = RecordAddress.of_address(address, options.run_as_user) if address else None
    if options.address and "://" not in address and not os.path.isdir(address):
        raise SpecError([f"{address}: there is no such folder; give a location such as pvc://CLAIM or s3://BUCKET"])
    api = None
    live: list[Row] = []
    try:
        client = Client(options.namespace, options.context)
        api = client.api
        trainings = map(TrainingInfo, api.trainings_of_all_namespaces()) if options.all_namespaces else client.list()
        live = [_of_training(training, api.namespace) for training in trainings]
    except SpecError as error:
        if record is None or (record.needs_cluster and api is None):
            raise
        if api is not None or options.context or options.namespace:  # A machine without a cluster needs no warning.
            _say(f"warning: the cluster's trainings are not shown: {error}")
    stored = _stored(record, api, options) if record else []
    rows = sorted(_merged(live, stored), key=lambda row: row.figures.started if row.figures else 0.0, reverse=True)
    has_any = bool(rows)
    rows = [row for row in rows if (row.figures.labels if row.figures else {}).items() >= set(options.label or ())]
    rows = _sorted(rows, options.sort, options.reverse) if options.sort else rows[:: -1 if options.reverse else 1]
    differing = arguments.differences([row.figures.command if row.figures else () for row in rows])
    if options.output == "json":
        own = ({name: values[index] for name, values in differing.items()} for index in range(len(rows)))
        print(json_text.dumps([_to_json(row) | {"arguments": each} for row, each in zip(rows, own, strict=True)]))
    elif rows:
        more = dict(list(differing.items())[:SHOWN_ARGUMENTS]) if options.arguments else {}
        if options.sort and options.sort not in FIGURES:
            more[options.sort] = [_shown(row.figures, options.sort) for row in rows]
        _print_table(rows, options.all_namespaces, more)
    elif has_any:
        _say("no run has that label")
    elif record is not None:
        _say(
            f"there are no runs in {record.location.url}"
            + ("" if options.all_namespaces else "; -A also searches its subfolders")
        )
    else:
        where = "the cluster" if options.all_namespaces or api is None else f"namespace {api.namespace}"
        _say(f"there are no trainings in {where}; for deleted ones, give their storage: {own_command()} list STORAGE")
    for row in [row for row in rows if row.problem][:SHOWN_PROBLEMS]:
        _say(f"warning: the record of {row.name} {run_ids.short(row.uid)} cannot be read: {row.problem}")
    if options.address and stored and options.output == "text":
        _say(f"name a run to other commands as {address.rstrip('/')}/ID")
    return 0


def _sorted(rows: Sequence[Row], figure: str, is_reversed: bool) -> list[Row]:
    """Return the rows by a figure. Those without a finite one come last. Raises SpecError if no run has it."""
    names = {name: None for row in rows if row.figures for name in row.figures.reported}
    if rows and figure not in FIGURES and figure not in names:
        raise SpecError([f"--sort {figure}: no run has that figure; use one of {', '.join([*FIGURES, *names][:30])}"])
    read = FIGURES.get(figure, lambda figures: figures.reported.get(figure))

    def key(row: Row) -> tuple[bool, bool, float]:
        if row.figures is None or (value := read(row.figures)) is None:
            return True, True, 0.0
        # The loss of an evaluation and that of the training do not compare.
        return False, figure == "loss" and not evaluation_loss(row.figures.reported), -value if is_reversed else value

    return sorted(rows, key=key)


def _shown(figures: RunSummary | None, name: str) -> str:
    return formatting.figure(figures.reported[name]) if figures and name in figures.reported else UNKNOWN


def _of_training(training: TrainingInfo, namespace: str) -> Row:
    status = training.status
    told = events.of_status(status)
    if told.started is None:  # It has no ledger, as before its first pods.
        told = msgspec.structs.replace(told, started=training.created.timestamp())
    figures = summary.of_events(told, time.time(), status.get("loss"), records.described(training))
    figures = msgspec.structs.replace(figures, reported=status.get("reported", {}))
    if figures.step is None:
        figures = msgspec.structs.replace(figures, step=status.get("step"))
    return Row(training.name, training.uid, training.resource["metadata"].get("namespace", namespace), figures, status)


def _stored(record: RecordAddress, api: Api | None, options: argparse.Namespace) -> list[Row]:
    url = record.location.url
    try:
        with slow_work.announce(f"reading {url}", standard_streams.say):
            runs = record.runs(api, options.all_namespaces)
    except SpecError as error:
        if options.address or api is None:
            raise
        _say(f"warning: past runs are not shown: {error}")
        return []
    # The project's storage may be shared with other namespaces.
    namespace = options.namespace if options.address or api is None else api.namespace
    wanted = (run for run in runs if options.all_namespaces or not namespace or run.namespace in ("", namespace))
    return [
        Row(run.name, run.uid, run.namespace, run.summary, None, f"{url}/{run.folder}", run.problem) for run in wanted
    ]


def _merged(live: Sequence[Row], stored: Sequence[Row]) -> list[Row]:
    """Return each run once. A training's status is newer than its record, but has fewer of the model's figures."""

    def completed(row: Row) -> Row:
        other = by_uid.get(row.uid)
        if other is None or other.figures is None or row.figures is None:
            return replace(row, address=other.address if other else "")
        # The status leaves out a value that is not finite, and may lack the last ones of a training that has ended.
        own, recorded = row.figures.reported, other.figures.reported
        reported = own | recorded if other.figures.result else recorded | own
        loss = row.figures.loss if other.figures.loss is None else other.figures.loss
        return replace(
            row, address=other.address, figures=msgspec.structs.replace(row.figures, reported=reported, loss=loss)
        )

    by_uid = {row.uid: row for row in stored}
    existing = {row.uid for row in live}
    return [*map(completed, live), *(row for row in stored if row.uid not in existing)]


def _print_table(rows: Sequence[Row], has_namespaces: bool, more: Mapping[str, Sequence[str]]) -> None:
    has_live = any(row.status is not None for row in rows)
    table = [[*(["NAMESPACE"] if has_namespaces else []), *COLUMNS, *more, *(LIVE_COLUMNS if has_live else ())]]
    for index, row in enumerate(rows):
        cells = [*([row.namespace or UNKNOWN] if has_namespaces else []), *_cells(row)]
        cells += [values[index] for values in more.values()]
        if has_live:
            status = row.status or {}
            cells += [status.get("workers", {}).get("summary", "")]
            cells += [status.get(name, "") for name in ("progress", "slowestWorker", "reason")]
        table.append(cells)
    table = [[printable(str(cell), CELL_LENGTH) for cell in cells] for cells in table]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    for cells in table:
        print("   ".join(cell.ljust(width) for cell, width in zip(cells, widths, strict=True)).rstrip())
    if any(row.figures and not row.figures.is_own_step for row in rows):
        _say("* counted from the start of the last attempt, because the step at which it resumed is unknown")


def _cells(row: Row) -> list[str]:
    names = [row.name, row.phase, run_ids.short(row.uid) or UNKNOWN]
    figures = row.figures
    if figures is None:
        return names + [UNKNOWN] * (len(COLUMNS) - len(names))
    loss = UNKNOWN if figures.loss is None else f"{figures.loss:.4g}"
    name = evaluation_loss(figures.reported)
    return [
        *names,
        f"{datetime.fromtimestamp(figures.started, UTC):%Y-%m-%d %H:%M}",
        formatting.duration(max(0.0, figures.until - figures.started)),
        UNKNOWN if figures.step is None else f"{figures.step}{'' if figures.is_own_step else '*'}",
        f"{_shown(figures, name)} (eval)" if name else loss,
        f"{figures.incidents}{'+' if figures.may_have_more_incidents else ''}",
        UNKNOWN if figures.gpu_seconds is None else f"{figures.gpu_seconds / 3600:.2f}",
    ]


def _to_json(row: Row) -> dict[str, Any]:
    """Return a row as JSON data. A value that is not known is null."""
    fields = {
        "name": row.name,
        "id": run_ids.short(row.uid) or None,
        "namespace": row.namespace or None,
        "phase": row.phase,
        "exists": row.status is not None,
        "address": row.address or None,
        "problem": row.problem or None,
        "status": {"phase": row.phase} if row.status is None else row.status,
    }
    figures = row.figures
    if figures is None:
        return fields
    return fields | {
        "started": datetime.fromtimestamp(figures.started, UTC).isoformat(timespec="seconds"),
        "seconds": round(max(0.0, figures.until - figures.started), 1),
        "step": figures.step,
        "is_own_step": figures.is_own_step,
        "loss": figures.best_known_loss,
        "training_loss": figures.loss,
        "reported": figures.reported,
        "labels": figures.labels,
        "incidents": figures.incidents,
        "may_have_more_incidents": figures.may_have_more_incidents,
        "gpu_hours": None if figures.gpu_seconds is None else figures.gpu_seconds / 3600,
    }


def _say(text: str) -> None:
    standard_streams.say(printable(text, LONGEST))
