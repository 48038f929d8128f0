"""Parse a training's reports: /status while it runs, the termination message afterwards. Pure.

Pods are not trusted. An invalid required field raises one of `PARSE_ERRORS` (KeyError, TypeError, ValueError,
AttributeError or ArithmeticError), and the report is discarded. An invalid or missing optional field is left out.
"""

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from paceline_core import finiteness, modes, shortfalls
from paceline_core.advice import Advice
from paceline_core.diagnosis.findings import MACHINE_CAUSES, Cause, Location, names
from paceline_core.goodput import Loss
from paceline_core.number_ranges import numbers
from paceline_operator.decisions.goodput import PRODUCTIVE, TimeSpent
from paceline_operator.decisions.observe import Pod

LOST_SECONDS = 5.0  # Once a worker has been lost this long, its running pod is not about to be reported as failed.
PARSE_ERRORS = (KeyError, TypeError, ValueError, AttributeError, ArithmeticError)
REPORTED = 20  # Maximum number of script-reported values.
MOVING_COST = 0.15  # The least share of the step time that is worth moving a worker to another node.
FINDINGS = 3  # Maximum number of findings.
FINDING_LENGTH = 300  # characters of each text in a finding
EVIDENCE_LENGTH = 800  # characters; it ends with a file, a function and a call of up to 120 each
STALL_LENGTH = 1024  # characters; an event holds no more
NAME_LENGTH = 100  # characters
ERROR_LENGTH = 600  # characters of a save error
MAX_DONE = 65_536  # Limit on the ranks that a termination message may name, whatever the spec claims.
NOT_FINITE = ("nan", "inf", "-inf")  # Strings, because JSON has no such numbers.
MAX_COUNT = 2**53  # Larger integers are not exact in JSON.
GREATEST_SECONDS = 1e11  # Limit for a timestamp (the year 5138) or a sum of durations.


@dataclass(frozen=True)
class Straggler:
    """The worker that the others wait for. A field is None if it was not reported."""

    worker: str
    share: float  # share of all waiting time
    lag: float  # seconds per round
    round: float | None = None  # seconds
    cost: float | None = None  # share of the throughput
    cause: Cause | None = None
    since: float | None = None  # Unix time


@dataclass(frozen=True)
class SlowWorker:
    """A worker that is slower than the others but does not hold them up."""

    worker: str
    stale: bool
    cause: Cause | None = None


@dataclass(frozen=True)
class FindingReport:
    """One cause of lost time. `workers` names them in words, and is empty if no particular worker is at fault."""

    cause: Cause
    workers: str
    node: str
    cost: float  # share of the step time
    evidence: str
    advice: str
    worst_rank: int | None = None  # A termination message has no ranks.
    location: Location | None = None


@dataclass(frozen=True)
class CheckpointReport:
    """A training's report on its checkpoints. A field is None if nothing is saved or it was not reported."""

    step: int | None = None  # Number of updates in the newest checkpoint.
    time: float | None = None  # Unix time
    updates_since: int | None = field(default=None, compare=False)  # Changes constantly, so it is not compared.
    failed: int = 0  # Failed saves in this attempt.
    resumed_from: int | None = None  # Step of the checkpoint that this attempt resumed from.
    error: str | None = None  # Why the latest save failed. Older trainers report neither this nor what follows.
    transfer: str | None = None  # The progress of a long save or restore.
    is_restoring: bool = False
    grace_warning: str | None = None


