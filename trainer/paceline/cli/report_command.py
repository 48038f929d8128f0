"""`paceline report`: render a run as one HTML page that needs neither a network nor JavaScript."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from paceline import __version__
from paceline.base.files import bounded_reading, private_writing
from paceline.base.manifest.redaction import redacted
from paceline.base.manifest.scripts import to_yaml
from paceline.base.terminal import standard_streams
from paceline.base.terminal.text import printable, printable_lines
from paceline.diagnosis.reports import (
    code_sections,
    formatting,
    heat_map,
    loss_curves,
    machine,
    rendering,
    reported_values,
    sections,
    steps_csv,
    what_ran,
)
from paceline.diagnosis.reports.evidence import tables
from paceline.diagnosis.reports.loss_curves import LossCurves
from paceline.diagnosis.reports.sections import Facts, Section
from paceline.diagnosis.reports.sources.run_folders import ObservedRun, Run
from paceline.diagnosis.reports.sources.training_source import Snapshot
from paceline.diagnosis.reports.story import run_story, story_losses, story_section
from paceline_core import modes
from paceline_core.errors import SpecError
from paceline_core.result import Failure, Restart, Result
from paceline_core.spec import DistributedTraining
from paceline_core.status import GoodputStatus
from paceline_core.story import run_ids
from paceline_core.story.events import REPLACED
from paceline_core.story.story import Story

PAGE = "report.html"
MANIFEST_LINES = 5000
LOG_LINES = 40
UNFINISHED = ("Pending", "Starting", "Running", "Restarting", "Suspended")
TONES = {"Succeeded": "good", "Failed": "bad", "Interrupted": "plain", "Unknown": "bad"}


def report(run: Run, output: Path | None) -> None:
    """Write the report and print its path. Raises SpecError."""
    text, unreadable = page(run)
    if unreadable > 1:  # One partial line is normal for a killed run.
        standard_streams.say(printable(f"{run.folder / steps_csv.FILE}: {unreadable:,} lines cannot be read"))
    write(text, run.folder / PAGE, output)


def write(text: str, default: Path, output: Path | None) -> None:
    """Write a page to `output`, or by default to `default`, and print its path. Raises SpecError."""
    path = output or default
    data = text.encode()
    private_writing.write_result(path, data, is_chosen=output is not None)
    print(printable(f"{path}: {len(data) / 1e3:.0f} kB; open it in a browser"))


def page(run: Run) -> tuple[str, int]:
    """Return the report's HTML and the number of unreadable lines in steps.csv."""
    snapshot = run.snapshot()
    result = run.result() or Result()
    training = training_of(run)
    name = result.training or (training.metadata.name if training else Path(run.name).name)
    story = run_story.read(run.folder, name, result)
    facts = facts_of(snapshot, result, training, run, story)
    kind = formatting.size(training.spec) if training else ""
    if isinstance(run, ObservedRun):
        name = run.program() or name
        kind = formatting.observed_size(facts.status)
    is_downloaded = _is_downloaded(run, result)
    if (described := run.description()) and described.uid:
        kind = ", ".join(filter(None, (f"run {run_ids.short(described.uid)}", kind)))
    leading = sections.leading(facts) if facts.steps.workers else []
    text = rendering.render(
        rendering.REPORT,
        name=name,
        kind=kind,
        phase=snapshot.phase,
        tone=_tone(snapshot, facts),
        headline=_headline(snapshot, facts, result),
        tiles=_tiles(facts, has_restarted=is_downloaded and bool(result.full_restarts)),
        story=story_section.section(story, has_all_steps=not is_downloaded),
        failure=_failure(run, result.error),
        lead=len(leading),
        sections=[
            *leading,
            *filter(None, [sections.account(facts)]),
            *_sections(snapshot, facts),
            *tables.sections(run.evidence()),
            *_machine(run, facts),
        ],
        environment=_environment(run, result, training),
        manifest=_manifest(run),
        bins=formatting.duration(facts.steps.curves.width),
        points=facts.steps.curves.most,
        unreadable=facts.steps.unreadable,
        made=f"{datetime.now().astimezone():%Y-%m-%d %H:%M %Z}",
        version=__version__,
    )
    return text, facts.steps.unreadable


def facts_of(snapshot: Snapshot, result: Result, training: DistributedTraining | None, run: Run, story: Story) -> Facts:
    """Collect the data for a run's report. Raises SpecError."""
    status = snapshot.status
    strategy = status.strategy if status else result.strategy or (training.spec.mode if training else "unknown")
    size = len(status.workers) if status else None
    if training and not training.spec.runs_command:
        size = training.spec.world_size
    steps = steps_csv.read(run.folder, size, modes.mode(strategy).knobs.measures_lag, story.outages)
    goodput = snapshot.goodput or (status.goodput if status else None)
    losses = _losses(run, story, steps, _is_downloaded(run, result))
    return Facts(
        strategy,
        status,
        goodput,
        steps,
        losses,
        code=run.code(),
        is_observed=isinstance(run, ObservedRun),
        step=story.ledger.step,
    )


