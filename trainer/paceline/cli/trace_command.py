"""`paceline trace`: collect every process's trace and merge them into one file for Perfetto or chrome://tracing."""

import gzip
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from pydantic import ValidationError
from rich.console import Console
from rich.progress import Progress

from paceline.base import json_text
from paceline.base.files import private_writing
from paceline.base.terminal import standard_streams
from paceline.base.terminal.text import printable
from paceline.cli.trace_events import MAX_EVENTS, MergedTrace, TraceAnswer, timeline
from paceline.diagnosis.reports.sources.training_source import CONCURRENCY, PageSource, TrainingSource
from paceline_core.errors import SpecError

SHOWN = 5  # Maximum number of problems to print.
HOW_TO_OPEN = "open it in https://ui.perfetto.dev (the file stays on this machine) or in chrome://tracing"


def trace(source: TrainingSource, output: Path | None) -> None:
    """Write the merged trace and print its path. Raises SpecError."""
    traces, problems = collect(source.processes())
    if not any(answer.spans or answer.updates for answer in traces):
        reasons = problems[:SHOWN] or ["its processes have not reported any steps"]
        raise SpecError([f"{source.name}: {problem}" for problem in reasons])
    for problem in problems[:SHOWN]:
        standard_streams.say(printable(f"skipped: {problem}"))
    if len(problems) > SHOWN:
        standard_streams.say(f"skipped: {len(problems) - SHOWN} more processes")
    merged = timeline(traces, source.name)
    path = output or source.trace_file
    size = write(merged, path, asked=output is not None)
    print(printable(f"{path}: {merged.summary()}, {size / 1e6:.1f} MB"))
    print(HOW_TO_OPEN)


def collect(processes: Sequence[PageSource]) -> tuple[list[TraceAnswer], list[str]]:
    """Fetch the processes' traces concurrently. Return the traces, and an error message for each failed request."""
    traces = []
    problems = []
    console = Console(stderr=True)
    console.quiet = not console.is_terminal  # In rich 14.0, even a disabled bar ends with an empty line.
    bar = Progress(console=console, transient=True, disable=not console.is_terminal)
    with bar as progress, ThreadPoolExecutor(CONCURRENCY) as pool:
        answers = pool.map(_fetch, processes)
        for answer in progress.track(answers, total=len(processes), description="collecting traces"):
            if isinstance(answer, TraceAnswer):
                # Truncate each trace, because all of them are held in memory together.
                traces.append(answer.newest(max(1, 2 * MAX_EVENTS // len(processes))))
            else:
                problems.append(answer)
    return traces, problems


def _fetch(process: PageSource) -> TraceAnswer | str:
    """Return a process's trace, or an error message."""
    try:
        return TraceAnswer.model_validate(process.fetch())
    except SpecError as error:
        return f"{process.replica}: {error}"
    except ValidationError as error:
        return f"{process.replica}: returned an invalid trace: {error.errors()[0]['msg']}"


def write(merged: MergedTrace, path: Path, asked: bool = True) -> int:
    """Write the merged trace with `write_data`."""
    return write_data(json_text.dumps(merged.to_json(), separators=(",", ":")).encode(), path, asked)


def write_data(data: bytes, path: Path, asked: bool) -> int:
    """Write a trace, gzipped if the path ends in .gz, and return its size in bytes. Raises SpecError.

    `asked` means that the user chose the path.
    """
    data = gzip.compress(data, compresslevel=6) if path.suffix == ".gz" else data
    private_writing.write_result(path, data, is_chosen=asked)
    return len(data)