@dataclass(frozen=True)
class TrainingProgress:
    """A training's report on its progress and slow workers."""

    step: int | None = None
    total_steps: int | None = None
    loss: float | None = None
    reported: Mapping[str, float] | None = None
    straggler: Straggler | None = None
    slow_worker: SlowWorker | None = None
    advice: Advice | None = None
    training: bool = False  # All workers have joined.
    checkpoint: CheckpointReport | None = None
    time_spent: TimeSpent | None = field(default=None, compare=False)  # Changes constantly, so it is not compared.
    replaceable: frozenset[int] = frozenset()  # Ranks that a replacement can resume where they stopped.
    servers_end: bool = False  # A server is terminating, which restarts the whole training.
    done: frozenset[int] = frozenset()  # Ranks whose scripts have ended, along with the rest of their pod.
    lost: Mapping[int, int] = field(default_factory=dict)  # rank -> incarnation, for workers lost for LOST_SECONDS
    stall: str | None = None  # Who makes no progress, and where. Older trainers do not report it.
    hung: frozenset[int] = frozenset()  # Ranks that cause the stall.
    gpu_unused: str | None = None  # A worker that trains on the CPU, although it was given a GPU.
    findings: tuple[FindingReport, ...] = ()  # Older trainers report none.
    skipped_updates: int = 0  # In this attempt. Older trainers report none.

    @property
    def slowest_rank(self) -> int | None:
        """Return the slowest rank among those that may be slow because of their machine, and not of the script."""
        if self.findings:
            findings = (f for f in self.findings if f.workers and f.cause in MACHINE_CAUSES and f.cost >= MOVING_COST)
            finding = next(findings, None)
            if finding is None or self.straggler is None or finding.cause is not self.straggler.cause:
                return None if finding is None else finding.worst_rank
        slowest = self.straggler or self.slow_worker
        if slowest is None or slowest.cause not in (None, *MACHINE_CAUSES):
            return None
        return int(slowest.worker.removeprefix("worker-"))

    @classmethod
    def from_status(cls, status: Mapping[str, Any], at: float) -> "TrainingProgress":
        """Parse a /status response received at Unix time `at`."""
        workers = status["workers"]
        # If the others continue without a lost worker, its replacement may restart from step 0.
        combine = max if modes.mode(str(status.get("strategy"))).knobs.continues_without_worker else min
        step = combine((_count(w["step"]) for w in workers if w["state"] != "lost"), default=0)
        return cls(
            step=step,
            total_steps=max((_count(w["total_steps"]) for w in workers if w["total_steps"]), default=None),
            loss=_mean([w["loss"] for w in workers if w["loss"] is not None]),
            reported=_reported(item for w in workers for item in w["reported"].items()),
            straggler=_straggler(status["verdict"]),
            slow_worker=_slow_worker(workers),
            findings=_findings(status.get("findings")),
            advice=_advice(status.get("advice")),
            training=not status["missing"],
            checkpoint=_checkpoint(status.get("checkpoint")),
            time_spent=TimeSpent(_spent(status.get("goodput")), step, at),
            replaceable=frozenset(_count(w["worker"]) for w in workers if w.get("kept_step") is not None),
            servers_end=bool(status.get("servers_end")),
            done=frozenset(_count(w["worker"]) for w in workers if w.get("done") is True),
            lost=dict(item for w in workers for item in _lost(w)),
            stall=_stall(status.get("stall")),
            hung=_hung(status.get("stall"), len(workers)),
            gpu_unused=_name_or_none(status.get("gpu_unused")),
            skipped_updates=_skipped_updates(status),
        )

    @classmethod
    def from_summary(cls, summary: Mapping[str, Any], world_size: int) -> "TrainingProgress":
        """Parse the summary in the termination message of shard 0 or the coordinator."""
        step = _count(summary["step"])
        return cls(
            step=step,
            total_steps=step,
            loss=None if summary["loss"] is None else _mean([summary["loss"]]),
            reported=_reported(summary.get("reported", {}).items()),  # The kubelet may have cut the message.
            straggler=_straggler(summary.get("verdict")),
            findings=_findings(summary.get("findings")),
            training=True,
            checkpoint=_checkpoint(summary.get("checkpoint")),
            time_spent=TimeSpent(_spent(summary.get("goodput")), step, None),
            done=_ranks(summary.get("done"), world_size),
            gpu_unused=_name_or_none(summary.get("gpu_unused")),
            skipped_updates=_skipped_updates(summary),
        )


def _lost(worker: Mapping[str, Any]) -> Iterable[tuple[int, int]]:
    lost = worker.get("lost")
    if isinstance(lost, dict) and _needed(lost["seconds"], GREATEST_SECONDS) >= LOST_SECONDS:
        yield _count(worker["worker"]), _count(lost["incarnation"])


def _stall(report: Any) -> str | None:
    message = report.get("message") if isinstance(report, Mapping) else None
    return _text(message, STALL_LENGTH) or None


def _hung(report: Any, world_size: int) -> frozenset[int]:
    return _ranks(report.get("hung"), world_size) if isinstance(report, Mapping) else frozenset()


