"""Pure functions that build a report's sections from text, charts and tables.

Except for `account`, `time_spent` and `without_steps`, they need a run with at least one step.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import compress, groupby

from paceline.diagnosis.reports import account_text, formatting, loss_curves
from paceline.diagnosis.reports.charts import axes, svg_chart
from paceline.diagnosis.reports.charts.downsampling import Point
from paceline.diagnosis.reports.charts.svg_chart import Bar, Chart, Line
from paceline.diagnosis.reports.code_profile import CodeView
from paceline.diagnosis.reports.loss_curves import LossCurves
from paceline.diagnosis.reports.status_answer import selection
from paceline.diagnosis.reports.steps_csv import StepCurves, WorkerSteps
from paceline_core import modes
from paceline_core.diagnosis import advice
from paceline_core.diagnosis.attribution import PHASES, own_seconds
from paceline_core.modes import Mode
from paceline_core.status import GoodputStatus, Status

COLOURS = 8  # Number of worker colours in the stylesheet.
WORST = 3  # Workers that keep their own line when there are more workers than colours.
MAX_ROWS = 20
NEARLY_ALL = 0.98
CUT_AT = 3.0  # With extreme outliers, the y axis ends at this multiple of the NEARLY_ALL quantile.
COLUMNS = 60  # Maximum columns in a histogram.
TONES = {"training": "good", "lost": "bad", "not connected": "bad"}  # worker state -> tone


@dataclass(frozen=True)
class Section:
    """One section of a page."""

    title: str
    text: str = ""
    charts: Sequence[Chart] = ()
    head: Sequence[str] = ()
    rows: Sequence[Sequence[str]] = ()
    note: str = ""
    tones: Sequence[str] = ()  # One per row; it sets the colour of the row's first cell.
    style: str = ""  # A CSS class.


@dataclass(frozen=True)
class Facts:
    """The data about one run from which the sections are built."""

    strategy: str
    status: Status | None
    goodput: GoodputStatus | None
    steps: StepCurves
    losses: LossCurves = field(default_factory=LossCurves)  # These cover the earlier attempts too.
    is_now: bool = False  # The run is live, so `steps` reflects only each worker's recent steps.
    code: Sequence[CodeView] = ()
    is_observed: bool = False  # The job ran under `paceline observe`, so it has no strategy.
    step: int = 0  # The last one in the ledger.

    @property
    def mode(self) -> Mode:
        """Return the update mode."""
        return modes.mode(self.strategy)

    @property
    def waits_for_all(self) -> bool:
        """Return True if each update waits for all workers."""
        return self.mode.knobs.waits_for_all

    @property
    def named(self) -> int | None:
        """Return the rank of the straggler, or else of the only slow worker, or None."""
        if self.status is None:
            return None
        if verdict := self.status.verdict if self.is_now else self.status.overall_verdict:
            return verdict.worker
        slow = [w.worker for w in self.status.workers if w.verdicts]
        return slow[0] if len(slow) == 1 else None

    @property
    def is_alone(self) -> bool:
        """Return True if the run has a single worker."""
        return self.status is not None and len(self.status.workers) == 1

    @property
    def can_reject(self) -> bool:
        """Return True if gradients can be rejected in this run: it has parameter servers, or some were rejected."""
        return not self.mode.ring or any(totals.rejected for totals in self.steps.workers.values())

    @cached_property
    def worst_first(self) -> list[tuple[int, WorkerSteps]]:
        """Return the workers by descending lag, then by descending time spent on their own work."""
        return sorted(self.steps.workers.items(), key=lambda item: (-item[1].lag, -_own(item[1])))


def account(facts: Facts) -> Section | None:
    """Return the table of where a step's time goes, or None if the run has no account."""
    if facts.status is None or (whole := facts.status.account) is None:
        return None
    entries = account_text.shown(whole)
    rows = [(f"{each.share:.0%}", each.phase, each.resource, account_text.function(each)) for each in entries]
    if (rest := round(1 - sum(each.share for each in entries), 2)) > 0:
        rows.append((f"{rest:.0%}", "smaller entries", "", ""))
    steps = max((worker.step for worker in facts.status.workers), default=0)
    text = formatting.sentence(account_text.headline(whole, steps, facts.goodput))
    head = ("share", "phase", "resource", "function")
    return Section("Account of a step", text, head=head, rows=rows, note=" ".join(whole.notes), style="account")


