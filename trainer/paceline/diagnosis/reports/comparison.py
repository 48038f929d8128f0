"""Compare runs side by side: their results, their overlaid curves and the differences in their manifests."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from paceline.diagnosis.reports import formatting, reported_values
from paceline.diagnosis.reports.charts import axes, svg_chart
from paceline.diagnosis.reports.charts.downsampling import Point
from paceline.diagnosis.reports.charts.svg_chart import Bar, Chart, Line
from paceline.diagnosis.reports.sections import Facts, Section
from paceline_core.diagnosis import reported
from paceline_core.diagnosis.attribution import PHASES

MAX_RUNS = 8  # Maximum number of runs; the stylesheet has this many colours.
SAME_RATE = 0.02  # Relative difference below which two rates are reported as equal.


@dataclass(frozen=True)
class ComparedRun:
    """One run in a comparison. `letter` identifies it on the page."""

    letter: str
    name: str
    phase: str
    kind: str
    seconds: float | None
    weights: str | None  # SHA-256 of the weights.
    is_whole: bool  # The run did not resume from a checkpoint, so all of its steps are known.
    facts: Facts

    @property
    def label(self) -> str:
        """Return the run's name, prefixed with its letter."""
        return f"{self.letter}: {self.name}"

    @property
    def steps(self) -> int:
        """Return the total number of steps of all workers."""
        return sum(worker.steps for worker in self.facts.steps.workers.values())

    @property
    def rate(self) -> float | None:
        """Return the combined throughput of all workers, in batches per second."""
        return self.steps / self.facts.steps.seconds if self.steps and self.facts.steps.seconds > 0 else None

    @cached_property
    def losses(self) -> list[Point]:
        """Return the first optimizer's loss in the last attempt, over time."""
        return self.facts.steps.loss_over_time.points("loss")

    @cached_property
    def losses_by_step(self) -> list[Point]:
        """Return the first optimizer's loss in all attempts, without the stretches that a restart has discarded."""
        curves = self.facts.losses if self.facts.losses.is_by_step else self.facts.steps.losses.curves()
        return curves.points("loss")

    @property
    def last_loss(self) -> float | None:
        """Return the final loss, or None if it was not finite or there is none."""
        points = self.losses or self.losses_by_step
        recent = self.facts.status.recent_loss if self.facts.status else None
        return None if self.has_diverged or not points else points[-1].mean if recent is None else recent

    @cached_property
    def values(self) -> dict[str, float | None]:
        """Return the last of each reported value. The runs of earlier releases have them only in their status."""
        of_status = self.facts.status.workers[0].reported if self.facts.status and self.facts.status.workers else {}
        return {
            name: each
            for name, each in (of_status | reported.latest(self.facts.losses.reported)).items()
            if name != "loss"
        }

    @property
    def has_diverged(self) -> bool:
        """Return True if any worker's last loss was not finite."""
        status = self.facts.status
        has_any = self.facts.losses.not_finite > 0
        return status is not None and any(w.loss is None and (w.loss_not_finite or has_any) for w in status.workers)

    @property
    def phases(self) -> dict[str, float]:
        """Return the mean seconds per step of each phase, over all workers."""
        workers = self.facts.steps.workers.values()
        return {phase: sum(worker.phases[phase] for worker in workers) / self.steps for phase in PHASES}


def title(runs: Sequence[ComparedRun]) -> str:
    """Return the runs' names, formatted as `a, b and c`."""
    *others, last = (run.name for run in runs)
    return f"{', '.join(others)} and {last}"


