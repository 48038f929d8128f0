"""The iterable that paceline.shard returns."""

import math
import sys
import time
import weakref
from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, closing
from itertools import islice
from typing import Any, Protocol

import torch

from paceline.base._torch.introspection import is_held_by_cycle
from paceline.diagnosis.probe.injected_delay import InjectedDelay
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.probe.step_load import samples_in
from paceline.diagnosis.probe.step_rows import LastStep
from paceline.training.data.datasets import DataSet
from paceline.training.data.loader_kinds import BatchSource, Divided, Indexed, epoch_setters, nothing, set_epoch_of
from paceline.training.data.position import Iteration
from paceline.training.data.random_state import kept
from paceline.training.data.remainder import Remainder
from paceline_core.errors import UsageError
from paceline_core.lifecycle.slowdown import Slowed
from paceline_core.updates.events import GONE

RECOMPUTED_REASONS = "stale", GONE  # GONE means that the worker was cut off for so long that it was declared lost.
# A library that builds a new DataLoader from an existing one copies this option, which has no other use.
CONSTRUCTOR_OPTION = "multiprocessing_context"
REBUILT = (
    "a library is building a new DataLoader from the result of paceline.shard(), as Accelerate's skip_first_batches "
    "and Trainer's resume_from_checkpoint do; it would give every worker the same batches. Use the Trainer or "
    "Accelerator of paceline.integrations, resume with spec.checkpoint, or shard the rebuilt loader"
)


class RunningTraining(Protocol):
    """The interface through which a loader calls the training that it feeds."""

    clock: PhaseClock
    injected_delay: InjectedDelay
    recomputes: bool  # A batch is yielded again if its gradient is rejected as stale.
    needs_dry_runs: bool  # Each skipped epoch yields one dry-run batch.

    def count_samples(self, count: int) -> None:
        """Record the size of a batch."""

    def is_over(self) -> bool:
        """Return True if the training needs no more batches."""

    def last_step(self) -> LastStep | None:
        """Return the outcome of the last step, which is a new object for each step."""

    def accepted_steps(self) -> int:
        """Return the number of steps that were accepted so far."""

    def counts_steps(self) -> bool:
        """Return True if the script has asked how many steps it has completed, and so keeps its own step count."""

    def first_epoch(self, data_set: DataSet, count: int) -> int:
        """Return the epoch at which a loop of `count` epochs starts."""

    def dry_run(self) -> AbstractContextManager[None]:
        """Return a context in which the script processes a batch without effect."""

    def batch_requested(self, data_set: DataSet, iteration: Iteration | None) -> None:
        """Handle a request for the next batch. `iteration` is None if the script is starting a new iteration."""

    def iteration_ended(self, data_set: DataSet, iteration: Iteration) -> None:
        """Handle the end of an iteration."""