def waiting(facts: Facts) -> Section | None:
    """Return the straggler section, or None for a single worker.

    It shows each worker's lag or, if updates do not wait for all workers, the time that its own work takes.
    """
    if facts.is_alone:
        return None
    if not facts.waits_for_all:
        return _own_work(facts)
    title = "Stragglers"
    steps = facts.steps
    total = sum(totals.lag for totals in steps.workers.values())
    if not steps.rounds or total <= 0:
        return Section(title, "Nobody." if steps.rounds else "No step was recorded for all workers.")
    bars = [
        Bar(
            f"worker-{w}",
            {"lag": totals.lag},
            f"{formatting.duration(totals.lag)}, {totals.lag / total:.0%}",
            w == facts.named,
            colour_of(w, facts),
        )
        for w, totals in facts.worst_first[:MAX_ROWS]
    ]
    caption = "Mean of recent steps" if facts.is_now else f"Sum over {steps.rounds:,} steps"
    summed = svg_chart.rows(caption, bars, formatting.duration)
    curves, cut = over_time(facts, "lag", "Per step, over time")
    text = "A worker's lag is how much less than the median it waited in a step: the others waited for it."
    if facts.is_now and not facts.mode.ring:
        text = "A worker's lag is how long after the median its gradient arrives: the others wait for it."
    charts = [summed, curves] if has_curves(facts, "lag") else [summed]
    return Section(title, text, charts, note=f"{_other_shares(facts)}{_not_shown(facts)}{cut}")


def _own_work(facts: Facts) -> Section:
    """Return a section that ranks the workers by the time that their own work takes."""
    title = "Slowest workers"
    bars = [
        Bar(f"worker-{w}", {"compute": _own(totals)}, f"{formatting.duration(_own(totals))} per step", w == facts.named)
        for w, totals in facts.worst_first[:MAX_ROWS]
    ]
    chart = svg_chart.rows(_mean_of(facts), bars, formatting.duration)
    text = "A worker's own work is the part of a step that does not depend on other processes."
    return Section(title, text, [chart], note=_not_shown(facts))


def without_steps(facts: Facts, phase: str, has_ended: bool) -> Section:
    """Explain why there is no step data. Only workers that exit cleanly report all of their steps."""
    if facts.step and not has_ended:
        later = "The record gets the times of single steps every five minutes, and at the end of an attempt."
        return Section("Steps", f"The training is at step {facts.step:,}. {later} `paceline top` shows them now.")
    if facts.step:
        return Section("Steps", f"The training reached step {facts.step:,}. Its last attempt left no single steps.")
    if not has_ended:
        return Section("Steps", "No worker has reported a step yet.")
    if phase == "Succeeded":
        return Section("Steps", "No steps were completed.")
    updates = facts.status.version if facts.status else 0
    detail = f" The servers applied {updates:,} updates." if updates and not facts.mode.ring else ""
    return Section("Steps", f"No worker reported a step before the run ended.{detail}")


def time_spent(spent: GoodputStatus | None, otherwise: str = "Not measured in this run.") -> Section:
    """Return the goodput section, with the text `otherwise` if goodput is unknown."""
    title = "Where the time went"
    if spent is None or spent.seconds <= 0:
        return Section(title, otherwise)
    parts = {"productive": spent.productive} | dict(sorted(spent.lost.items(), key=lambda item: -item[1]))
    legend = {n: f"{n} {formatting.duration(s)}, {s / spent.seconds:.1%}" for n, s in parts.items()}
    bars = [Bar("", parts, formatting.duration(spent.seconds))]
    chart = svg_chart.rows("From the first process start to the last exit", bars, formatting.duration, legend)
    return Section(title, formatting.sentence(formatting.goodput(spent)), [chart])