def headline(runs: Sequence[ComparedRun]) -> list[str]:
    """Return a sentence that ranks the runs by their loss, and sentences that compare each with the first."""
    first, *others = runs
    name = reported.evaluation_loss(first.values)
    results = [(run.letter, run.values.get(name) if name else run.last_loss) for run in runs]
    ranked = sorted((value, letter) for letter, value in results if value is not None)
    listed = ", ".join(f"{formatting.figure(value)} in {letter}" for value, letter in ranked)
    sentences = [f"the final {name or 'training loss'} is {listed}"] if ranked else []
    for run in others:
        if first.rate and run.rate:
            ratio = run.rate / first.rate
            factor = "" if abs(ratio - 1) < SAME_RATE else f"{ratio:.2f} times "
            sentences.append(f"{run.letter} processed {factor}as many batches per second as {first.letter}")
        if first.weights and first.weights == run.weights:
            sentences.append(f"the weights of {first.letter} and {run.letter} are the same, bit for bit")
    return [formatting.sentence(text) for text in sentences]


def figures(runs: Sequence[ComparedRun]) -> Section:
    """Return the table of the runs' results."""
    target = max((loss for run in runs if (loss := run.last_loss) is not None), default=None)
    rows: list[tuple[str, list[str]]] = [
        ("result", [run.phase for run in runs]),
        *((name, [_figure(run, name) for run in runs]) for name in _names(runs)),
        (
            "final loss",
            [formatting.figure(run.last_loss) if run.losses_by_step or run.has_diverged else "" for run in runs],
        ),
        ("update", [run.kind for run in runs]),
        ("time", [formatting.duration(run.seconds) for run in runs]),
        ("updates", [_updates(run.facts) for run in runs]),
        *_restarts(runs),
        ("batches per second", [f"{run.rate:.1f}" if run.rate else "" for run in runs]),
        ("step time", [formatting.duration(_step(run)) for run in runs]),
        (f"time to a loss of {target or 0:.4g}", [formatting.duration(_until(run, target)) for run in runs]),
        ("goodput", [_goodput(run.facts) for run in runs]),
        ("made the others wait", [_waited_for(run.facts) for run in runs]),
        ("weights (SHA-256)", [(run.weights or "")[:12] for run in runs]),
    ]
    filled = [(name, *values) for name, values in rows if any(values)]
    note = "" if target is None else "The final loss is a mean over the last steps of all workers."
    return Section("Results", head=("", *(run.label for run in runs)), rows=filled, note=note)


def losses(runs: Sequence[ComparedRun]) -> Section | None:
    """Return charts of the loss by step and, for runs without a restart, over time. Return None without a loss."""
    by_step = [(run, run.losses_by_step) for run in runs if run.losses_by_step]
    if not by_step:
        return None
    first = min(points[0].time for _, points in by_step)
    last = max(points[-1].time for _, points in by_step)
    repeated = [stretch for run, _ in by_step for stretch in run.facts.losses.repeated]
    charts = [_curves("By step", by_step, axes.steps(max(0.0, first - 1), last), "steps", repeated)]
    if all(run.is_whole and run.losses for run, _ in by_step):
        seconds = max(run.facts.steps.seconds for run, _ in by_step) or 1.0
        over_time = [(run, run.losses) for run, _ in by_step]
        charts.append(_curves("Over time", over_time, axes.durations(seconds, ticks=10, exact=True), "s"))
    unclear = [run.letter for run, _ in by_step if run.facts.losses.is_by_step and not run.facts.losses.has_own_steps]
    note = f"The script's own steps are not known for {', '.join(unclear)}, so the steps of all attempts are counted."
    return Section("Loss", charts=charts, note=note if unclear else "")


def reported_curves(runs: Sequence[ComparedRun]) -> Section | None:
    """Return a chart of each reported value with a line for each run, or None if there are no such values."""
    curves = {(run.label, _style(run)): run.facts.losses.reported for run in runs}
    charts = reported_values.charts(_names(runs), curves)
    return Section(reported_values.TITLE, charts=charts, style="loss") if charts else None


