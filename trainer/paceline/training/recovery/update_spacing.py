"""Warn if a resumed script makes its updates at different batches of the epoch than the saved run did.

A resumed epoch yields only its remaining batches, so `enumerate` starts again, and `if index % N == 0` shifts. A
snapshot therefore records how far apart each optimizer's updates were. The warning needs both signs of that mistake:
the first update after the resume breaks the spacing, and it fits an index that has started again. Irregular updates,
such as those of a token budget, have no spacing, and updates that a GradScaler skips do not break it.
"""

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass

from paceline.base.terminal import script_warnings
from paceline.training.data.position import Iteration

MIN_GAPS = 3  # Fewer may have a common divisor by chance.
SHIFTED = (
    "before the resume, updates came every %d batches, but they now fall on other batches of the epoch, probably "
    "because enumerate() has started again; loop with `for index, batch in paceline.numbered(batches)`"
)


@dataclass
class Spacing:
    """The distances between one optimizer's updates, in batches. The field names are part of the checkpoint format."""

    stride: int = 0  # The greatest common divisor of the gaps within epochs.
    gaps: int = 0  # The number of those gaps.
    # The last update: its epoch, and the batches up to it in that epoch and in the script's own loop.
    dataset: int = -1
    epoch: int = -1
    given: int = 0
    yielded: int = 0
    last_gap: int = 0  # It counts only once another batch follows, because scripts also update after an epoch's last.

    def is_in(self, dataset: int, iteration: Iteration) -> bool:
        """Return True if the last update was made in this iteration's epoch."""
        return (self.dataset, self.epoch) == (dataset, iteration.epoch)

    def is_shifted_by_restart(self, iteration: Iteration) -> bool:
        """Return True if an update now is misplaced because the script's batch index restarted from 0 at the resume.

        The update then keeps the saved spacing in the script's count of batches, but not in the epoch's.
        """
        if self.gaps < MIN_GAPS or iteration.given <= iteration.yielded_here or iteration.rest:
            return False
        fits_epoch = (iteration.given - self.given) % self.stride == 0
        return not fits_epoch and (iteration.yielded_here - self.yielded) % self.stride == 0


class UpdateSpacings:
    """The spacing of each optimizer group of one script. `saved` is the result of `to_stored` in an earlier process."""

    def __init__(self, saved: Mapping[int, Mapping[str, int]] | None = None) -> None:
        self._spacings = {group: Spacing(**each) for group, each in (saved or {}).items()}
        self._unchecked = set(self._spacings)  # The groups that have made no update since the resume.
        self._shifted = set[int]()  # Those whose last gap looks shifted.
        self._stepped = set[int]()  # Since the last batch request.

    def to_stored(self) -> dict[int, dict[str, int]]:
        """Return the spacings as plain data."""
        return {group: asdict(spacing) for group, spacing in self._spacings.items()}

    def step_ended(self, group: int) -> None:
        """Record an update, which belongs to the batch that the script has."""
        self._stepped.add(group)

    def batch_requested(self, dataset: int, iteration: Iteration | None) -> None:
        """Handle a request for a training batch. `iteration` is None if the script is starting a new iteration."""
        if iteration is not None:
            self._count_last_gaps(dataset, iteration)
            for group in self._stepped:
                self._add_update(group, dataset, iteration)
        self._stepped.clear()

    def _count_last_gaps(self, dataset: int, iteration: Iteration) -> None:
        for group, spacing in self._spacings.items():
            if spacing.last_gap and spacing.is_in(dataset, iteration) and iteration.given > spacing.given:
                if group in self._shifted:
                    script_warnings.warn(SHIFTED, spacing.stride)
                else:
                    spacing.stride = math.gcd(spacing.stride, spacing.last_gap)
                    spacing.gaps += 1
                spacing.last_gap = 0

    def _add_update(self, group: int, dataset: int, iteration: Iteration) -> None:
        spacing = self._spacings.setdefault(group, Spacing())
        is_same_epoch = spacing.is_in(dataset, iteration)
        self._shifted.discard(group)
        if group in self._unchecked and is_same_epoch and spacing.is_shifted_by_restart(iteration):
            self._shifted.add(group)
        self._unchecked.discard(group)
        spacing.last_gap = iteration.given - spacing.given if is_same_epoch else 0
        spacing.dataset = dataset
        spacing.epoch = iteration.epoch
        spacing.given = iteration.given
        spacing.yielded = iteration.yielded_here