class ShardedLoader:
    """One worker's share of a loader's batches. Other attributes are those of the loader, which is not modified.

    With `onStale: Recompute`, all batches since the last optimizer step stay in memory.
    """

    is_finalizing = staticmethod(sys.is_finalizing)

    def __init__(self, loader: Any, source: BatchSource, training: RunningTraining) -> None:
        self._loader = loader
        self._source = source
        self._training = training
        self._left_out = 0  # The batches that the resumed iteration skipped.
        source.data_set.attach_loader(self, loader)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # These are this object's own, and are missing while it is being copied.
            raise AttributeError(name)
        if name == CONSTRUCTOR_OPTION and self._source.data_set.world_size > 1 and self._is_sharded_here():
            raise UsageError(REBUILT)
        return getattr(self._loader, name)

    @property
    def unsharded(self) -> Any:
        """Return the loader that was passed to paceline.shard()."""
        return self._loader

    @property
    def data_set(self) -> DataSet:
        """Return the dataset whose position this loader advances."""
        return self._source.data_set

    def __len__(self) -> int:
        """Return the number of batches per epoch, or of those that remain in a resumed one."""
        return max(0, len(self._source) - self._left_out)

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch of the next iteration, for example in a script that resumes by itself."""
        self._source.data_set.epochs.set(epoch)
        for part in ("sampler", "batch_sampler", "dataset"):
            set_epoch_of(getattr(self._loader, part, None), epoch)

    def epochs(self, count: int) -> range:
        """Return `range(count)` without the completed epochs."""
        return range(self._training.first_epoch(self._source.data_set, count), count)

    def numbered(self) -> Iterator[tuple[int, Any]]:
        """Start an iteration whose batches come with their indices in the epoch. `len` then covers the whole epoch."""
        return ((self._newest_index(), batch) for batch in self)

    def _newest_index(self) -> int:
        self._left_out = 0
        return max(0, self._source.data_set.epochs.open()[0].given - 1)  # A dry-run batch is not counted.

    def __iter__(self) -> Iterator[Any]:
        self._source.data_set.epochs.iter_called()
        iterator = self._iterate(lambda: is_held_by_cycle(reference()))
        reference = weakref.ref(iterator)
        return iterator

    def _iterate(self, is_cycled: Callable[[], bool]) -> Iterator[Any]:
        """Run one iteration, and more if a script that counts its steps would fail on an epoch that a resume skips.

        Such a script requests this batch in `except StopIteration`, where it cannot handle another end. If it may
        pass its own count of epochs to `set_epoch`, skipping several at once would make that count wrong.
        """
        needs_batch = isinstance(sys.exception(), StopIteration) and self._training.counts_steps()
        needs_batch = needs_batch and not epoch_setters(self._loader)
        iteration = yield from self._iterate_once(is_cycled)
        while needs_batch and iteration.is_resumed and not iteration.yielded_here:
            self._source.data_set.epochs.iter_called()
            iteration = yield from self._iterate_once(is_cycled)

    def _iterate_once(self, is_cycled: Callable[[], bool]) -> Generator[Any, None, Iteration]:
        """Run one iteration. `is_cycled` returns True if itertools.cycle reads it, and so never starts another."""
        epochs = self._source.data_set.epochs
        self._training.batch_requested(self._source.data_set, None)
        if self.is_over():
            self._source.data_set.count_idle_iteration()
        iteration = epochs.begin()
        iteration.size = self._source.items
        iteration.is_rereadable = self._source.is_rereadable
        try:
            before = epochs.before(iteration, self._source.data_set.division.workers)
            is_cycling = iteration.is_resumed and epochs.may_be_cycled(iteration) and is_cycled()
            if before is None and is_cycling:
                before = epochs.turned()  # The script is still in this epoch.
            if self._training.needs_dry_runs and (before is None or self._is_at_its_end(before, iteration)):
                yield from self._dry_run_batch(iteration)
            elif before is None and isinstance(self._source, Indexed):  # Only its sampler must be advanced.
                self._source.passes(iteration.epoch)
            if before is None:
                epochs.reach(iteration)
                return iteration  # The resumed run had completed this epoch.
            put_back = kept() if iteration.is_resumed else nothing

            def on_start() -> None:
                put_back()  # Undo the random draws of skipping, which the earlier run had made too.
                epochs.reach(iteration)

            self._left_out = 0 if iteration.rest else before
            yield from self._with_recomputes(iteration, self._batches(iteration, before, on_start))
            iteration.length = iteration.given
            if is_cycling and before:  # The cycle needs the whole epoch, in the same order.
                iteration.given = 0
                yield from self._with_recomputes(iteration, islice(self._batches(iteration, 0, kept()), before))
            iteration.is_exhausted = True
            return iteration
        finally:
            self._left_out = 0
            if not self.is_finalizing():  # Python has cleared the modules, if the script ended within an iteration.
                epochs.end(iteration)
                self._training.iteration_ended(self._source.data_set, iteration)

    def _is_sharded_here(self) -> bool:
        """Return True if Paceline shards this loader, and False if the script has sharded it itself."""
        return not isinstance(self._source, Divided)

    def _is_at_its_end(self, before: int, iteration: Iteration) -> bool:
        """Return True if the resumed epoch has no batches left or, after resharding, may have none."""
        if iteration.size:
            before += math.ceil(iteration.rest.base / (iteration.size * self._source.data_set.division.workers))
        try:
            return before > 0 and before >= len(self._source)
        except TypeError:
            return False

    def _dry_run_batch(self, iteration: Iteration) -> Iterator[Any]:
        """Yield one dry-run batch for a skipped epoch."""
        with closing(self._source.batches(iteration.epoch)) as source:
            batch = next(source, _END)
        if batch is not _END:
            with self._training.dry_run():
                yield batch

    def _batches(self, iteration: Iteration, before: int, on_start: Callable[[], None]) -> Iterator[Any]:
        """Yield this worker's batches, and switch to the new share whenever the epoch is resharded."""
        rest: Remainder | None = None
        while iteration.rest is not rest:
            rest = iteration.rest
            with closing(self._source.batches(iteration.epoch, before, on_start, rest)) as source:
                for batch in source:
                    if iteration.rest is rest:  # Otherwise it was resharded just as this worker started.
                        yield batch
                    if iteration.rest is not rest:
                        break
            before = 0
            on_start = nothing

    def _with_recomputes(self, iteration: Iteration, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield the batches, and repeat all those of a step that was rejected as stale, in the same order."""
        training = self._training
        given = list[Any]()
        again = deque[Any]()
        while not self.is_over() and (batch := again.popleft() if again else self._next(batches)) is not _END:
            before = training.last_step()
            accepted = training.accepted_steps()
            if training.recomputes:
                given.append(batch)
            iteration.given = iteration.given + 1
            iteration.yielded_here = iteration.yielded_here + 1
            iteration.yielded_at = time.perf_counter()
            iteration.computes = iteration.computes or torch.is_grad_enabled()
            yield batch
            self._source.data_set.epochs.resumed(iteration)
            last = training.last_step()
            if last is not before:
                is_left_out = training.accepted_steps() == accepted  # Every optimizer's step was rejected.
                trained = given[: max(0, len(given) - self._source.data_set.epochs.ahead)]
                del given[: len(trained)]  # The script has prefetched the rest.
                if last is not None and is_left_out and last.reason in RECOMPUTED_REASONS:
                    again.extendleft(reversed(trained))
                    iteration.given = iteration.given - len(trained)
                    iteration.yielded_here = iteration.yielded_here - len(trained)
            training.batch_requested(self._source.data_set, iteration)

    def is_over(self) -> bool:
        """Return True if the training needs no more of these batches. Evaluation data is still read."""
        return self._training.is_over() and self._source.data_set.epochs.has_trained

    def _next(self, batches: Iterator[Any]) -> Any:
        self._training.clock.enter("data")
        batch = next(batches, _END)
        if batch is not _END:
            self._training.injected_delay.pause(Slowed.DATA)
            self._training.count_samples(samples_in(batch))
        self._training.clock.enter("other")
        return batch


_END = object()
