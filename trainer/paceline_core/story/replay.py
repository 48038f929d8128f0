"""Complete a stored ledger with the steps in the timelines, or build one from them alone.

The pods of a training exit before the operator sees its end, so the ledger in a record lacks the last seconds. Releases
up to 0.5.0 have stored none. The timelines are given to the ledger as reports, so the same rules apply to them.
"""

from collections.abc import Sequence
from itertools import groupby

from paceline_core.diagnosis.attempt_progress import AttemptProgress, StepOrigin
from paceline_core.diagnosis.ledger import Ledger, Stage, account, failed
from paceline_core.diagnosis.time_spent import TimeSpent
from paceline_core.status import GoodputStatus
from paceline_core.story.events import RESTARTED, Events
from paceline_core.story.timeline import Timeline


def completed(events: Events, timelines: Sequence[Timeline], last: GoodputStatus | None = None) -> Ledger:
    """Return the ledger of a training with these events and timelines. `last` divides the time of its last attempt."""
    measured = sorted((each for each in timelines if each.spans), key=lambda each: (each.attempt, each.began))
    starts = [*(attempt.started for attempt in events.attempts), *(each.began for each in timelines)]
    ledger = events.ledger or Ledger(min(starts, default=events.ended or 0.0), Stage.STARTUP)
    for attempt, group in groupby(measured, key=lambda each: each.attempt):
        latest = ledger.latest
        if latest is not None and attempt < latest.attempt:
            continue
        own = list(group)
        first, final = own[0].spans[0], own[-1].spans[-1]
        if latest is not None and attempt == latest.attempt:
            steps = max(0, final.last_step - latest.last_step)
            seconds = sum(ledger.reported.values()) + (max(0.0, final.end - ledger.until) if steps else 0.0)
            progress = AttemptProgress(id=latest.id, origin=latest.origin, step=final.last_step, seconds=seconds)
        else:
            ledger = (
                account(ledger, Stage.RESTART, ledger.until) if latest or _follows_failure(events, attempt) else ledger
            )
            step = max(0, first.first_step - 1)
            is_known = own[0].continues_numbering
            progress = AttemptProgress(
                origin=(StepOrigin.RESUMED if step else StepOrigin.STARTED_OVER) if is_known else StepOrigin.UNKNOWN,
                first_step=step,
                resumed_from=step if is_known and not (latest and latest.origin is StepOrigin.UNKNOWN) else None,
                step=final.last_step,
                seconds=max(0.0, final.end - first.start),
            )
        shares = last if attempt == max(each.attempt for each in timelines) else None
        ledger = account(ledger, Stage.TRAINING, final.end, TimeSpent.of_progress(progress, shares, None, attempt))
    if events.ended is None:
        return ledger
    return account(
        failed(ledger) if events.result == "Failed" else ledger, Stage.STOPPED, max(events.ended, ledger.until)
    )


def _follows_failure(events: Events, attempt: int) -> bool:
    """Return True if a failure has come before this attempt."""
    return any(each.action == RESTARTED and each.attempt < attempt for each in events.incidents)
