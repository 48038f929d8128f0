"""The time without progress after which a worker counts as stalled. The alert PacelineStalled uses the same limit."""

from __future__ import annotations

from paceline_core.lifecycle.limits import STALL, Limit, words

MIN_SECONDS = 300.0
STEPS = 10  # The limit is at least this many typical steps.
NOTICE_SECONDS = 60.0  # A stall is reported this long before the timeout, but not before half of it.
LEAST_TIMEOUT = 1.0  # Healthy workers miss a shorter timeout of the script too, so it shows no stall.
SAMPLE_SECONDS = 1.0  # The longest time between two samples of a worker's progress.
MIN_REPORT_SECONDS = 0.1
REPORTS_PER_LIMIT = 20
CANNOT_APPLY = "runPolicy.stallTimeoutSeconds cannot apply without the measurements of all ranks"


def limit(step_seconds: float, timeout: float, chosen: float | None = None) -> float:
    """Return the limit in seconds, given the typical step time (0 if unknown) and the timeout that ends a wait.

    A limit that the user has `chosen` replaces `MIN_SECONDS`, and no timeout shortens it.
    """
    if chosen is not None:
        return max(chosen, STEPS * step_seconds)
    return min(max(MIN_SECONDS, STEPS * step_seconds), notice(timeout))


def notice(timeout: float) -> float:
    """Return the idle seconds by which a stall must be reported, so that the report precedes `timeout`."""
    return max(timeout / 2, timeout - NOTICE_SECONDS)


def report_period(stall_limit: float) -> float:
    """Return the seconds between two reports of an idle worker to the control server."""
    return max(MIN_REPORT_SECONDS, stall_limit / REPORTS_PER_LIMIT)


def hint(stall_timeout: float | None) -> str:
    """Return a sentence that says when a stalled job is restarted, or how to turn that on."""
    if stall_timeout is None:
        return "To restart a job that hangs, set runPolicy.stallTimeoutSeconds"
    return f"The job is restarted once it has stood still for {words(Limit(stall_timeout, STALL))}"
