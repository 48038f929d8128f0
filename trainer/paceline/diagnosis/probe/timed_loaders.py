"""Time a script's DataLoaders, and distinguish training from evaluation."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch

from paceline.base._torch.fail_safe import fail_safe
from paceline.diagnosis._torch import entry_points
from paceline.diagnosis._torch.entry_points import AfterCall
from paceline.diagnosis.probe.loader_samples import LoaderSamples, LoaderState
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.probe.step_load import first_part, samples_in

MAX_DRAWS = 1000  # That are timed in one step. A pass over a dataset without any step would grow without bound.


@dataclass
class LoaderIteration:
    """The settings and state of a DataLoader's iterator. Times are from time.perf_counter."""

    processes: int = 0
    is_persistent: bool = False
    pids: tuple[int, ...] = ()
    state: LoaderState = LoaderState.RUNNING  # During its next draw.
    started_at: float = 0.0
    drawn_at: float = 0.0  # Of its latest batch that was not known to be for an evaluation.
    token: object = field(default_factory=object)  # It tells this iterator from all others.


class TimedLoaders:
    """The timer of the loaders that the training thread uses. Evaluation counts as the script's own work."""

    def __init__(self, clock: PhaseClock, loaders: LoaderSamples) -> None:
        self.training = LoaderIteration()  # The latest that has fed the training.
        self.samples = 0  # In this step's batches, unless another part of Paceline has timed them.
        self.is_unpinned = False
        self._clock = clock
        self._loaders = loaders
        self._draws = 0  # In this step.
        self._stepped_at = 0.0
        self._iterations = WeakKeyDictionary[Any, LoaderIteration]()
        entry_points.observe(entry_points.LOADER_ITER, self._start)
        entry_points.observe(entry_points.ITERATOR_INIT, self._created)
        entry_points.observe(entry_points.ITERATOR_RESET, self._reset)
        entry_points.observe(entry_points.ITERATOR_NEXT, self._draw)
        entry_points.observe(entry_points.ITERATOR_SHUTDOWN, self._shut_down)

    def training_pass(self) -> object:
        """Return a value that differs for each pass over the training's loader, or None if none has been read."""
        return (self.training.token, self.training.started_at) if self.training.drawn_at else None

    def step_ended(self, _: int = 0) -> None:
        """Reset the counts for the next step."""
        self.samples = 0
        self._draws = 0
        self._stepped_at = self._clock.since

    @fail_safe("data loading")
    def _start(self, arguments: tuple[Any, ...], _: Any) -> AfterCall | None:
        if not (self._clock.is_training_thread() and getattr(arguments[0], "num_workers", 0) > 0):
            return None
        return self._begin(LoaderState.REFILLING, torch.is_grad_enabled())  # Unless it creates an iterator.

    @fail_safe("the loader's processes")
    def _created(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> None:
        iterator, loader, *_ = *arguments, *keywords.values()
        iteration = LoaderIteration(int(loader.num_workers), bool(loader.persistent_workers))
        self._iterations[iterator] = iteration
        if type(iterator).__module__ == entry_points.TORCHDATA:  # Not earlier, so that only the script imports it.
            entry_points.observe(entry_points.STATEFUL_LOADER_ITER, self._start)
            entry_points.observe(entry_points.STATEFUL_ITERATOR_SHUTDOWN, self._shut_down)
        self._loaders.expect_processes(iteration.processes > 0)
        if iteration.processes and self._clock.is_training_thread():
            self._loaders.state = iteration.state = LoaderState.STARTING

    @fail_safe("the loader's processes")
    def _reset(self, arguments: tuple[Any, ...], _: Any) -> None:
        self._loaders.expect_processes(False)
        iteration = self._iteration(arguments[0])
        iteration.pids = entry_points.loader_pids(arguments[0])
        iteration.started_at = self._clock.since
        iteration.drawn_at = 0.0
        if iteration.processes and iteration.state is LoaderState.RUNNING:
            iteration.state = LoaderState.REFILLING

    @fail_safe("data loading")
    def _draw(self, arguments: tuple[Any, ...], _: Any) -> AfterCall | None:
        clock = self._clock
        iteration = self._iteration(arguments[0])
        if not clock.is_training_thread():
            self.training = iteration  # A thread prefetches for the training.
            return None
        # An iterator whose last batch was only evaluated stays untimed until the script trains again.
        was_evaluated = iteration.drawn_at > self._stepped_at and clock.has_only_evaluated(iteration.drawn_at)
        if was_evaluated:
            clock.disown_data(iteration.started_at)
            clock.disown_data(iteration.drawn_at)
        clock.is_evaluating = was_evaluated or not torch.is_grad_enabled()
        is_timed = not clock.is_evaluating and clock.phase != "data" and self._draws < MAX_DRAWS
        end = self._begin(iteration.state, is_timed)
        iteration.state = LoaderState.RUNNING
        if not clock.is_evaluating:
            self.training = iteration
            self._draws += 1
            iteration.drawn_at = clock.since if is_timed else time.perf_counter()
        return partial(self._drawn, end, is_timed)

    @fail_safe("data loading")
    def _drawn(self, end: AfterCall, is_timed: bool, batch: Any) -> None:
        end(None)
        if batch is None:
            self._clock.is_evaluating = False
            return
        self.samples += samples_in(batch) if is_timed else 0
        if self._draws == 1 and self._clock.can_ask_device() and not self._clock.is_evaluating:
            part = first_part(batch)
            self.is_unpinned = type(part) is torch.Tensor and part.is_cpu and not part.is_pinned()

    @fail_safe("data loading")
    def _shut_down(self, arguments: tuple[Any, ...], _: Any) -> AfterCall | None:
        iteration = self._iterations.pop(arguments[0], None)
        if iteration is None or not self._clock.is_training_thread():
            return None
        is_training = iteration.drawn_at > 0 and not self._clock.is_evaluating
        return self._begin(LoaderState.STARTING, is_training and self._clock.phase == "other")

    def _iteration(self, iterator: Any) -> LoaderIteration:
        return self._iterations.get(iterator) or self._iterations.setdefault(iterator, LoaderIteration())

    def _begin(self, state: LoaderState, is_timed: bool) -> AfterCall:
        self._loaders.state = state
        if is_timed := is_timed and self._clock.phase != "data":
            self._clock.enter("data")
        return partial(self._end, is_timed)

    @fail_safe("data loading")
    def _end(self, is_timed: bool, _: Any) -> None:
        self._loaders.state = LoaderState.RUNNING
        if is_timed:
            self._clock.enter("other")
