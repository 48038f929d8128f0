"""This worker's part of the data, as the object that paceline.shard returns."""

import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing
from itertools import islice
from typing import Any, Protocol

import torch

from paceline._torch.introspection import is_held_by_cycle
from paceline.data.datasets import DataSet
from paceline.data.loader_kinds import BatchSource, nothing
from paceline.data.position import Pass
from paceline.data.random_state import kept
from paceline.data.remainder import Remainder
from paceline.telemetry.worker.injected_delay import InjectedDelay
from paceline.telemetry.worker.phase_clock import PhaseClock
from paceline.telemetry.worker.step_metrics import LastStep
from paceline_core.events import GONE
from paceline_core.launch import Slowed

COMES_AGAIN = "stale", GONE  # the latter: it was cut off for so long that it was taken for lost


class RunningTraining(Protocol):
    """What the loader needs to know of the training that it feeds."""

    clock: PhaseClock
    injected_delay: InjectedDelay
    recomputes: bool  # whether a batch comes again when its gradient was rejected as stale
    rehearses: bool  # whether the script needs a batch of each epoch, also of those that pass

    def count_samples(self, count: int) -> None:
        """So many samples were handed out."""

    def is_over(self) -> bool:
        """Whether the training needs no more batches."""

    def last_step(self) -> LastStep | None:
        """What came of the last step: another object for each step."""

    def accepted_steps(self) -> int:
        """How many steps so far have counted."""

    def first_epoch(self, data_set: DataSet, count: int) -> int:
        """Where a loop of so many epochs over a data set begins."""

    def rehearsal(self) -> AbstractContextManager[None]:
        """Within it nothing that the script does with a batch counts."""

    def asks(self, data_set: DataSet, it: Pass | None) -> None:
        """The script asks an iteration for another batch, or begins one (None)."""

    def leaves(self, it: Pass) -> None:
        """An iteration has ended."""


