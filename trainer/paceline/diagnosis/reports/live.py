"""The live page of a running training, with the report's charts for the data so far."""

from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any

from paceline.diagnosis.reports import code_sections, formatting, heat_map, rendering, reported_values, sections
from paceline.diagnosis.reports.code_profile import CodeView
from paceline.diagnosis.reports.loss_curves import LossCurves
from paceline.diagnosis.reports.sections import Facts, Section
from paceline.diagnosis.reports.step_history import Drawn
from paceline.diagnosis.reports.steps_csv import WorkerSteps
from paceline.diagnosis.reports.story import story_section
from paceline_core.spec import TrainingSpec
from paceline_core.status import GoodputStatus, Status, WorkerStatus
from paceline_core.story.story import Story

HERE = ("training", "finished", "ended")  # The states in which a worker counts as present.


def page(
    spec: TrainingSpec | None,
    status: Status,
    drawn: Drawn,
    logs: Sequence[str],
    code: Sequence[CodeView] = (),
    notice: str = "",
    *,
    program: str = "",
    losses: LossCurves | None = None,
    story: Story | None = None,
    run_id: str = "",
) -> str:
    """Render the live page as HTML.

    `logs` names the processes whose logs the page offers. An observed job has a `program` instead of a `spec`.
    `losses` replace those in `drawn`, which begin with the current attempt. `story` has the ledger and the
    earlier attempts.
    """
    steps = drawn.curves
    steps.workers = {w.worker: _newest(w) for w in status.workers if w.step_seconds is not None}
    strategy = spec.mode if spec else status.strategy
    losses = losses or steps.losses.curves()
    goodput = story.goodput if story and story.ledger.starts else status.goodput
    has_history = story is not None and (story.attempt_count > 1 or bool(story.costs or story.other_restarts))
    facts = Facts(strategy, status, goodput, steps, losses, is_now=True, code=code, is_observed=spec is None)
    leading = sections.leading(facts)
    return rendering.render(
        rendering.LIVE,
        name=program or status.training,
        kind=(f"run {run_id}, " if run_id else "")
        + (formatting.size(spec) if spec else formatting.observed_size(status)),
        phase=formatting.phase(status),
        tone=_tone(status),
        headline=[formatting.sentence(text) for text in (*_headline(status, drawn.quiet_seconds), notice) if text],
        tiles=list(_tiles(status, goodput)),
        story=story_section.section(story, has_all_steps=True, is_live=True) if story and has_history else None,
        sections=[*leading, *filter(None, _sections(facts))],
        lead=len(leading),
        logs=logs,
        is_observed=facts.is_observed,
        bins=formatting.duration(steps.curves.width),
        made=f"{datetime.now().astimezone():%H:%M:%S %Z}",
    )


def _sections(facts: Facts) -> Iterator[Section | None]:
    yield sections.account(facts)
    if facts.steps.workers or facts.losses.curves:
        yield sections.loss(facts)
    if facts.steps.workers:
        yield reported_values.section(facts)
        yield sections.waiting(facts)
        yield heat_map.section(facts)
        yield sections.phases(facts)
        yield code_sections.costly_lines(facts)
        yield code_sections.flame_graphs(facts)
        if facts.mode.knobs.rejects_late:
            if sections.has_curves(facts, "staleness"):
                curves, cut = sections.over_time(facts, "staleness", "By worker, over time")
                yield Section("Staleness", "A gradient's age, in updates.", [curves], note=cut)
            yield sections.rejections(facts)
    yield sections.time_spent(facts.goodput, "Available after the first update.")


def _newest(worker: WorkerStatus) -> WorkerSteps:
    """Estimate a worker's totals, assuming that all its steps were like its most recent ones."""
    steps = max(1, worker.applied + worker.rejected)
    phases = Counter({phase: seconds * steps for phase, seconds in worker.phases.items()})
    return WorkerSteps(
        steps,
        sum(phases.values()),
        lag=worker.lag_seconds or 0.0,
        phases=phases,
        rejected=Counter(worker.rejected_by_reason),
    )


def _headline(status: Status, quiet: float | None) -> list[str]:
    sentences = [formatting.missing(status) or formatting.phase(status)]
    gone = [w.name for w in status.workers if w.away or w.state == "lost"]
    if gone:
        sentences.append(f"not connected: {', '.join(gone[:5])}{', ...' if len(gone) > 5 else ''}")
    sentences += formatting.sentences(formatting.diagnosis_of(status))
    sentences += [
        f"{w.name} is {' and '.join(w.verdicts)}" for w in status.workers if w.verdicts and not status.verdict
    ]
    if status.is_stalled:
        sentences.append("no recent update" if quiet is None else f"no update for {formatting.duration(quiet)}")
    if not (status.version or status.missing or status.finished):
        sentences.append("no update yet")
    if status.version and len(sentences) == 1:
        sentences.append(formatting.nobody(status.strategy, len(status.workers), status.rounds))
    return sentences + formatting.own_progress(status, status.finished) + status.shortfalls + formatting.health(status)


def _tone(status: Status) -> str:
    if any(w.away or w.state == "lost" for w in status.workers) or status.health_warnings:
        return "bad"
    if status.findings or any(w.verdicts for w in status.workers) or status.is_stalled:
        return "warn"
    return "plain" if status.missing or not status.version else "good"


def _tiles(status: Status, goodput: GoodputStatus | None) -> Iterator[tuple[str, Any]]:
    """Yield the headline figures as (label, value)."""
    yield formatting.updates(status)
    if status.updates_a_second is not None:
        yield "updates per second", f"{status.updates_a_second:.3g}"
    if samples := sum(w.samples_a_second or 0.0 for w in status.workers if w.state == "training"):
        yield "samples per second", f"{samples:,.0f}" if samples >= 100 else f"{samples:.3g}"
    yield from formatting.learning(status.workers, formatting.figure)
    yield "workers", f"{sum(w.shown_state in HERE for w in status.workers)} of {len(status.workers)}"
    if status.eta_seconds:
        yield "left", formatting.time_left(status.eta_seconds).removesuffix(" left")
    if goodput and goodput.seconds > 0:
        yield "goodput", f"{goodput.productive / goodput.seconds:.0%}"
    yield from formatting.restarts(goodput)
    if status.checkpoint and status.checkpoint.step is not None:
        yield "saved", f"step {status.checkpoint.step:,}"
