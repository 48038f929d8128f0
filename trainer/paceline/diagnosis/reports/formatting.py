"""Format numbers and findings consistently for the table, the summary and the report."""

import math
import statistics
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

from paceline_core import modes
from paceline_core.diagnosis.advice import Advice
from paceline_core.diagnosis.attempt_progress import StepOrigin
from paceline_core.diagnosis.attribution import MIN_ROUNDS
from paceline_core.diagnosis.findings import Finding, names
from paceline_core.reporting.durations import duration as duration  # noqa: PLC0414 - The views use it.
from paceline_core.spec import TrainingSpec
from paceline_core.status import GoodputStatus, Status, Verdict, WorkerStatus
from paceline_core.story import wording

ESTIMATE_CAVEAT = (
    "These estimates count accepted batches and assume unchanged step times; workers that share CPUs slow down once "
    "none of them waits. Only a real run shows how well the model learns from stale gradients or local steps "
    "(docs/strategies.md)."
)
BAR = 12  # Width of the progress bar, in characters.
WIDEST = 12  # A number with more characters is written in scientific notation.
CAUSES = {"data": "data loading", "compute": "compute", "send": "network", "script": "script", "settings": "settings"}
# By whether the workers wait for each other: the words for one worker, for several, and for the past.
VERBS = {
    True: ("makes the others wait", "make the others wait", "made the others wait"),
    False: ("falls behind", "fall behind", "fell behind"),
}


def number(value: float | None, digits: int = 4) -> str:
    """Format a number, in scientific notation if it is too long or would round to zero. None gives ""."""
    if value is None:
        return ""
    text = f"{value:.{digits}f}"
    return f"{value:.3g}" if len(text) > WIDEST or (value != 0 and float(text) == 0) else text


def figure(value: float | None) -> str:
    """Format a value that the script reported. None means that it was not finite."""
    return "not finite" if value is None or not math.isfinite(value) else f"{value:.4g}"


def losses(workers: Sequence[WorkerStatus], formatter: Callable[[float], str] = number) -> str:
    """Format the mean of the workers' latest losses, or return "" if there is none."""
    return _by_optimizer([(each.number, each.loss) for w in workers for each in w.optimizers], formatter)


def learning_rates(workers: Sequence[WorkerStatus]) -> str:
    """Format the mean of the workers' latest learning rates, or return "" if there is none."""
    rates = [(each.number, each.learning_rate) for w in workers for each in w.optimizers]
    return _by_optimizer(rates, "{:.3g}".format)


def learning(workers: Sequence[WorkerStatus], formatter: Callable[[float], str] = number) -> list[tuple[str, str]]:
    """Return (label, value) for the loss and the learning rate, omitting any that is unknown."""
    figures = ("loss", losses(workers, formatter)), ("learning rate", learning_rates(workers))
    return [(label, value) for label, value in figures if value]


def _by_optimizer(values: Sequence[tuple[int, float | None]], formatter: Callable[[float], str]) -> str:
    """Format each optimizer's mean, as in "0.69 / 1.38". A dash stands for an optimizer without a value."""
    known: dict[int, list[float]] = {optimizer: [] for optimizer, _ in values}
    for optimizer, value in values:
        if value is not None:
            known[optimizer].append(value)
    texts = [formatter(sum(each) / len(each)) if each else "-" for _, each in sorted(known.items())]
    return " / ".join(texts) if any(known.values()) else ""


def time_left(seconds: float) -> str:
    """Format the estimated remaining time, coarsely rounded."""
    return f"about {duration(round(seconds / 60) * 60) if seconds >= 120 else f'{max(1, round(seconds))} s'} left"


def size(spec: TrainingSpec) -> str:
    """Describe a training's update mode and its numbers of servers and workers."""
    servers = "" if spec.ring else f", {counted(spec.server.replicas, 'server')}"
    return f"{spec.mode}{servers}, {counted(spec.world_size, 'pod' if spec.runs_command else 'worker')}"


def observed_size(status: Status | None) -> str:
    """Describe an observed job, whose update mode is not known."""
    return f"observed, {counted(len(status.workers), 'worker')}" if status else "observed"