def _ranks(written: Any, world_size: int) -> frozenset[int]:
    try:
        return numbers(written, min(world_size, MAX_DONE))
    except PARSE_ERRORS:
        return frozenset()


def final_progress(pods: Sequence[Pod], world_size: int) -> TrainingProgress | None:
    """Return the progress in the termination message of shard 0 or the coordinator, or None if there is none."""
    for pod in pods:
        if not pod.is_worker and pod.ordinal == 0 and pod.end and "summary" in pod.end.details:
            try:
                progress = TrainingProgress.from_summary(pod.end.details["summary"], world_size)
                # A terminated training stopped midway, so its last step is not the total.
                return replace(progress, total_steps=None) if pod.stopped else progress
            except PARSE_ERRORS:
                return None
    return None


def checkpoint_at_failure(pods: Sequence[Pod]) -> CheckpointReport | None:
    """Return the checkpoint report that shard 0 or the coordinator left when it failed or was terminated."""
    details = next((p.end.details for p in pods if p.end and not p.is_worker and p.ordinal == 0), {})
    summary = details.get("summary")
    return _checkpoint((summary if isinstance(summary, Mapping) else details).get("checkpoint"))


def caveats(pods: Sequence[Pod]) -> list[str]:
    """Return what shard 0 or the coordinator reported about non-finite values, skipped updates and failed saves."""
    summary = next((p.end.details.get("summary") for p in pods if p.end and not p.is_worker and p.ordinal == 0), None)
    if not isinstance(summary, Mapping):
        return []
    loss = summary.get("loss_not_finite")
    weights = summary.get("weights_not_finite")
    messages = []
    try:
        if loss is not None and loss["value"] in NOT_FINITE:
            messages.append(finiteness.of_loss(_count(loss["worker"]), _count(loss["step"]), loss["value"]))
    except PARSE_ERRORS:
        pass  # Paceline did not write this.
    if isinstance(weights, str):
        messages.append(finiteness.of_weights("".join(c for c in weights[:NAME_LENGTH] if c.isprintable())))
    saves = _checkpoint(summary.get("checkpoint")) or CheckpointReport()
    return messages + shortfalls.describe(_skipped_updates(summary), saves.failed, saves.error)


def _skipped_updates(report: Mapping[str, Any]) -> int:
    return int(_figure(report.get("skipped_updates"), MAX_COUNT) or 0)


