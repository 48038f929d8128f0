"""Build the figures in a training's status: its step, its loss, its findings and its unsaved work. Pure."""

from dataclasses import asdict, replace

from paceline_core.diagnosis.ledger import Ledger
from paceline_core.diagnosis.time_spent import DELIVERY_SECONDS, TimeSpent
from paceline_core.reporting.durations import duration
from paceline_core.reporting.timestamps import text
from paceline_core.status import BriefFinding
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.status_parts import CodeLocation, Figures, StatusFinding, UnsavedWork
from paceline_operator.inputs.training_answer import TrainingProgress, final_progress
from paceline_operator.status import goodput


def reported(progress: TrainingProgress | None, before: Figures, ledger: Ledger | None, now: float) -> Figures:
    """Return the reported progress. Without a report, it keeps the values `before`, which are this attempt's."""
    if progress is None or progress.step is None:
        return before
    slowest = progress.straggler or progress.slow_worker
    total = progress.total_steps or before.total_steps
    stepped = before.last_step_time if progress.step == before.step else None
    left = goodput.seconds_left(ledger, progress.step, total) if total else None
    has_start = ledger is not None and progress.time_spent is not None and progress.time_spent.has_times
    return Figures(
        step=progress.step,
        step_origin=str(ledger.latest.origin) if has_start and ledger and ledger.latest else before.step_origin,
        time_left=before.time_left if stepped else duration(left) if left and left >= 1 else None,
        unsaved=_unsaved(progress.time_spent, before.unsaved),
        total_steps=total,
        progress=f"{progress.step / total:.0%}" if total else None,
        skipped_updates=progress.skipped_updates,
        loss=progress.loss,
        reported=progress.reported or {},
        findings=tuple(map(_finding, progress.findings)),
        slowest_worker=f"worker-{slowest.worker}" if slowest else None,
        last_step_time=stepped or (text(now) if progress.training else None),
    )


def at_suspension(shown: Figures, observed: Observed, ledger: Ledger | None) -> Figures:
    """Return the figures with the step at which the training has stopped, which is after the last poll.

    The control server's summary has it. A command leaves none, but a ring's ledger counts the same steps.
    """
    final = final_progress(observed.last_seen, 0)
    start = ledger.latest if ledger and observed.spec.ring else None
    step = final.step if final else start.last_step if start and start.attempt == observed.state.attempt else None
    if step is None or step <= (shown.step or 0):
        return shown
    return replace(shown, step=step, progress=f"{step / shown.total_steps:.0%}" if shown.total_steps else None)


def _unsaved(report: TimeSpent | None, before: UnsavedWork | None) -> UnsavedWork | None:
    work = report.progress.unsaved if report else None
    if report is None or report.at is None or work is None:
        return before
    since = max(0.0, report.at - work.seconds)
    if before is not None and abs(before.since - since) < DELIVERY_SECONDS and before.last_save == work.last_save:
        since = before.since  # Each report gives a slightly different time, which would cause a write.
    return UnsavedWork(work.steps, since, work.last_save, work.is_on_pod_disk, work.save_cost)


def _finding(finding: BriefFinding) -> StatusFinding:
    return StatusFinding(
        cause=str(finding.cause),
        workers=finding.workers or None,
        node=finding.node or None,
        cost=finding.cost,
        location=CodeLocation(**asdict(finding.location)) if finding.location else None,
        evidence=finding.evidence,
        advice=finding.advice,
    )