def counted(number: int, noun: str) -> str:
    """Format a count with its noun, in the plural where needed."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def steps(status: Status) -> str:
    """Format the range of steps that the workers have reached."""
    reached = [w.step for w in status.workers]
    text = f"step {min(reached)}" + (f" to {max(reached)}" if max(reached) > min(reached) else "")
    totals = [w.total_steps for w in status.workers if w.total_steps]
    if not status.has_own_steps:
        return f"{text} of this attempt"
    return text + (f" of {max(totals)}" if totals else "")


def progress_bar(status: Status) -> str:
    """Return a progress bar over the workers whose total number of steps is known."""
    known = [(w.step, w.total_steps) for w in status.workers if w.total_steps]
    share = min(1.0, sum(step for step, _ in known) / max(1, sum(total for _, total in known)))
    return f"{'█' * round(share * BAR)}{'░' * (BAR - round(share * BAR))} {share:.0%}"


def rest(workers: Sequence[WorkerStatus]) -> str:
    """Summarize in one line the workers that do not fit in the table."""
    reached = [w.step for w in workers]
    text = f"and {len(workers):,} more: step {min(reached)}" + (
        f" to {max(reached)}" if max(reached) > min(reached) else ""
    )
    for label, values in (
        ("step time", [w.step_seconds for w in workers if w.step_seconds is not None]),
        ("gradient latency", [w.latency_seconds for w in workers if w.latency_seconds is not None]),
        ("lag", [w.lag_seconds for w in workers if w.lag_seconds is not None]),
    ):
        text += f", median {label} {duration(statistics.median(values))}" if values else ""
    return text


def note(worker: WorkerStatus) -> str:
    """Return a worker's note: any unusual state, its verdicts and any non-finite loss."""
    share = f" {worker.lag_share:.0%}" if worker.lag_share is not None else ""
    verdicts = [v + share if v == "makes the others wait" else v for v in worker.verdicts]
    state = [worker.shown_state] if worker.away or worker.state in ("waiting", "lost") else []
    non_finite = worker.loss_not_finite
    return ", ".join(state + verdicts + ([f"loss {non_finite.value} at step {non_finite.step}"] if non_finite else []))


def health(status: Status) -> list[str]:
    """Return the messages of the warnings about a training's health."""
    return [warning.message for warning in status.health_warnings]


class Diagnosed(NamedTuple):
    """The text of one finding: what was measured, and the advice."""

    statement: str
    advice: str = ""


def diagnosis(
    findings: Sequence[Finding], verdict: Verdict | None, strategy: str, past: bool = False
) -> list[Diagnosed]:
    """Describe the findings, the most costly first. Trainers of earlier releases report only a verdict."""
    if not findings:
        return [] if verdict is None else [Diagnosed(waiting(verdict, past))]
    waits = modes.mode(strategy).knobs.waits_for_all
    described = []
    for finding in findings:
        text = f"{finding.evidence}; it cost{'' if past else 's'} {finding.cost:.0%} of the step time"
        if finding.workers:
            node = f" (node {finding.node})" if finding.node else ""
            verb = VERBS[waits][2 if past else len(finding.workers) > 1]
            since = _since(verdict) if verdict and verdict.worker in finding.workers and not past else ""
            text = f"{names(finding.workers)} {verb}{since}{node}: {text}"
        described.append(Diagnosed(text, finding.advice))
    return described


def diagnosis_of(status: Status, past: bool = False) -> list[Diagnosed]:
    """Describe the findings for the recent steps or, if `past` is True, for the whole run."""
    if past:
        return diagnosis(status.overall_findings, status.overall_verdict, status.strategy, past)
    return diagnosis(status.findings, status.verdict, status.strategy)


def _since(verdict: Verdict) -> str:
    if verdict.since is None:
        return ""
    at = time.strftime("%H:%M:%S %Z", time.localtime(verdict.since))
    return f" since {at} ({duration(max(0.0, time.time() - verdict.since))})"


def waiting(verdict: Verdict, past: bool = False) -> str:
    """Describe a straggler: which worker it is, how much it costs and why it is slow."""
    verb = "made" if past else "makes"
    since = "" if past else _since(verdict)
    text = f"worker-{verdict.worker} {verb} the others wait{since}: {verdict.lag_share:.0%} of all waiting, "
    text += f"{duration(verdict.lag_seconds)} in each round"
    if verdict.cost is not None:
        text += f"; it cost{'' if past else 's'} {verdict.cost:.0%} of the throughput"
    if verdict.cause is not None:
        text += f"; cause: {CAUSES.get(verdict.cause, 'not known')}"
    return text


def has_no_straggler(strategy: str, workers: int, rounds: int) -> bool:
    """Return True if the lack of a verdict means that there is no straggler, and False if that is unknown.

    `rounds` is the number of rounds observed.
    """
    knobs = modes.mode(strategy).knobs
    return workers == 1 or (rounds >= MIN_ROUNDS if knobs.waits_for_all else not knobs.waits_for_some)