class ShardedLoader:
    """A loader's batches for one worker. It answers like the loader, which it leaves as it is.

    With `onStale: Recompute` it holds the batches that it gave since the last optimizer step: in a step of n
    accumulated batches, n of them are in memory.
    """

    def __init__(self, loader: Any, source: BatchSource, training: RunningTraining) -> None:
        self._loader, self._source, self._training = loader, source, training
        self._left_out = 0  # batches of the iteration that goes on in the middle of an epoch
        source.data_set.is_held_by(self, loader)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # the object's own, as while it is copied
            raise AttributeError(name)
        return getattr(self._loader, name)

    def __len__(self) -> int:
        """Batches of an epoch; while one is gone on with, those that come of it: a script may count up to the last."""
        return max(0, len(self._source) - self._left_out)

    def set_epoch(self, epoch: int) -> None:
        """The next iteration is of this epoch, as for a script that goes on from a checkpoint of its own."""
        self._source.data_set.epochs.set(epoch)
        for part in ("sampler", "batch_sampler", "dataset"):
            told = getattr(getattr(self._loader, part, None), "set_epoch", None)
            if told is not None:
                told(epoch)

    def epochs(self, count: int) -> range:
        """The numbers of so many epochs, without those that were made before."""
        return range(self._training.first_epoch(self._source.data_set, count), count)

    def __iter__(self) -> Iterator[Any]:
        self._source.data_set.epochs.asked_for_iteration()
        made = self._iterate(lambda: is_held_by_cycle(held()))
        held = weakref.ref(made)
        return made

    def _iterate(self, is_cycled: Callable[[], bool]) -> Iterator[Any]:
        """`is_cycled`: whether itertools.cycle reads it, which keeps these batches for ever, and asks for no others."""
        epochs = self._source.data_set.epochs
        self._training.asks(self._source.data_set, None)
        if self._is_over():
            self._source.data_set.is_read_in_vain()
        it = epochs.begin()
        it.size, it.begins_anew = self._source.items, self._source.begins_anew
        try:
            before = epochs.before(it, self._source.data_set.division.workers)
            goes_round = it.goes_on and epochs.may_be_cycled(it) and is_cycled()
            if before is None and goes_round:
                before = epochs.turned()  # the script is not in a later epoch, and asks for no other
            if self._training.rehearses and (before is None or self._is_at_its_end(before, it)):
                yield from self._rehearsed(it)
            elif before is None:
                self._source.passes(it.epoch)
            if before is None:
                epochs.reach(it)
                return  # this epoch was made in the run that this one goes on from
            put_back = kept() if it.goes_on else nothing

            def begun() -> None:
                put_back()  # what is read and made to get there was read and made before
                epochs.reach(it)

            self._left_out = 0 if it.rest else before
            yield from self._with_repeats(it, self._batches(it, before, begun))
            it.length = it.given
            if goes_round and before:  # it is to have the whole epoch, in the same order
                it.given = 0
                yield from self._with_repeats(it, islice(self._batches(it, 0, kept()), before))
            it.is_exhausted = True
        finally:
            self._left_out = 0
            epochs.end(it)
            self._training.leaves(it)

    def _is_at_its_end(self, before: int, it: Pass) -> bool:
        """Whether no batch is left of the epoch to go on in, as far as that is known."""
        try:
            return before > 0 and not it.rest and before >= len(self._source)
        except TypeError:
            return False

    def _rehearsed(self, it: Pass) -> Iterator[Any]:
        """A batch of an epoch that was made before, which counts nowhere."""
        if not self._source.begins_anew:
            return
        with closing(self._source.batches(it.epoch)) as source:
            batch = next(source, _END)
        if batch is not _END:
            with self._training.rehearsal():
                yield batch

    def _batches(self, it: Pass, before: int, begun: Callable[[], None]) -> Iterator[Any]:
        """Those of this worker: others, once what is left of the epoch is divided anew."""
        rest: Remainder | None = None
        while it.rest is not rest:
            rest = it.rest
            with closing(self._source.batches(it.epoch, before, begun, rest)) as source:
                for batch in source:
                    if it.rest is rest:  # else it was divided where this worker began
                        yield batch
                    if it.rest is not rest:
                        break
            before, begun = 0, nothing

    def _with_repeats(self, it: Pass, batches: Iterator[Any]) -> Iterator[Any]:
        """The batches; those of a step that was rejected as stale come again, all of them, in the same order."""
        training, given, again = self._training, list[Any](), deque[Any]()
        while not self._is_over() and (batch := again.popleft() if again else self._next(batches)) is not _END:
            before, accepted = training.last_step(), training.accepted_steps()
            if training.recomputes:
                given.append(batch)
            it.given, it.given_here, it.given_at = it.given + 1, it.given_here + 1, time.perf_counter()
            it.computes = it.computes or torch.is_grad_enabled()
            yield batch
            self._source.data_set.epochs.resumed(it)
            last = training.last_step()
            if last is not before:
                is_left_out = training.accepted_steps() == accepted  # by each of the script's optimizers
                trained = given[: max(0, len(given) - self._source.data_set.epochs.ahead)]
                del given[: len(trained)]  # the script holds the others for its next steps
                if last is not None and is_left_out and last.reason in COMES_AGAIN:
                    again.extendleft(reversed(trained))
                    it.given, it.given_here = it.given - len(trained), it.given_here - len(trained)
            training.asks(self._source.data_set, it)

    def _is_over(self) -> bool:
        """Whether the training needs no more of these batches; one may still be measured with others."""
        return self._training.is_over() and self._source.data_set.epochs.has_trained

    def _next(self, batches: Iterator[Any]) -> Any:
        self._training.clock.enter("data")
        batch = next(batches, _END)
        if batch is not _END:
            self._training.injected_delay.pause(Slowed.DATA)
            self._training.count_samples(_samples(batch))
        self._training.clock.enter("other")
        return batch


_END = object()


def _samples(batch: Any) -> int:
    while isinstance(batch, tuple | list) and batch:
        batch = batch[0]
    if isinstance(batch, Mapping) and batch:
        batch = next(iter(batch.values()))
    try:
        return len(batch)
    except TypeError:
        return 0
