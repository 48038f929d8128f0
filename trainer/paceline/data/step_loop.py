"""The loop that paceline.steps returns: a fixed number of batches, across epochs."""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import closing
from typing import Any, NamedTuple, cast

from paceline.data.position import Iteration
from paceline.data.sharded_loader import ShardedLoader
from paceline_core.errors import UsageError

NAME = "paceline.steps"  # Its name among a snapshot's objects.
NO_BATCHES = (
    "paceline.steps() got no batch from its loader after {step} of {total} steps; pass a loader that has batches and "
    "can be read again, not an iterator"
)


class StandaloneSteps:
    """The loop of a script that runs without Paceline."""

    def __init__(self, loader: Iterable[Any], total: int) -> None:
        self._loader = loader
        self._total = total

    def __len__(self) -> int:
        return self._total

    def __iter__(self) -> Iterator[tuple[int, Any]]:
        step = 0
        epoch = 0
        while step < self._total:
            _set_epoch(self._loader, epoch)
            before = step
            for numbered in zip(range(before, self._total), self._loader, strict=False):
                yield numbered
                step += 1
            if step == before:
                raise UsageError(NO_BATCHES.format(step=step, total=self._total))
            epoch += 1


class Progress(NamedTuple):
    """The progress of the loops over one dataset, which a script may run one after another."""

    ended_loops: int = 0
    steps: int = 0  # Those of the next or current loop.


class StepCounts:
    """One script's loops, by dataset. Snapshots store their progress."""

    def __init__(self) -> None:
        self._ended: dict[int, int] = {}
        self._open: dict[int, StepLoop] = {}

    def ended_loops(self, dataset: int) -> int:
        """Return the number of loops over a dataset that have ended."""
        return self._ended.get(dataset, 0)

    def begin(self, dataset: int, loop: "StepLoop") -> None:
        """Record a loop's start. One within another over the same dataset is an evaluation, and does not count."""
        self._open.setdefault(dataset, loop)

    def end(self, dataset: int, loop: "StepLoop") -> None:
        """Record a loop's end."""
        if self._open.get(dataset) is loop:
            del self._open[dataset]
            self._ended[dataset] = self.ended_loops(dataset) + 1

    def state_dict(self) -> dict[str, Any]:
        """Return each dataset's progress."""
        steps = {dataset: loop.completed for dataset, loop in self._open.items()}
        return {str(n): Progress(self.ended_loops(n), steps.get(n, 0)) for n in sorted({*self._ended, *steps})}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Do nothing, because each loop has read its progress from the snapshot before it started."""


class StepLoop:
    """One loop over a sharded loader. `saved` is the dataset's progress in the snapshot that the worker resumes from.

    `on_end` is called when the loop completes, but not when it is left early.
    """

    def __init__(
        self, loader: ShardedLoader, total: int, counts: StepCounts, saved: Progress, on_end: Callable[[], None]
    ) -> None:
        self._loader = loader
        self._epochs = loader.data_set.epochs
        self._total = total
        self._counts = counts
        self._on_end = on_end
        self._had_ended = counts.ended_loops(loader.data_set.number) < saved.ended_loops
        self._before_epoch = saved.steps  # The steps before those of `_iteration`.
        self._iteration: Iteration | None = None

    @property
    def completed(self) -> int:
        """Return the number of steps so far. A batch whose gradient was rejected and is recomputed counts once."""
        return self._before_epoch + (self._iteration.yielded_here if self._iteration else 0)

    def __len__(self) -> int:
        return 0 if self._had_ended else max(0, self._total - self.completed)

    def __iter__(self) -> Iterator[tuple[int, Any]]:
        dataset = self._loader.data_set.number
        self._counts.begin(dataset, self)
        try:
            while not self._had_ended and (len(self) or self._epochs.is_seeking()) and not self._loader.is_over():
                yield from self._epoch()
        finally:
            self._counts.end(dataset, self)
        if not self._had_ended:
            self._on_end()

    def _epoch(self) -> Iterator[tuple[int, Any]]:
        """Yield the steps of the next epoch, which has none if the resumed run had completed it.

        The last step is followed by one more request, because a worker takes its snapshots at requests.
        """
        epoch = self._epochs.next_epoch()
        was_seeking = self._epochs.is_seeking()
        _set_epoch(self._loader.unsharded, epoch)
        with closing(cast(Generator[Any], iter(self._loader))) as batches:
            for batch in batches:
                if self._epochs.is_seeking():
                    continue
                self._iteration = self._iteration or self._epochs.open()[0]
                if self.completed > self._total:
                    break
                yield self.completed - 1, batch
        is_empty = self._iteration is None and self._epochs.next_epoch() == epoch and not was_seeking
        self._before_epoch = self.completed
        self._iteration = None
        if is_empty and not self._loader.is_over():
            raise UsageError(NO_BATCHES.format(step=self.completed, total=self._total))


def _set_epoch(loader: Any, epoch: int) -> None:
    """Tell the parts of a loader their epoch, as the script would do in a loop over epochs."""
    batch_sampler = getattr(loader, "batch_sampler", None)
    samplers = (getattr(owner, "sampler", None) for owner in (loader, batch_sampler))
    parts = {id(part): part for part in (loader, getattr(loader, "dataset", None), batch_sampler, *samplers)}
    for part in parts.values():
        if callable(set_epoch := getattr(part, "set_epoch", None)):
            set_epoch(epoch)