def may_say_nobody(found: Sequence[Diagnosed], strategy: str) -> bool:
    """Return True if the message of `nobody` may be shown.

    It would mislead if the workers wait for each other and there are findings.
    """
    return not found or not modes.mode(strategy).knobs.waits_for_all


def nobody(strategy: str, workers: int, rounds: int, past: bool = False) -> str:
    """Return the message to show when no straggler is identified."""
    verb = "made" if past else "makes"
    if workers == 1:
        return "a single worker never waits for others"
    if not modes.mode(strategy).knobs.waits_for_all:
        if has_no_straggler(strategy, workers, rounds):
            return f"nobody {verb} the others wait (asynchronous workers never wait for one another)"
        return f"stragglers are not identified in {strategy}; the wait phase shows how long workers wait"
    if has_no_straggler(strategy, workers, rounds):
        return f"nobody {verb} the others wait"
    return f"at least {MIN_ROUNDS} updates are needed to identify a straggler"


def goodput(spent: GoodputStatus) -> str:
    """Describe the productive share of the time, and the reasons why the rest was lost."""
    if spent.seconds <= 0:
        return ""
    lost = sorted(spent.lost.items(), key=lambda item: -item[1])
    why = ", ".join(f"{reason} {duration(seconds)}" for reason, seconds in lost if seconds > 0)
    return f"goodput {spent.productive / spent.seconds:.0%} of {duration(spent.seconds)}" + (
        f", lost to {why}" if why else ""
    )


def restarts(spent: GoodputStatus | None) -> list[tuple[str, str]]:
    """Return (label, value) for the attempts, the repeated steps and the suspensions, if there was a restart."""
    if spent is None or not ((spent.attempts or 0) > 1 or spent.repeated_steps or spent.may_repeat_more):
        return []
    repeated = f"{spent.repeated_steps or 0:,}"
    if spent.may_repeat_more:
        repeated = f"at least {repeated}" if spent.repeated_steps else "unknown"
    suspensions = [("suspensions", f"{spent.suspensions:,}")] if spent.suspensions else []
    return [("attempts", f"{spent.attempts or 1:,}"), ("repeated steps", repeated), *suspensions]


def updates(status: Status) -> tuple[str, str]:
    """Return the label and the value of the number of updates."""
    return "updates" if status.has_own_steps else "updates in this attempt", f"{status.updates:,}"


def own_progress(status: Status, has_ended: bool) -> list[str]:
    """Return clauses about where a script has begun, and about its unsaved work while it runs."""
    progress = status.progress
    if progress is None:
        return []
    began = wording.began(progress.origin, progress.first_step) if progress.id else ""
    is_told = progress.origin == StepOrigin.STARTED_OVER and any(
        each.reason == progress.origin for each in status.health
    )
    clauses = [f"{'the last' if has_ended else 'this'} attempt {began}"] if began and not is_told else []
    return clauses + ([wording.unsaved(progress.unsaved)] if progress.unsaved and not has_ended else [])


def rejections(status: Status) -> str:
    """Describe how many gradients were rejected, and why."""
    reasons: Counter[str] = Counter()
    for worker in status.workers:
        reasons.update(worker.rejected_by_reason)
    why = ", ".join(f"{reason} {times}" for reason, times in reasons.most_common())
    count = sum(w.rejected for w in status.workers)
    return f"{count} {'gradient' if count == 1 else 'gradients'} rejected" + (f": {why}" if why else "")


def sentences(found: Sequence[Diagnosed]) -> list[str]:
    """Return one paragraph for each finding, with its advice."""
    return [f"{sentence(each.statement)} {each.advice}".rstrip() for each in found]


def sentence(text: str) -> str:
    """Capitalize `text`, unless it starts with a worker's name, and end it with a full stop."""
    return f"{text if text.startswith('worker-') else text[:1].upper() + text[1:]}".rstrip(".") + "."


def advised(advice: Advice | None, mode: str) -> str:
    """Return a sentence that says whether another strategy would be faster than `mode`."""
    if advice is None:
        return f"No other strategy would be more than 10% faster than {mode} for this run."
    return f"{advice.strategy} would process {advice.times:.1f} times as many batches."


def phase(status: Status) -> str:
    """Return the phase of a running training."""
    return "Finishing" if status.finished else "Starting" if status.missing else "Running"


def missing(status: Status) -> str:
    """Name the workers that have not joined yet, or return "" if all have."""
    if status.launcher_warning is not None:
        return status.launcher_warning.message
    if status.ranks == 0:
        return "no rank has been measured yet"
    absent = ", ".join(f"worker-{w}" for w in status.missing[:5]) + (", ..." if len(status.missing) > 5 else "")
    return f"waiting for {absent} to join" if absent else ""
