"""A worker's position in a dataset: live iterations, and the positions that snapshots store."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from paceline.training.data.remainder import WHOLE, Remainder, Uneven
from paceline_core.errors import UsageError

# A script that trains on its model's own output may create a dataset in each of 100,000 rounds. Most discarded datasets
# end at the same position, so the numbers of those that share a position are stored as runs.
Run = list[Any]  # [first number, last number, stride (0 for a single dataset), stored position]
RECENT = 16  # A dataset can extend only this many of the latest runs.


@dataclass(eq=False)
class Iteration:
    """One iteration over a dataset."""

    epoch: int
    outer: "Iteration | None" = None  # The iteration during which this one started.
    steps: int = 0
    steps_within: int | None = None  # `steps` at the moment when it ended.
    open: bool = True
    given: int = 0  # The batches yielded so far, which is the next one's index in the epoch.
    yielded_here: int = 0  # Those that this process yielded.
    length: int = 0  # The epoch's number of batches, known at its end.
    yielded_at: float = math.inf  # When the newest batch was yielded (time.perf_counter), until a gradient follows.
    computed: int = 0  # The batches that were followed by a gradient before the next was yielded.
    number: int = 0  # Its index among the iterations that started in this epoch.
    size: int | None = None  # Items per batch; None if the script shards the data itself.
    group_size: int | None = None  # Samples per group of similar lengths; 0 without groups, None until it is chosen.
    is_rereadable: bool = True  # The data can be read again from its beginning.
    rest: Remainder = WHOLE  # The part of the epoch that an earlier set of workers has left.
    computes: bool = False  # A batch was yielded with gradients enabled, so this is not an evaluation.
    is_exhausted: bool = False  # It was not left early.
    is_resumed: bool = False  # The resumed run had completed all or part of it.
    counts: list[int] = field(default_factory=list)  # `given` at its start and at its first three steps.

    @property
    def is_left_before_a_step(self) -> bool:
        """Return True if the script broke out of this iteration before making any step."""
        return not self.open and self.steps_within == 0 and not self.is_exhausted

    @property
    def turned(self) -> int:
        """Return the index of the batch that an `itertools.cycle` over this ended iteration has reached.

        This assumes that every step uses the same number of batches.
        """
        if self.steps_within is None or not self.length:
            return 0
        again = (self.steps - self.steps_within) * self.yielded_here // max(1, self.steps_within - self.is_resumed)
        return (self.given + again) % self.length


@dataclass(frozen=True)
class DataPosition:
    """A worker's position in one dataset. The field names are part of the checkpoint format."""

    epoch: int
    given: int | None  # The batches yielded in that epoch; None if its iteration has ended.
    # By epoch, the iterations without a step that preceded the one with steps.
    looks: Mapping[int, int] = field(default_factory=dict)
    size: int | None = None  # As in Iteration.
    base: int = 0  # As in Remainder.
    missed: tuple[int, ...] = ()
    uneven: Mapping[int, Uneven] = field(default_factory=dict)  # For this epoch, and later ones that had been started.
    # The batches beyond `given` that the script prefetches; None if unknown.
    ahead: int | None = None
    is_drawn: bool = False  # The iteration was left before its first step, as with next(iter(loader)).
    is_kept: bool = False  # Steps followed the iteration's end, before the script started another.
    turned: int = 0  # The next batch of a cycle over that iteration.
    group_size: int = 0  # As in Iteration, for the epochs that have been started.

    @classmethod
    def from_stored(cls, saved: Mapping[str, Any]) -> "DataPosition":
        """Parse the result of `to_stored`."""
        uneven = {epoch: Uneven.from_stored(uneven_state) for epoch, uneven_state in saved.get("uneven", {}).items()}
        return cls(**{**saved, "uneven": uneven})

    def to_stored(self) -> dict[str, Any]:
        """Return the fields as plain data. An unused `group_size` is left out, because earlier releases refuse it."""
        return {name: value for name, value in asdict(self).items() if value or name != "group_size"}

    @property
    def rest(self) -> Remainder:
        """Return the part of the epoch that remains to be divided among the workers."""
        return Remainder(self.base, tuple(self.missed), self.uneven.get(self.epoch))

    def for_resharding(self, workers: int) -> "DataPosition":
        """Convert the position of `workers` workers in lockstep into one for any number of workers.

        Together they have used a prefix of the epoch's order. Raises UsageError if the script shards the data itself.
        """
        if self.given is None:
            return self
        self._check_reshardable(self.given > 0)
        rest = self.rest.after(self.given * (self.size or 0), workers)
        return replace(self, given=0, base=rest.base, missed=rest.missed)

    def for_uneven_resharding(self, places: Sequence[tuple[int, int | None]]) -> "DataPosition":
        """Convert the positions of workers that were not in lockstep into one for any number of workers.

        `places` holds each worker's epoch and batch count (None for all), and `self` is the position furthest behind.
        Raises UsageError like `for_resharding`.
        """
        first_epochs = [epoch + (given is None) for epoch, given in places]
        self._check_reshardable(any(given for _, given in places) or len(set(first_epochs)) > 1)

        def given_in(epoch: int) -> tuple[int | None, ...]:
            return tuple(
                None if epoch < first else (given or 0) * (self.size or 0) if epoch == own_epoch else 0
                for first, (own_epoch, given) in zip(first_epochs, places, strict=True)
            )

        uneven = dict(self.uneven)
        for epoch in range(min(first_epochs), max(first_epochs) + 1):
            if any(given != 0 for given in given_in(epoch)):
                rest = self.rest if epoch == self.epoch else Remainder(uneven=self.uneven.get(epoch))
                uneven[epoch] = Uneven(rest, given_in(epoch))
        if self.given is None and min(first_epochs) == self.epoch + 1:
            return replace(self, uneven=uneven)
        return DataPosition(min(first_epochs), 0, self.looks, self.size, uneven=uneven, group_size=self.group_size)

    def _check_reshardable(self, is_divided: bool) -> None:
        if is_divided and self.size is None:
            raise UsageError(
                "the checkpoint was saved by a different number of workers, in the middle of an epoch whose sampler "
                "shards the data itself; resume with the same number of workers or, in a script without a "
                "framework, let paceline.shard() do the sharding"
            )


def add_discarded(runs: list[Run], number: int, final: Mapping[str, Any]) -> None:
    """Add a discarded dataset's final position to `runs`, a run-length encoded list.

    Its number must be higher than all earlier ones.
    """
    for run in reversed(runs[-RECENT:]):  # A script may create several datasets per round.
        _, last, stride, position = run
        if last < number == last + (stride or number - last) and position == final:
            run[1:3] = number, number - last
            return
    runs.append([number, number, 0, final])


def discarded_positions_of(runs: list[Run]) -> Iterator[tuple[int, Mapping[str, Any]]]:
    """Yield each dataset's number and position. Datasets in one run share the position object."""
    for first, last, stride, position in runs:
        for number in range(first, last + 1, stride or 1):
            yield number, position