def _losses(run: Run, story: Story, steps: steps_csv.StepCurves, is_downloaded: bool) -> LossCurves:
    """Return the curves of all attempts, with a mark for each process that was replaced."""
    last = max((attempt.number for attempt in story.attempts), default=0)
    logged = replace(steps.losses.curves(), has_own_steps=story.has_own_steps(last))
    archived = list(steps_csv.archived_losses(run.folder, story.has_own_steps))
    stored = loss_curves.stored(run.folder)
    if stored is not None and not stored.is_by_step and (archived or not (logged.begin or stored.restarts)):
        stored = None  # The step log has the same steps, with their numbers.
    curves = loss_curves.joined(*archived, stored or logged)
    whole = story_losses.of_story(story)
    if is_downloaded and whole.workers:
        # A record has only the recent steps of its last attempt, and gets them now and then.
        is_incomplete = whole.restarts or not logged.workers or logged.begin > whole.begin or logged.end < whole.end
        others = (each for each in logged.curves if (each.quantity, each.optimizer) != ("loss", 1))
        if is_incomplete:
            curves = replace(whole, curves=(*whole.curves, *(others if whole.has_own_steps else ())))
    curves = replace(curves, reported=whole.reported or curves.reported)
    spans = {attempt.number: attempt.spans for attempt in story.attempts if attempt.spans}
    replaced = (cost.incident for cost in story.costs if cost.incident.action == REPLACED)
    return curves.with_restarts(
        story_losses.step_at(spans[each.attempt], each.time) for each in replaced if each.attempt in spans
    )


def _is_downloaded(run: Run, result: Result) -> bool:
    return not (result.folder or isinstance(run, ObservedRun)) and run.result() is not None


def _sections(snapshot: Snapshot, facts: Facts) -> list[Section]:
    code = list(filter(None, (code_sections.costly_lines(facts), code_sections.flame_graphs(facts))))
    if not facts.steps.workers:
        earlier = list(
            filter(None, (sections.loss(facts) if facts.losses.curves else None, reported_values.section(facts)))
        )
        has_ended = snapshot.phase not in UNFINISHED
        return [
            sections.without_steps(facts, snapshot.phase, has_ended),
            *earlier,
            sections.time_spent(facts.goodput),
            *code,
        ]
    candidates = [
        sections.loss(facts),
        reported_values.section(facts),
        sections.waiting(facts),
        heat_map.section(facts),
        *code,
        sections.time_spent(facts.goodput),
        sections.phases(facts),
        sections.staleness(facts),
        sections.rejections(facts),
        sections.strategies(facts),
    ]
    return [section for section in candidates if section is not None]


def _machine(run: Run, facts: Facts) -> list[Section]:
    steps = facts.steps
    if not steps.began or steps.seconds <= 0:
        return []
    colours = {f"worker-{worker}": sections.colour_of(worker, facts) for worker in steps.workers}
    section = machine.section(run.folder, steps.began, steps.seconds, colours)
    return [] if section is None else [section]


def _headline(snapshot: Snapshot, facts: Facts, result: Result) -> list[str]:
    """Summarize the run in a few sentences."""
    seconds = result.duration_seconds
    after = "" if seconds is None else f" after {formatting.duration(seconds)}"
    sentences = [f"{snapshot.phase}{after}" + (f": {snapshot.message}" if snapshot.message else "")]
    sentences += formatting.health(facts.status) if facts.status else []
    if facts.status is not None:
        sentences += formatting.own_progress(facts.status, has_ended=snapshot.phase not in UNFINISHED)
    if restarts := result.full_restarts:
        sentences.append(
            _restart_note(
                restarts, is_local=bool(result.folder), is_unmodified=bool(facts.status and facts.status.native)
            )
        )
    found = formatting.diagnosis_of(facts.status, past=True) if facts.status else []
    sentences += [] if result.failure else formatting.sentences(found)
    if not facts.waits_for_all and facts.status:
        sentences += [f"{w.name} was {' and '.join(w.verdicts)}" for w in facts.status.workers if w.verdicts]
        sentences.append(formatting.nobody(facts.strategy, len(facts.status.workers), 0, past=True))
    elif facts.steps.rounds and not (found or result.failure):
        sentences.append(formatting.nobody(facts.strategy, len(facts.steps.workers), facts.steps.rounds, past=True))
    if facts.status:
        sentences += facts.status.shortfalls
        sentences += [quarantine.message for quarantine in facts.status.quarantined]
    return [formatting.sentence(text) for text in sentences]


