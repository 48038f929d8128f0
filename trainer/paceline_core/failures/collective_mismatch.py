"""Find where workers that wait in different collectives diverged, by comparing their forward passes."""

from collections.abc import Iterator, Sequence

from paceline_core.failures.process import Process
from paceline_core.reporting.number_ranges import worker_names

EXTRA = "made an extra forward pass"
SKIPPED = "skipped the backward pass of a forward pass"


def describe(workers: Sequence[Process]) -> str:
    """Return a clause about the latest extra forward pass or skipped backward pass of some workers, or ""."""
    known = [each for each in workers if each.rank is not None and each.forward_calls]
    found = max(_differences(known), default=None)
    if found is None:
        return ""
    step, line, what, ranks = found
    when = f"after step {step:,}" if step else "before the first step"
    return f"the ranks diverged when {worker_names(ranks)} {what} (at {line}, {when})"


def _differences(workers: Sequence[Process]) -> Iterator[tuple[int, str, str, list[int]]]:
    """Yield (step, line, description, ranks) for each way in which some workers' forward passes differ."""
    lines = {each.rank or 0: {calls.line: calls for calls in each.forward_calls} for each in workers}
    for line in {line for own in lines.values() for line in own}:
        callers = {rank: own[line] for rank, own in lines.items() if line in own}
        if len(callers) < len(lines):
            yield max(calls.step for calls in callers.values()), line, EXTRA, sorted(callers)
            continue
        usual = min(callers.values(), key=lambda calls: calls.without_backward)
        # Where most calls have no backward pass of their own, as in a GAN, one worker may just be a call ahead.
        if 2 * usual.without_backward < usual.calls:
            skipping = {
                rank: calls for rank, calls in callers.items() if calls.without_backward > usual.without_backward
            }
            if skipping:
                yield max(calls.step for calls in skipping.values()), line, SKIPPED, sorted(skipping)