def loss(facts: Facts) -> Section:
    """Return the charts of each optimizer's loss and of the learning rates."""
    curves = facts.losses
    optimizers = sorted({curve.optimizer for curve in curves.curves})
    charts = []
    for number in optimizers:
        if together := curves.points("loss", number):
            name = "Loss" if optimizers == [1] else f"Loss of optimizer {number}"
            caption = f"{name}, {_by(curves)}; the band shows the range of single steps"
            charts.append(_learning_chart(caption, _loss_lines(facts, number, together), curves))
    text = ""
    if not charts:
        has_any = curves.not_finite or (facts.status and facts.status.loss_not_finite)
        text = "No loss was finite." if has_any else "No loss was measured or reported."
    elif curves.not_finite:
        text = f"Not drawn: {formatting.counted(curves.not_finite, 'non-finite value')}."
    rates = [
        Line(f"optimizer {number}", "mean" if optimizers == [1] else f"w{number - 1}", points, band=True)
        for number in optimizers
        if (points := curves.points("learning rate", number))
    ]
    if rates:
        charts.append(_learning_chart("Learning rate", rates, curves, from_zero=True))
    is_unclear = curves.is_by_step and not curves.has_own_steps and curves.restarts
    note = "The script's own steps are not known for every start, so each follows the one before." if is_unclear else ""
    return Section("Loss", text, charts, note=note, style="loss")


def _by(curves: LossCurves) -> str:
    """Return the words for the horizontal axis."""
    if not curves.is_by_step:
        return "over the time spent training"
    if curves.has_own_steps:
        return "by step"
    return "by the steps made in all attempts" if curves.restarts else "by step of this attempt"


def _loss_lines(facts: Facts, optimizer: int, together: Sequence[Point]) -> list[Line]:
    """Return one line per worker or, with many workers, one for all."""
    curves = facts.losses
    stretches = curves.discarded if optimizer == 1 else ()
    discarded = [Line("before the restart", "discarded", [Point(*each) for each in points]) for points in stretches]
    workers = range(curves.workers if curves.workers <= loss_curves.MAX_WORKERS else 0)
    points = {worker: curves.points("loss", optimizer, worker) for worker in workers}
    lines = [Line(f"worker-{w}", colour_of(w, facts), points[w], band=True) for w in points if points[w]]
    return [*(lines or [Line("all workers", "mean", together, band=True)]), *discarded]


def _learning_chart(caption: str, lines: Sequence[Line], curves: LossCurves, from_zero: bool = False) -> Chart:
    points = [point for line in lines for point in line.points]
    least = 0.0 if from_zero else min((p.least for p in points), default=0.0)
    up = axes.values(least, max((p.greatest for p in points), default=0.0))
    caption += ". The axis is logarithmic" if up.logarithmic else ""
    end = max([curves.end, *(p.time for p in points), *(end for _, end in curves.repeated)])
    # The margin gives the last point a tooltip.
    along = axes.steps(curves.begin, end) if curves.is_by_step else axes.durations(1.001 * end, ticks=10, exact=True)
    unit = "steps" if curves.is_by_step else "s"
    return svg_chart.lines(caption, along, up, lines, "{:.4g}".format, unit, curves.restarts, repeated=curves.repeated)


def latency(facts: Facts) -> Section | None:
    """Return the section on each worker's gradient latency over time, or None if no gradient leaves its process."""
    if facts.is_alone and facts.mode.ring:
        return None
    title = "Gradient latency"
    chart, cut = over_time(facts, "latency", "By worker, over time")
    usable = "the parameters that include it" if facts.waits_for_all else "the server's reply"
    text = f"From a worker's last gradient being ready until {usable} can be used."
    if facts.waits_for_all and not facts.is_alone:
        text += " A straggler has the lowest latency, because it waits least."
    return Section(title, text, [chart], note=cut)


def phases(facts: Facts) -> Section:
    """Return the breakdown of each worker's step time by phase."""
    title = "Phases of a step"
    bars = [
        Bar(
            f"worker-{w}",
            _mean(totals),
            f"{formatting.duration(totals.wall / totals.steps)} per step",
            w == facts.named,
        )
        for w, totals in facts.worst_first[:MAX_ROWS]
    ]
    legend = {phase: phase for phase in PHASES if any(bar.parts[phase] > 0 for bar in bars)}
    chart = svg_chart.rows(_mean_of(facts), bars, formatting.duration, legend)
    return Section(title, "The phases add up to the step time.", [chart], note=_not_shown(facts))