def _restart_note(restarts: Sequence[Restart], is_local: bool, is_unmodified: bool) -> str:
    """Explain that the page shows only the steps since the last full restart."""
    since = "the script's start" if is_unmodified else "the beginning"
    since = f"step {step:,}" if (step := restarts[-1].step) else since
    times = formatting.counted(len(restarts), "time")
    earlier = f"; earlier steps are in attempt-{len(restarts)}" if is_local else ""
    return f"all processes were restarted {times}: step statistics cover the last attempt, from {since}{earlier}"


def _tone(snapshot: Snapshot, facts: Facts) -> str:
    tone = TONES.get(snapshot.phase, "plain")
    status = facts.status
    is_unhealthy = status is not None and bool(status.health_warnings or status.quarantined)
    is_slow = facts.named is not None or bool(status and status.overall_findings)
    return "warn" if tone == "good" and (is_slow or is_unhealthy) else tone


def _tiles(facts: Facts, has_restarted: bool) -> list[tuple[str, str]]:
    """Return the headline figures as (label, value)."""
    status = facts.status
    if status is None:
        steps = facts.step or sum(worker.steps for worker in facts.steps.workers.values())
        return [("steps", f"{steps:,}"), *_goodput_tiles(facts.goodput, has_restarted)]
    tiles = [formatting.updates(status)]
    if facts.steps.seconds > 0:
        updates = max(0, status.version - facts.steps.before)
        tiles.append(("updates per second", f"{updates / facts.steps.seconds:.1f}"))
    tiles += formatting.learning(status.workers, formatting.figure)
    if status.recent_loss is not None:  # The figure by which `list` and a comparison rank the run.
        tiles.append(("mean loss of the last steps", formatting.figure(status.recent_loss)))
    reported = status.workers[0].reported
    tiles += [(name, formatting.figure(value)) for name, value in reported.items() if name != "loss"][:4]
    tiles += _goodput_tiles(facts.goodput, has_restarted)
    if any(w.rejected for w in status.workers):
        tiles.append(("rejected", f"{sum(w.rejected for w in status.workers):,}"))
    return tiles


def _goodput_tiles(spent: GoodputStatus | None, has_restarted: bool) -> list[tuple[str, str]]:
    if spent is None or spent.seconds <= 0:
        return []
    # A report that a release without records has saved has no ledger.
    label = "goodput of the last attempt" if has_restarted and not spent.attempts else "goodput"
    return [(label, f"{spent.productive / spent.seconds:.0%}"), *formatting.restarts(spent)]


def _failure(run: Run, error: Failure | None) -> Mapping[str, Any] | None:
    """Return the failure's details, with the log tail of the replica that failed first."""
    if error is None:
        return None
    return {
        "replica": error.replica,
        "message": error.message,
        "traceback": error.traceback,
        "victims": ", ".join(error.victims),
        "log": _tail(run.folder, f"logs/{Path(error.replica).name}.log"),
        "lines": LOG_LINES,
    }


def _tail(folder: Path, name: str) -> str:
    try:
        return printable_lines(bounded_reading.end(folder, name), LOG_LINES)
    except SpecError as error:
        return str(error)


def _environment(run: Run, result: Result, training: DistributedTraining | None) -> Sequence[tuple[str, str]]:
    machine = result.machine
    cpus = machine.get("cpus")
    values = {
        "run folder": printable(run.name),
        "started": result.started,
        "transport": training.spec.security.transport if training else None,
        "CPUs": f"{cpus:g}" if isinstance(cpus, float) else cpus,
        "Python": machine.get("python"),
        "torch": machine.get("torch"),
        "Paceline": __version__,
        "reproduces": result.replay_of,
        "resumed from": result.resumed_from,
        "weights (SHA-256)": result.weights_sha256,
    }
    described = run.description()
    return [
        (name, str(value))
        for name, value in (values | (what_ran.facts(described) if described else {})).items()
        if value
    ]


def training_of(run: Run) -> DistributedTraining | None:
    """Return the run's parsed manifest, or None if this version cannot read it."""
    try:
        return run.training()
    except SpecError:
        return None


def _manifest(run: Run) -> str:
    if isinstance(run, ObservedRun):
        return ""
    try:
        described = run.description()
        text = to_yaml(described.manifest) if described and described.manifest else run.written()
        return printable_lines(redacted(text), MANIFEST_LINES)
    except SpecError as error:
        return str(error)
