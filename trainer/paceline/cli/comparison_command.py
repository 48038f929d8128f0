"""`paceline report A B`: compare runs side by side on one HTML page."""

from collections.abc import Sequence
from datetime import datetime
from pathlib import Path

from paceline import __version__
from paceline.base.manifest.nodes import BadYaml
from paceline.base.manifest.scripts import to_yaml
from paceline.base.terminal.text import printable
from paceline.cli import report_command
from paceline.client import repetition
from paceline.diagnosis.reports import code_sections, comparison, formatting, rendering, what_ran
from paceline.diagnosis.reports.comparison import ComparedRun
from paceline.diagnosis.reports.manifest_differences import differences
from paceline.diagnosis.reports.sections import Section
from paceline.diagnosis.reports.sources.run_folders import Run
from paceline.diagnosis.reports.story import run_story
from paceline_core.errors import SpecError
from paceline_core.manifest.secret_values import HIDDEN, PLACEHOLDER
from paceline_core.result import Result
from paceline_core.story import run_ids

PAGE = "comparison.html"


def compare(runs: Sequence[Run], output: Path | None) -> None:
    """Write the comparison page and print its path. Raises SpecError."""
    if len(runs) > comparison.MAX_RUNS:
        raise SpecError([f"cannot compare {len(runs)} runs: the maximum is {comparison.MAX_RUNS}"])
    report_command.write(page(runs), runs[0].folder / PAGE, output)


def page(runs: Sequence[Run]) -> str:
    """Render the comparison page as HTML. Raises SpecError."""
    compared = [_read(run, chr(ord("A") + number)) for number, run in enumerate(runs)]
    sections = [
        _differences(runs, compared),
        comparison.figures(compared),
        comparison.reported_curves(compared),
        comparison.losses(compared),
        comparison.phases(compared),
        *(code_sections.grown_lines(compared[0], run) for run in compared[1:]),
    ]
    return rendering.render(
        rendering.COMPARISON,
        name=comparison.title(compared),
        kind="",
        phase="compared",
        tone="plain",
        headline=comparison.headline(compared),
        tiles=(),
        sections=[section for section in sections if section is not None],
        made=f"{datetime.now().astimezone():%Y-%m-%d %H:%M %Z}",
        version=__version__,
    )


def _differences(runs: Sequence[Run], compared: Sequence[ComparedRun]) -> Section:
    """Return the table of what differs in the runs' manifests, code and software."""
    descriptions = [run.description() for run in runs]
    documents = [repetition.as_submitted(each) if each else None for each in descriptions]
    notes = []
    if all(documents):
        manifests = [to_yaml(document) for document in documents if document]
        if any(HIDDEN in text or PLACEHOLDER.search(text) for text in manifests):
            notes.append("Secrets and the values of --env are not recorded, so they may differ too.")
    else:
        manifests = [run.written() for run in runs]
        pairs = zip(compared, descriptions, documents, strict=True)
        if unknown := [run.letter for run, described, document in pairs if described and not document]:
            notes.append(f"The command and the image of {' and '.join(unknown)} are unknown.")
    try:
        rows = differences(manifests)
    except BadYaml as error:
        raise SpecError([f"the manifests cannot be compared: {error}"]) from None
    if all(descriptions):
        rows += what_ran.differences([each for each in descriptions if each])
    return comparison.differences(compared, rows, " ".join(notes))


def _read(run: Run, letter: str) -> ComparedRun:
    snapshot = run.snapshot()
    result = run.result() or Result()
    training = report_command.training_of(run)
    name = Path(run.name).resolve().name
    if (described := run.description()) and described.uid:
        name = f"{result.training} {run_ids.short(described.uid)}"
    return ComparedRun(
        letter,
        printable(name),
        snapshot.phase,
        formatting.size(training.spec) if training else "",
        result.duration_seconds,
        result.weights_sha256,
        result.resumed_from is None and not result.full_restarts,
        report_command.facts_of(snapshot, result, training, run, run_story.read(run.folder, run.name, result)),
    )