def staleness(facts: Facts) -> Section | None:
    """Return the section on gradient staleness, or None if the strategy never rejects stale gradients."""
    counted: Counter[tuple[int, bool]] = Counter()
    for totals in facts.steps.workers.values():
        counted.update(totals.staleness)
    if not facts.mode.knobs.rejects_late or not counted:
        return None
    width = max(1, math.ceil((max(age for age, _ in counted) + 1) / COLUMNS))
    heights: dict[int, dict[str, float]] = {}
    for (age, accepted), count in counted.items():
        parts = heights.setdefault(age // width * width, {"accepted": 0, "rejected": 0})
        parts["accepted" if accepted else "rejected"] += count
    across = axes.linear(max(heights) + width, ticks=10)
    up = axes.linear(max(sum(parts.values()) for parts in heights.values()), "{:,.0f}".format)
    histogram = svg_chart.columns("Gradients by staleness", across, up, heights, width)
    curves, cut = over_time(facts, "staleness", "By worker, over time")
    text = "Updates between the parameters that a gradient was computed from and those that it was applied to."
    return Section("Staleness", text, [histogram, curves], note=cut)


def strategies(facts: Facts) -> Section | None:
    """Return the estimated throughput of other strategies.

    Return None unless the script calls paceline.distribute(), updates wait for all workers and there are enough steps.
    """
    can_switch = not (facts.is_observed or (facts.status and facts.status.native))
    times = advice.step_times(facts.steps.latest) if facts.waits_for_all and can_switch else None
    if times is None or len(times.own) < 2:
        return None
    estimates = advice.compared(times, facts.strategy, facts.mode.knobs)
    baseline = estimates[facts.strategy].batches
    rows = [
        (name, f"{estimate.batches:.1f}", f"{estimate.batches / baseline:.2f}") for name, estimate in estimates.items()
    ]
    text = formatting.advised(advice.best(estimates, facts.strategy), facts.strategy)
    head = ("strategy", "batches per second", f"vs {facts.strategy}")
    return Section("Would another strategy be faster?", text, head=head, rows=rows, note=formatting.ESTIMATE_CAVEAT)


def rejections(facts: Facts) -> Section | None:
    """Return the table of rejected gradients by worker and reason, or None if nothing rejects them."""
    if not facts.can_reject:
        return None
    title = "Rejected gradients"
    steps = facts.steps.workers
    counts = {w: totals.rejected for w, totals in sorted(steps.items()) if totals.rejected}
    if not counts:
        return Section(title, "None.")
    reasons = sorted({reason for rejected in counts.values() for reason in rejected})
    rows = [
        (f"worker-{w}", *(str(rejected[r]) for r in reasons), f"{rejected.total() / steps[w].steps:.1%}")
        for w, rejected in counts.items()
    ]
    total = sum(c.total() for c in counts.values())
    gradients = sum(totals.steps for totals in steps.values())
    text = f"{total:,} of {gradients:,} gradients, {total / gradients:.1%}."
    return Section(title, text, head=("worker", *reasons, "of its gradients"), rows=rows)


def workers(facts: Facts) -> Section:
    """Return the table of the workers' current or final state."""
    if facts.status is None:
        return Section("Workers", "The training never reported its status.")
    shown, rest = selection(facts.status.workers, by_lag=False, rows=MAX_ROWS)
    columns = {  # Whether each one applies to this run.
        "worker": True,
        "gradient latency": not (facts.is_alone and facts.mode.ring),
        **dict.fromkeys(("step time", "state", "step"), True),
        "loss": bool(formatting.losses(shown)),
        **dict.fromkeys(("lag", "last"), not facts.is_alone),
        **dict.fromkeys(("applied", "rejected"), facts.can_reject),
        "note": True,
    }
    rows = [
        (
            w.name,
            formatting.duration(w.latency_seconds),
            formatting.duration(w.step_seconds),
            w.shown_state,
            f"{w.step}/{w.total_steps}" if w.total_steps else str(w.step),
            formatting.losses([w]),
            formatting.duration(w.lag_seconds),
            "" if w.last_arrivals is None or w.lag_seconds is None else str(w.last_arrivals),
            str(w.applied),
            str(w.rejected),
            formatting.note(w),
        )
        for w in shown
    ]
    when = "most recent rounds" if facts.is_now else "end of the run only"
    note = f"The figures cover the {when}." + " Last: rounds in which the worker arrived last." * (not facts.is_alone)
    note += f" The worst {len(shown)} are shown, {formatting.rest(rest)}." if rest else ""
    text = "Current status." if facts.is_now else "Final status."
    return Section(
        "Workers",
        text,
        head=list(compress(columns, columns.values())),
        rows=[list(compress(row, columns.values())) for row in rows],
        note=note,
        tones=[TONES.get(w.shown_state, "plain") for w in shown],
    )


def leading(facts: Facts) -> list[Section]:
    """Return the sections that follow the summary: the table of workers, and their gradient latency."""
    chart = latency(facts) if has_curves(facts, "latency") else None
    return [workers(facts), *filter(None, [chart])]


def has_curves(facts: Facts, metric: str) -> bool:
    """Return True if per-worker curves of `metric` exist. A live run with very many workers has none."""
    return any(facts.steps.curves.points((metric, worker)) for worker in facts.steps.workers)


def over_time(facts: Facts, metric: str, caption: str) -> tuple[Chart, str]:
    """Return a chart of `metric` per worker over time, and a note about any outliers that were clipped."""
    curves = _curves(facts, metric)
    formatter = "{:.1f}".format if metric == "staleness" else formatting.duration
    means = sorted(p.mean for c in curves for p in c.points) or [0.0]
    top = means[-1]
    limit = CUT_AT * means[int(NEARLY_ALL * (len(means) - 1))]
    cut = ""
    if 0 < 2 * limit < top:
        cut = f" Points above {formatter(limit)} are cut off; the maximum is {formatter(top)}."
        top = limit
    up = axes.linear(top) if metric == "staleness" else axes.durations(top)
    return svg_chart.lines(caption, across(facts), up, curves, formatter), cut


def _curves(facts: Facts, metric: str) -> list[Line]:
    """Return one line per worker. With many workers, return lines for the worst and one for all the others."""
    points = {w: facts.steps.curves.points((metric, w)) for w in facts.steps.workers}
    if len(points) <= COLOURS:
        return [Line(f"worker-{w}", _style(w, facts), points[w]) for w in sorted(points)]
    worst = [w for w, _ in facts.worst_first[:WORST]]
    rest = _together([p for w in points if w not in worst for p in points[w]])
    named = [Line(f"worker-{w}", _style(w, facts), points[w]) for w in worst]
    return [Line(f"the other {len(points) - WORST:,} workers", "others", rest, band=True), *named]


def colour_of(worker: int, facts: Facts) -> str:
    """Return the CSS class of a worker's colour.

    The rank selects it, unless a slower worker already has that colour.
    """
    drawn = facts.worst_first if len(facts.worst_first) <= COLOURS else facts.worst_first[:WORST]
    colours: dict[int, int] = {}
    for rank, _ in drawn:
        colours[rank] = next(n % COLOURS for n in range(rank, rank + COLOURS) if n % COLOURS not in colours.values())
    return f"w{colours.get(worker, worker % COLOURS)}"


def _style(worker: int, facts: Facts) -> str:
    return colour_of(worker, facts) + (" named" if worker == facts.named else "")


def _together(points: Sequence[Point]) -> list[Point]:
    """Merge the points of several curves into one curve."""
    merged = []
    for time, group in groupby(sorted(points), key=lambda p: p.time):
        same = list(group)
        mean = sum(p.mean for p in same) / len(same)
        merged.append(Point(time, mean, min(p.least for p in same), max(p.greatest for p in same)))
    return merged


def across(facts: Facts) -> axes.Scale:
    """Return the horizontal axis of the charts, which shows the run's time."""
    return axes.durations(facts.steps.seconds or 1.0, ticks=10, exact=True)


def _mean_of(facts: Facts) -> str:
    return "Mean of recent steps" if facts.is_now else "Mean of all steps"


def _mean(totals: WorkerSteps) -> Mapping[str, float]:
    return {phase: totals.phases[phase] / totals.steps for phase in PHASES}


def _own(totals: WorkerSteps) -> float:
    return own_seconds(_mean(totals))


def _other_shares(facts: Facts) -> str:
    if facts.mode.ring or facts.is_now:
        return ""
    return "The shares above are based on arrival times at the server and can differ slightly from these."


def _not_shown(facts: Facts) -> str:
    count = len(facts.steps.workers) - MAX_ROWS
    return f" The worst {MAX_ROWS} workers are shown, {count:,} others are not." if count > 0 else ""
