"""Where a worker is in a dataset: live iterations, and the positions that snapshots store."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from paceline.data.remainder import WHOLE, Remainder, Uneven
from paceline_core.errors import UsageError

# A script that trains on its model's own output may create a dataset in each of 100,000 rounds. Most discarded datasets
# end at the same position, so the numbers of those that share a position are stored as runs.
Run = list[Any]  # [first number, last number, stride (0 for a single dataset), stored position]
RECENT = 16  # A dataset can extend only this many of the latest runs.


@dataclass(eq=False)
class Pass:
    """One iteration over a data set."""

    epoch: int
    outer: "Pass | None" = None  # the iteration during which this one began
    steps: int = 0
    steps_within: int | None = None  # at its end
    open: bool = True
    given: int = 0  # batches handed out: the next one's place in the epoch
    given_here: int = 0  # those that this process handed out
    length: int = 0  # batches of the epoch, known at its end
    given_at: float = math.inf  # when the newest was (time.perf_counter), until a gradient comes after it
    computed: int = 0  # batches after which gradients came before the next was handed out
    number: int = 0  # of iterations that began with this epoch
    size: int | None = None  # items of the data set in each batch; None where its loader divides them itself
    begins_anew: bool = True  # whether the data can be read again from its beginning
    rest: Remainder = WHOLE  # what other numbers of workers have left of the epoch, which it divides
    computes: bool = False  # whether a batch was handed out while gradients are computed: not to evaluate
    is_exhausted: bool = False  # not left early
    goes_on: bool = False  # it, or a part of it, was made in the run that this one goes on from
    counts: list[int] = field(default_factory=list)  # batches handed out where it began, and at its first three steps

    @property
    def is_left_before_a_step(self) -> bool:
        """Whether steps came after it had been left early; one step with all of its batches ends it as any other."""
        return not self.open and self.steps_within == 0 and not self.is_exhausted

    @property
    def turned(self) -> int:
        """Of an iteration that has ended: where in it a cycle is that gives as many of its batches for each step."""
        if self.steps_within is None or not self.length:
            return 0
        again = (self.steps - self.steps_within) * self.given_here // max(1, self.steps_within - self.goes_on)
        return (self.given + again) % self.length


@dataclass(frozen=True)
class DataPosition:
    """Where a data set is."""

    epoch: int
    given: int | None  # batches handed out in it; None: its iteration has ended
    looks: Mapping[int, int] = field(default_factory=dict)  # iterations without a step before the one of each epoch
    size: int | None = None  # as of a Pass
    base: int = 0  # as of a Remainder
    missed: tuple[int, ...] = ()
    uneven: Mapping[int, Uneven] = field(default_factory=dict)  # of this epoch, and of later ones that were begun
    # batches that the script has asked for, beside those given, before it computes with the last one; None: not known
    ahead: int | None = None
    is_drawn: bool = False  # whether the iteration was left before the first step, as by next(iter(loader)) for each
    is_kept: bool = False  # whether steps were made after its end, and before the script asked for another
    turned: int = 0  # the next batch of a cycle that gives them again since

    @classmethod
    def of_state(cls, saved: Mapping[str, Any]) -> "DataPosition":
        """As `dataclasses.asdict` has written it."""
        uneven = {epoch: Uneven.of_state(it) for epoch, it in saved.get("uneven", {}).items()}
        return cls(**{**saved, "uneven": uneven})

    @property
    def rest(self) -> Remainder:
        """What of the epoch is divided."""
        return Remainder(self.base, tuple(self.missed), self.uneven.get(self.epoch))

    def of_others(self, workers: int) -> "DataPosition":
        """Where another number of workers goes on from so many, who have handed out equally much.

        They have handed out the beginning of the epoch's order, for each takes every `workers`-th item of it. Raises
        UsageError where that is not so.
        """
        if self.given is None:
            return self
        self._demand_divisible(self.given > 0)
        rest = self.rest.after(self.given * (self.size or 0), workers)
        return replace(self, given=0, base=rest.base, missed=rest.missed)

    def of_uneven(self, places: Sequence[tuple[int, int | None]]) -> "DataPosition":
        """Where another number of workers goes on from these, of which each was at a place of its own.

        `places`: of each the epoch, and batches handed out in it (None: all). This position is that of the one that was
        furthest behind. Raises UsageError as `of_others`.
        """
        begins = [epoch + (given is None) for epoch, given in places]
        self._demand_divisible(any(given for _, given in places) or len(set(begins)) > 1)

        def given_in(epoch: int) -> tuple[int | None, ...]:
            return tuple(
                None if epoch < first else (given or 0) * (self.size or 0) if epoch == its else 0
                for first, (its, given) in zip(begins, places, strict=True)
            )

        uneven = dict(self.uneven)
        for epoch in range(min(begins), max(begins) + 1):
            if any(given != 0 for given in given_in(epoch)):
                rest = self.rest if epoch == self.epoch else Remainder(uneven=self.uneven.get(epoch))
                uneven[epoch] = Uneven(rest, given_in(epoch))
        if self.given is None and min(begins) == self.epoch + 1:
            return replace(self, uneven=uneven)
        return DataPosition(min(begins), 0, self.looks, self.size, uneven=uneven)

    def _demand_divisible(self, is_divided: bool) -> None:
        if is_divided and self.size is None:
            raise UsageError(
                "the checkpoint was saved by another number of workers, in an epoch of a loader whose sampler divides "
                "the samples itself: leave that to paceline.shard(), or go on with as many workers"
            )


def add_ended(runs: list[Run], number: int, place: Mapping[str, Any]) -> None:
    """Add a discarded dataset to the runs. Its number must be higher than all earlier ones."""
    for run in reversed(runs[-RECENT:]):  # A script may create several datasets per round.
        _, last, stride, position = run
        if last < number == last + (stride or number - last) and position == place:
            run[1:3] = number, number - last
            return
    runs.append([number, number, 0, place])


def ended_places(runs: list[Run]) -> Iterator[tuple[int, Mapping[str, Any]]]:
    """Yield each dataset's number and position. Datasets in one run share the position object."""
    for first, last, stride, position in runs:
        for number in range(first, last + 1, stride or 1):
            yield number, position
