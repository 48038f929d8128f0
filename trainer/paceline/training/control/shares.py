"""Check at the end of a training with parameter servers that each worker made its share of the steps."""

from collections.abc import Mapping
from dataclasses import dataclass

from paceline.base.terminal import script_warnings
from paceline_core.errors import UsageError
from paceline_core.knobs import Knobs
from paceline_core.reporting.number_ranges import ranges

EARLY_FRACTION = 0.9  # A worker with less than this fraction of the most steps has ended well before the others.
NOT_ITS_SHARE = (
    "worker-{worker} did not do its share: it was replaced, and its script then ended after {steps} of {expected} "
    "steps. Make the loop continue where it was, with paceline.epochs() or paceline.steps(), or with the class in "
    "paceline.integrations for its framework, and keep the variables that end it in paceline.state(). If it is meant "
    "to end early, pass its own number of steps to paceline.distribute() as total_steps"
)
ENDED_EARLY = (
    "worker-%d ended after %d steps, but worker-%d made %d%s; if that is intended, pass each worker's own number of "
    "steps to paceline.distribute() as total_steps"
)


@dataclass(frozen=True)
class Share:
    """The number of steps that one rank had made when its script ended, including those made before any replacement."""

    steps: int
    total_steps: int | None
    was_replaced: bool

    @property
    def is_complete(self) -> bool:
        """Return True if the worker made all the steps that its script declared."""
        return self.total_steps is not None and self.steps >= self.total_steps


def check_shares(shares: Mapping[int, Share], knobs: Knobs) -> None:
    """Raise UsageError if a replacement ended early, and warn if another worker did, which may be intended."""
    if knobs.local is not None and knobs.local.updates is not None:  # The servers end the training.
        return
    leader = max(shares, key=lambda worker: shares[worker].steps)
    most = shares[leader].steps
    short = {worker: share for worker, share in sorted(shares.items()) if share.steps < most and not share.is_complete}
    # With workers.minReplicas, the others may have made steps without the replacement.
    may_miss_steps = knobs.minimum is not None
    in_lockstep = knobs.local is None and knobs.waits_for_all
    undisturbed = min((share.steps for share in shares.values() if not share.was_replaced), default=most)
    has_run_to_end = any(share.is_complete for share in shares.values())
    for worker, share in short.items():
        if not share.was_replaced or may_miss_steps:
            continue
        if share.total_steps is not None and has_run_to_end:
            raise UsageError(NOT_ITS_SHARE.format(worker=worker, steps=share.steps, expected=share.total_steps))
        if in_lockstep and share.steps < undisturbed:
            raise UsageError(NOT_ITS_SHARE.format(worker=worker, steps=share.steps, expected=undisturbed))
    early = [worker for worker, share in short.items() if share.steps < min(EARLY_FRACTION * most, most - 1)]
    if early and not knobs.repeats:  # Otherwise a slow worker's count includes its repeated steps.
        others = f" (also early: workers {ranges(early[1:])})" if early[1:] else ""
        script_warnings.warn(ENDED_EARLY, early[0], shares[early[0]].steps, leader, most, others)
