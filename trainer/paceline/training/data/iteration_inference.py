"""Infer from one iteration's counts how far the script prefetches, and whether it trains with the batches.

As in `loop_inference`, add no rules here.
"""

from paceline.training.data.position import Iteration


def prefetch_after_step(iteration: Iteration, known: int | None) -> int | None:
    """Update the number of batches that the script prefetches, from the batch counts at an iteration's first steps.

    A prefetching script requests more batches before its first step than before the next ones. So does one whose first
    steps a GradScaler skips, but that one has computed gradients for each batch.
    """
    counts = iteration.counts = iteration.counts or [0]
    if not iteration.open or len(counts) == 4 or iteration.given == counts[-1]:
        return known
    counts.append(iteration.given)
    if counts[1] == counts[0] + 1:
        return 0
    if len(counts) < 4:
        return known
    start, first, second, third = counts
    extra = first - start - (second - first) if third - second == second - first else 0
    return max(0, min(extra, third - start - iteration.computed))


def prefetch_after_epoch(iteration: Iteration) -> int | None:
    """Infer prefetching from an epoch that was too short for `prefetch_after_step`. Return None if inconclusive."""
    if not iteration.steps or iteration.steps_within is None:
        return None
    stepped_after_end = iteration.is_exhausted and iteration.steps > iteration.steps_within
    return int(stepped_after_end and iteration.computed < iteration.yielded_here)


def trains_after_end(iteration: Iteration, others_are_open: bool) -> bool:
    """Return True if steps after an iteration's end use its batches, and False if it was an evaluation."""
    return iteration.computes and not (iteration.is_exhausted and others_are_open)