def _measured_differences(runs: Sequence[ComparedRun]) -> list[tuple[str, ...]]:
    """Return a row for each setting that was measured to differ, wherever the script gets it from."""
    rates = [max((each.greatest for each in run.facts.losses.points("learning rate")), default=0.0) for run in runs]
    settings = {"highest learning rate": rates, "samples per step": list(map(_samples_per_step, runs))}
    return [
        (f"{label} (measured)", *(f"{value:.4g}" if value else "unknown" for value in values))
        for label, values in settings.items()
        if min(filter(None, values), default=0.0) < (1 - SAME_RATE) * max(values)
    ]


def phases(runs: Sequence[ComparedRun]) -> Section | None:
    """Return the breakdown of each run's step time by phase, or None if no run made a step."""
    with_steps = [run for run in runs if run.steps]
    if not with_steps:
        return None
    bars = [Bar(run.letter, run.phases, formatting.duration(_step(run))) for run in with_steps]
    legend = {phase: phase for phase in PHASES if any(bar.parts[phase] > 0 for bar in bars)}
    chart = svg_chart.rows("Mean of all workers' steps", bars, formatting.duration, legend)
    return Section("Phases of a step", charts=[chart])


def differences(runs: Sequence[ComparedRun], rows: Sequence[tuple[str, ...]], note: str) -> Section:
    """Return the table of the fields and facts in which the runs differ."""
    title = "What differs"
    rows = [*_measured_differences(runs), *rows]
    if not rows:
        return Section(title, "Nothing that is recorded.", note=note)
    return Section(title, head=("field", *(run.label for run in runs)), rows=rows, note=note, style="stacked")


def _curves(
    caption: str,
    curves: Sequence[tuple[ComparedRun, list[Point]]],
    across: axes.Scale,
    unit: str,
    repeated: Sequence[tuple[float, float]] = (),
) -> Chart:
    means = [p.mean for _, points in curves for p in points]
    lines = [Line(run.label, _style(run), points) for run, points in curves]
    return svg_chart.lines(
        caption, across, axes.values(min(means), max(means)), lines, "{:.4g}".format, unit, repeated=repeated
    )


def _step(run: ComparedRun) -> float | None:
    return sum(w.wall for w in run.facts.steps.workers.values()) / run.steps if run.steps else None


def _until(run: ComparedRun, target: float | None) -> float | None:
    """Return the seconds until the mean loss first reached `target`, or None if it never did or the run resumed."""
    if not run.is_whole:
        return None
    return next((p.time for p in run.losses if target is not None and p.mean <= target), None)


def _style(run: ComparedRun) -> str:
    return f"w{ord(run.letter) - ord('A')}"


def _samples_per_step(run: ComparedRun) -> float:
    workers = run.facts.status.workers if run.facts.status else ()
    return sum((each.samples_a_second or 0.0) * sum(each.phases.values()) for each in workers)


def _names(runs: Sequence[ComparedRun]) -> list[str]:
    return list(reported.ordered({name: None for run in runs for name in run.values}))


def _figure(run: ComparedRun, name: str) -> str:
    return formatting.figure(run.values[name]) if name in run.values else ""


def _updates(facts: Facts) -> str:
    if facts.status is None:
        return f"{facts.step:,}" if facts.step else ""
    return f"{facts.status.updates:,}" + ("" if facts.status.has_own_steps else " in its last attempt")


def _restarts(runs: Sequence[ComparedRun]) -> list[tuple[str, list[str]]]:
    """Return the rows of the attempts and the repeated steps, if any run has restarted."""
    figures = [dict(formatting.restarts(run.facts.goodput)) for run in runs]
    labels = dict.fromkeys(label for each in figures for label in each)
    return [(label, [each.get(label, "") for each in figures]) for label in labels]


def _goodput(facts: Facts) -> str:
    spent = facts.goodput
    return f"{spent.productive / spent.seconds:.0%}" if spent and spent.seconds > 0 else ""


def _waited_for(facts: Facts) -> str:
    if facts.named is not None:
        return f"worker-{facts.named}"
    known = facts.status and formatting.has_no_straggler(facts.strategy, len(facts.status.workers), facts.steps.rounds)
    return "nobody" if known else ""
