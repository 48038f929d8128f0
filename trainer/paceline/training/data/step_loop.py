"""The loop that paceline.steps returns: a fixed number of batches, across epochs."""

from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass, field
from typing import Any, cast

from paceline.training.data.loader_kinds import set_epoch_of_parts
from paceline.training.data.position import Iteration
from paceline.training.data.sharded_loader import ShardedLoader
from paceline_core.errors import UsageError

NAME = "paceline.steps"  # Its name among a snapshot's objects.
NO_BATCHES = (
    "paceline.steps() got no batch from its loader after {step} of {total} steps; pass a loader that has batches and "
    "can be read again, not an iterator"
)
OTHER_EPOCH = (
    "the checkpoint's paceline.steps() loop began in epoch {saved}, but this one begins in epoch {epoch}; resume with "
    "the script that saved it, and repeat such a loop with range() instead of paceline.epochs()"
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
            set_epoch_of_parts(self._loader, epoch)
            before = step
            for numbered in zip(range(before, self._total), self._loader, strict=False):
                yield numbered
                step += 1
            if step == before:
                raise UsageError(NO_BATCHES.format(step=step, total=self._total))
            epoch += 1


@dataclass
class LoopProgress:
    """The progress of the consecutive paceline.steps loops over one dataset.

    Each loop is identified by its first epoch.
    """

    ended: dict[int, int] = field(default_factory=dict)  # For each loop that has ended, the epoch after its last.
    first_epoch: int | None = None  # That of the open loop.
    steps: int = 0  # Those of the open loop.
    is_left: bool = False  # The script left the open loop after them. The snapshot stores this itself.

    def to_stored(self) -> dict[str, Any]:
        """Return the progress as plain data."""
        return {"ended": dict(self.ended), "first_epoch": self.first_epoch, "steps": self.steps}


class StepCounts:
    """One script's loops, by dataset. Snapshots store their progress."""

    def __init__(self) -> None:
        self._ended = defaultdict[int, dict[int, int]](dict)
        self._open: dict[int, StepLoop] = {}

    def begin(self, dataset: int, loop: "StepLoop") -> None:
        """Record a loop's start. A loop nested in another over the same dataset is an evaluation, and is ignored."""
        self._open.setdefault(dataset, loop)

    def end(self, dataset: int, loop: "StepLoop", next_epoch: int) -> None:
        """Record a loop's end. A loop that did not advance the epoch is not recorded."""
        if self._open.get(dataset) is loop:
            del self._open[dataset]
            if next_epoch > loop.first_epoch:
                self._ended[dataset][loop.first_epoch] = next_epoch

    def state_dict(self) -> dict[str, Any]:
        """Return each dataset's progress."""
        found = {dataset: LoopProgress(ended) for dataset, ended in self._ended.items()}
        for dataset, loop in self._open.items():
            found[dataset] = LoopProgress(self._ended.get(dataset, {}), loop.first_epoch, loop.completed)
        return {str(dataset): progress.to_stored() for dataset, progress in found.items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the record of the ended loops. The open loop has already read its progress from the snapshot."""
        for dataset, progress in state.items():
            self._ended[int(dataset)].update(progress["ended"])


@dataclass(eq=False, repr=False)
class StepLoop:
    """A loop over a sharded loader. It runs in the context `running`, and calls `on_leave` at a `break` after steps.

    `saved` returns the dataset's progress in the snapshot, or an empty one once the worker has reached its position.
    """

    loader: ShardedLoader
    total: int
    counts: StepCounts
    saved: Callable[[], LoopProgress]
    running: Callable[[], AbstractContextManager[None]]
    on_leave: Callable[[], None]

    def __post_init__(self) -> None:
        self._epochs = self.loader.data_set.epochs
        self.first_epoch = 0
        self._before_epoch = 0  # The steps before those of `_iteration`.
        self._iteration: Iteration | None = None

    @property
    def completed(self) -> int:
        """Return the number of steps so far. A batch whose gradient was rejected and is recomputed counts once."""
        return self._before_epoch + (self._iteration.yielded_here if self._iteration else 0)

    def __len__(self) -> int:
        saved = self.saved()
        return 0 if self._epochs.next_epoch() in saved.ended else max(0, self.total - saved.steps)

    def __iter__(self) -> Iterator[tuple[int, Any]]:
        with self.running():
            yield from self._steps()

    def _steps(self) -> Iterator[tuple[int, Any]]:
        saved = self.saved()
        total = saved.steps if saved.is_left else self.total
        self.first_epoch = self._epochs.next_epoch()
        if self.first_epoch in saved.ended:
            self._skip_to(saved.ended[self.first_epoch])
            return
        if saved.first_epoch not in (None, self.first_epoch):
            raise UsageError(OTHER_EPOCH.format(saved=saved.first_epoch, epoch=self.first_epoch))
        self._before_epoch = saved.steps
        self._iteration = None
        self.counts.begin(self.loader.data_set.number, self)
        try:
            while (self.completed < total or self._epochs.is_seeking()) and not self.loader.is_over():
                yield from self._epoch(total)
        finally:
            if not self.loader.is_finalizing():
                self.counts.end(self.loader.data_set.number, self, self._epochs.next_epoch())

    def _skip_to(self, epoch: int) -> None:
        """Pass through the epochs of a loop that the resumed run had ended, so that the next loop starts after them."""
        while self._epochs.is_seeking() and self._epochs.next_epoch() < epoch:
            set_epoch_of_parts(self.loader.unsharded, self._epochs.next_epoch())
            deque(self.loader, maxlen=0)

    def _epoch(self, total: int) -> Iterator[tuple[int, Any]]:
        """Yield the steps of the next epoch, or nothing if that epoch was completed before the resume.

        The last step is followed by one more request, because a worker takes its snapshots at requests.
        """
        epoch = self._epochs.next_epoch()
        was_seeking = self._epochs.is_seeking()
        set_epoch_of_parts(self.loader.unsharded, epoch)
        with closing(cast(Generator[Any], iter(self.loader))) as batches:
            for batch in batches:
                if self._epochs.is_seeking():
                    continue
                self._iteration = self._iteration or self._epochs.open()[0]
                if self.completed > total:
                    break
                try:
                    yield self.completed - 1, batch
                except GeneratorExit:
                    if not self.loader.is_finalizing() and self._epochs.next_epoch() > self.first_epoch:
                        self.on_leave()
                    raise
        is_empty = self._iteration is None and self._epochs.next_epoch() == epoch and not was_seeking
        self._before_epoch = self.completed
        self._iteration = None
        if is_empty and not self.loader.is_over():
            raise UsageError(NO_BATCHES.format(step=self.completed, total=self.total))
