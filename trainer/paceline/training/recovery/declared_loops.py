"""The loops that a script declares with paceline.epochs and paceline.steps. Their ends need no inference."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from paceline.training.data import step_loop
from paceline.training.data.epoch_range import EpochRange
from paceline.training.data.sharded_loader import ShardedLoader
from paceline.training.data.step_loop import StepCounts, StepLoop
from paceline.training.recovery.resume import ResumeState
from paceline.training.recovery.script_state import ScriptState


class DeclaredLoops:
    """The paceline.epochs and paceline.steps loops of one script. `on_complete` is called when one runs to its end."""

    def __init__(self, script: ScriptState, resume: Callable[[], ResumeState], on_complete: Callable[[], None]) -> None:
        self._script = script
        self._resume = resume
        self._on_complete = on_complete
        self._step_counts = StepCounts()
        self._depth = 0  # The number of open loops.

    def epochs(self, loader: ShardedLoader, count: int) -> EpochRange:
        """Return the epochs that a resumed run has not completed. There are none after a `break` in the loop."""
        resume = self._resume()
        self._set_budget(f"{count} epochs")
        start = loader.data_set.epochs.script_epoch()
        key = f"{loader.data_set.number}/{start}"
        left_after = self._script.loops.left.get(key) if resume.is_before_position else None
        length = count if left_after is None else left_after
        is_passed = self._script.loops.ended > 0 and loader.data_set.epochs.skip_earlier(length)
        first = length if is_passed else loader.epochs(length).start
        was_left = resume.epoch_loop_started(key) or left_after is not None
        epochs = range(count if was_left else first, count)
        return EpochRange(epochs, partial(self._iterate, loader, epochs, key, start, was_left))

    def steps(self, loader: ShardedLoader, total: int) -> StepLoop:
        """Return a loop of `total` steps, without those that a resumed run has made."""
        resume = self._resume()
        self._set_budget(f"{total} steps")
        self._script.loop.data_sets.declare_epoch_loop()
        self._script.register({step_loop.NAME: self._step_counts})
        dataset = loader.data_set.number
        saved = partial(resume.step_progress, dataset)
        on_leave = partial(resume.due.step_loop_left, dataset)
        return StepLoop(loader, total, self._step_counts, saved, partial(self._running, loader), on_leave)

    def _iterate(self, loader: ShardedLoader, epochs: range, key: str, start: int, was_left: bool) -> Iterator[int]:
        def ended(trained: int, is_left: bool) -> None:
            self._resume().due.epoch_loop_ended(loader.data_set.number, key if trained else None, is_left)
            if trained and (is_left or was_left):
                self._script.loop_left(key, trained)

        with self._running(loader, start, ended):
            for epoch in epochs:
                self._resume().due.epoch_started()
                yield epoch

    @contextmanager
    def _running(
        self, loader: ShardedLoader, start: int | None = None, ended: Callable[[int, bool], None] = lambda *_: None
    ) -> Iterator[None]:
        """Follow a loop from epoch `start`. `ended` gets the epochs that it has trained, and whether it was left."""
        epochs = loader.data_set.epochs
        start = epochs.script_epoch() if start is None else start
        self._depth += 1
        is_left = True
        try:
            yield
            is_left = False
            self._on_complete()
        finally:
            self._depth -= 1
            if not loader.is_finalizing():
                trained = epochs.script_epoch() - start
                ended(trained, is_left)
                if trained and not self._depth:
                    self._resume().loop_passed()

    def _set_budget(self, budget: str) -> None:
        if not self._depth:
            self._script.run.set_loop(budget=budget)