def _count(value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= MAX_COUNT:
        raise ValueError(f"{str(value)[:NAME_LENGTH]!r} is not a valid count")
    return value


def _figure(value: Any, greatest: float) -> float | None:
    """Return the value if it is a number from 0 to `greatest`, otherwise None."""
    number = isinstance(value, int | float) and not isinstance(value, bool)
    return float(value) if number and 0 <= value <= greatest else None


def _needed(value: Any, greatest: float) -> float:
    number = _figure(value, greatest)
    if number is None:
        raise ValueError(f"{str(value)[:NAME_LENGTH]!r} is not a number from 0 to {greatest:g}")
    return number


def _mean(values: Sequence[Any]) -> float | None:
    """Return the mean, or None if there are no values or it is not finite. JSON has no NaN."""
    mean = statistics.fmean(float(v) for v in values) if values else math.nan
    return mean if math.isfinite(mean) else None


def _reported(items: Iterable[tuple[str, Any]]) -> dict[str, float]:
    """Return the script-reported values that can be shown, except the loss. None stands for a non-finite value."""
    values = {k: float(v) for k, v in items if k != "loss" and len(k) <= NAME_LENGTH and v is not None}
    return dict([(k, v) for k, v in values.items() if math.isfinite(v)][:REPORTED])


def _straggler(verdict: Mapping[str, Any] | None) -> Straggler | None:
    if not verdict:
        return None
    return Straggler(
        worker=_name(verdict["worker"]),
        share=_needed(verdict["lag_share"], 1),
        lag=_needed(verdict["lag_seconds"], GREATEST_SECONDS),
        round=_figure(verdict.get("round_seconds"), GREATEST_SECONDS),
        cost=_figure(verdict.get("cost"), 1),
        cause=_cause(verdict.get("cause")),
        since=_figure(verdict.get("since"), GREATEST_SECONDS) or None,
    )


def _findings(reports: Any) -> tuple[FindingReport, ...]:
    """Parse the most costly findings. One that is invalid, or has a cause of a newer release, is left out."""
    findings = []
    for report in reports[:FINDINGS] if isinstance(reports, list) else ():
        with suppress(*PARSE_ERRORS):
            workers = report["workers"]
            ranks = [_count(worker) for worker in workers[:MAX_DONE]] if isinstance(workers, list) else []
            texts = [_text(report[name], FINDING_LENGTH) or "" for name in ("workers", "node", "advice")]
            words, node, advice = texts
            evidence = _text(report["evidence"], EVIDENCE_LENGTH) or ""
            location = _location(report.get("location"))
            cost = round(_needed(report["cost"], 1), 2)
            worst = report["worst"] if report.get("worst") in ranks else min(ranks, default=None)
            named = names(ranks) if ranks else words
            findings.append(
                FindingReport(
                    Cause(report["cause"]), named, node, cost, evidence, advice, _count_or_none(worst), location
                )
            )
    return tuple(findings)


def _location(report: Any) -> Location | None:
    try:
        file, function = (_text(report[name], FINDING_LENGTH) or "" for name in ("file", "function"))
        return Location(file, _count(report["line"]), function)
    except PARSE_ERRORS:
        return None


def _advice(report: Any) -> Advice | None:
    """Parse the report of a faster strategy. Return None unless it is valid and names a known strategy."""
    if not isinstance(report, Mapping):
        return None
    name = report.get("strategy")
    times = _figure(report.get("times"), MAX_COUNT)
    if not isinstance(name, str) or not name.isprintable() or len(name) > NAME_LENGTH or times is None:
        return None
    return Advice(name, times) if name.partition(",")[0] in modes.MODES else None


def _checkpoint(report: Any) -> CheckpointReport | None:
    if not isinstance(report, Mapping):
        return None
    transfer = report["transfer"] if isinstance(report.get("transfer"), Mapping) else {}
    try:
        return CheckpointReport(
            step=_count_or_none(report.get("step")),
            time=_figure(report.get("time"), GREATEST_SECONDS),
            updates_since=_count_or_none(report.get("updates_since")),
            failed=_count(report.get("failed", 0)),
            resumed_from=_count_or_none(report.get("resumed_from")),
            error=_text(report.get("error"), ERROR_LENGTH),
            transfer=_text(transfer.get("message"), ERROR_LENGTH),
            is_restoring=transfer.get("operation") == "restoring",
            grace_warning=_text(report.get("grace_warning"), ERROR_LENGTH),
        )
    except PARSE_ERRORS:
        return None


def _text(value: Any, length: int) -> str | None:
    return "".join(c for c in value[:length] if c.isprintable()) if isinstance(value, str) else None


def _count_or_none(value: Any) -> int | None:
    return None if value is None else _count(value)


def _slow_worker(workers: Sequence[Mapping[str, Any]]) -> SlowWorker | None:
    """Return the slowest of the workers that are marked as slow."""
    slow = [w for w in workers if isinstance(w.get("verdicts"), list) and "slow" in w["verdicts"]]
    if not slow:
        return None
    slowest = max(slow, key=lambda w: _figure(w.get("step_seconds"), GREATEST_SECONDS) or 0.0)
    return SlowWorker(_name(slowest["worker"]), "stale" in slowest["verdicts"], _cause(slowest.get("cause")))


def _name(worker: Any) -> str:
    return f"worker-{_count(worker)}"


def _name_or_none(worker: Any) -> str | None:
    try:
        return _name(worker)
    except PARSE_ERRORS:
        return None


def _cause(cause: Any) -> Cause | None:
    return Cause(cause) if cause in list(Cause) else None


def _spent(goodput: Any) -> dict[str, float] | None:
    """Return the seconds by reason since all workers began training. The operator measures earlier time itself."""
    if not isinstance(goodput, dict) or not isinstance(goodput.get("lost"), dict):
        return None
    reported: dict[str, Any] = {str(reason): goodput["lost"].get(reason, 0.0) for reason in Loss}
    reported[PRODUCTIVE] = goodput.get("productive")
    seconds = {reason: _figure(value, GREATEST_SECONDS) for reason, value in reported.items()}
    if None in seconds.values():
        return None
    return {r: round(v, 3) for r, v in seconds.items() if v and r not in (Loss.PENDING, Loss.STARTUP)}
