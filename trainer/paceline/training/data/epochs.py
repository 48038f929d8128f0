"""Count a dataset's epochs, and skip to a saved position. An epoch is an iteration that includes an optimizer step.

An iteration without a step, such as a peek or an evaluation, uses the next epoch's order and does not count. It may
happen on one worker alone, and in the middle of another iteration.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from paceline.training.data import iteration_inference
from paceline.training.data.position import DataPosition, Iteration
from paceline.training.data.remainder import WHOLE, Remainder, Uneven


class Epochs:
    """One dataset's epochs. `steps` returns this process's step count, and `all_sets` the Epochs of every dataset."""

    def __init__(
        self,
        steps: Callable[[], int],
        all_sets: Callable[[], Iterable["Epochs"]] = tuple,
        on_position_reached: Callable[[], None] = lambda: None,
        on_resumed_iteration_end: Callable[[], None] = lambda: None,
    ) -> None:
        self._steps = steps
        self._seen = steps()
        self._all_sets = all_sets
        self._other_iteration: Iteration | None = (
            None  # Another dataset's iteration, which the script has trained on since.
        )
        self._current: Iteration | None = None  # The iteration that yielded the newest batch, and that steps belong to.
        self._trains = False  # This dataset has been trained on.
        self._started = Counter[int]()  # The iterations that have started, by epoch.
        self._looks: dict[int, int] = {}
        self._uneven: Mapping[int, Uneven] = {}  # By epoch, what an earlier set of workers left of it.
        self.goal: DataPosition | None = None  # The saved position to seek to, until it is reached.
        self._reached = on_position_reached
        self._resumed_iteration: Iteration | None = None  # The iteration that reached that position.
        self._ended = on_resumed_iteration_end
        self._passed = 0  # Epochs that were skipped without the script's loop running them.
        self._ahead: int | None = None  # The prefetch depth; see DataPosition.
        self._awaits_first_batch = False  # While seeking, the script has called iter() but requested no batch yet.
        self._abandoned = False  # No iteration will reach the position.
        self._group_size = 0  # That of the newest epoch that was trained on; see Iteration.

    def begin(self) -> Iteration:
        """Start an iteration."""
        self._awaits_first_batch = False
        epoch = self.next_epoch()
        before = self._current
        if self._ahead is None and before is not None:
            self._ahead = iteration_inference.prefetch_after_epoch(before)
        self._current = Iteration(epoch, before if before and before.open else None, number=self._started[epoch])
        if not any(around.open and around.steps for around in _around(self._current)):
            self._started[epoch] += 1
        self._other_iteration = None
        for other in self._all_sets():
            if other is not self:
                other.other_started(self._current)
        return self._current

    def other_started(self, iteration: Iteration) -> None:
        """Record that an iteration over another dataset starts."""
        self._count()
        if self._current is not None and not self._current.open and not self._trains_elsewhere():
            self._other_iteration = iteration

    def _trains_elsewhere(self) -> bool:
        return self._other_iteration is not None and (
            self._other_iteration.open or bool(self._other_iteration.steps_within)
        )

    def resumed(self, iteration: Iteration) -> None:
        """Make an iteration current again, when the script requests its next batch after running other iterations."""
        self._count()
        self._return_to(iteration)

    def end(self, iteration: Iteration) -> None:
        """End an iteration. If it made no step, the iteration that it interrupted becomes current again."""
        self._count()
        if iteration.rest.uneven is not None and not iteration.given:
            iteration.steps = iteration.steps or 1  # Earlier workers have completed this epoch.
        if iteration in _around(self._current):
            self._return_to(iteration)
        iteration.open = False
        iteration.steps_within = iteration.steps
        if iteration is self._resumed_iteration:
            self._ended()
        outer = next((o for o in _around(iteration) if o.open), None)
        iteration.outer = None
        if self._current is iteration and not iteration.steps and outer is not None:
            self._current = outer

    def open(self) -> list[Iteration]:
        """Return the open iterations, the newest first."""
        return [
            iteration
            for iteration in (self._current, *_around(self._current))
            if iteration is not None and iteration.open
        ]

    def training(self) -> bool:
        """Return True if an iteration is open and the script has trained on its batches."""
        self._count()
        return any(iteration.steps for iteration in self.open())

    def record_gradient(self, at: float) -> None:
        """Record the time of the newest gradient."""
        for iteration in self.open():
            if iteration.yielded_at < at:
                iteration.yielded_at = math.inf
                iteration.computed = iteration.computed + 1

    def steps_late(self) -> bool:
        """Return True if a step was made after its iteration had ended."""
        self._count()
        iteration = self._current
        return iteration is not None and iteration.steps_within is not None and iteration.steps > iteration.steps_within

    @property
    def ahead(self) -> int:
        """Return the number of batches that the script prefetches, or 0 if that is unknown."""
        return self._ahead or 0

    @property
    def knows_prefetch_depth(self) -> bool:
        """Return True if the prefetch depth is known, or does not matter yet."""
        return self._ahead is not None or self._current is None or not self._current.steps

    @property
    def has_trained(self) -> bool:
        """Return True if this dataset has been trained on."""
        return self.position() is not None

    def position(self) -> DataPosition | None:
        """Return the position between two steps, or None if the dataset has not been trained on."""
        self._count()
        iteration = self._current
        if iteration is None or not self._trains:
            return None
        if iteration.steps:
            given = max(0, iteration.given - (self._ahead or 0)) if iteration.open else None
            rest = (iteration.rest.base, iteration.rest.missed)
            is_drawn = iteration.is_left_before_a_step
            uneven = self._uneven_from(iteration.epoch)
            is_late = self.steps_late()
            return DataPosition(
                iteration.epoch,
                given,
                dict(self._looks),
                iteration.size,
                *rest,
                uneven,
                self._ahead,
                is_drawn,
                is_late,
                iteration.turned,
                self._group_size,
            )
        looks = self._looks | {iteration.epoch: self._started[iteration.epoch]}
        uneven = self._uneven_from(iteration.epoch)
        return DataPosition(iteration.epoch, 0, looks, uneven=uneven, group_size=self._group_size)  # The next epoch.

    def seek(self, position: DataPosition) -> None:
        """Skip epochs and batches from now on, until `position` is reached."""
        self.goal = position
        self._looks = dict(position.looks)
        self._uneven = position.uneven
        self._ahead = position.ahead
        self._group_size = position.group_size

    def draw_after(self, epoch: int) -> None:
        """Set the position to the end of `epoch` directly, for a script that does not loop over the earlier epochs."""
        self._current = Iteration(epoch, steps=1, steps_within=0, open=False)
        self._trains = True

    def abandon(self) -> None:
        """Mark the iteration that should reach the saved position as abandoned, because it will never be read.

        This happens to the second loader in a `zip` when the first is exhausted.
        """
        self._abandoned = self._awaits_first_batch

    def iter_called(self) -> None:
        """Handle a call of iter()."""
        goal = self.goal
        self._awaits_first_batch = goal is not None
        if goal is not None and self._abandoned:
            self.goal = None
            self.set(goal.epoch + 1)
            self._reached()

    def skip_completed(self, restarts: bool = False) -> None:
        """Skip ahead to the saved epoch or, if `restarts` is True, to the epoch after it.

        The script's own loop does not see the skipped epochs, so they are counted for `take_skipped`.
        """
        goal = self.goal
        if goal is None:
            return
        self._passed += goal.epoch + restarts - self.next_epoch()
        if restarts:
            self.goal = None
            self._current = Iteration(goal.epoch, steps=1, open=False)
            self._trains = True  # By an earlier process.
            self._reached()
        else:
            self.set(goal.epoch)
            self._started[goal.epoch] = goal.looks.get(goal.epoch, 0)

    def skip_earlier(self, count: int) -> bool:
        """Skip this many epochs and return True, if all of them come before the saved one."""
        if self.goal is None or self._passed or self.next_epoch() + count > self.goal.epoch:
            return False
        self.set(self.next_epoch() + count)
        return True

    def take_skipped(self, most: int) -> int:
        """Return how many epochs `skip_completed` has skipped, up to `most`, and subtract them from that count."""
        skipped = min(most, self._passed)
        self._passed -= skipped
        return skipped

    def script_epoch(self) -> int:
        """Return the next epoch's number as the script counts it, which omits epochs that `skip_completed` skipped."""
        return self.next_epoch() - self._passed

    def started(self, epoch: int) -> int:
        """Return the number of iterations that have started in this epoch."""
        return self._started[epoch]

    def is_seeking(self) -> bool:
        """Return True until the saved position is reached."""
        return self.goal is not None

    def next_epoch(self) -> int:
        """Return the epoch of the next iteration, assuming no step comes before it."""
        self._count()
        return self._current.epoch + (self._current.steps > 0) if self._current else 0

    def before(self, iteration: Iteration, workers: int) -> int | None:
        """Return the number of an iteration's batches to skip because they were trained on, or None to skip all.

        An iteration that had no step in the earlier run, such as an evaluation, is repeated in full.
        """
        goal = self.goal
        if goal is None or iteration.epoch > goal.epoch:
            iteration.rest = Remainder(uneven=self._uneven.get(iteration.epoch))
            iteration.group_size = self._group_size if iteration.rest else None
            return 0
        if iteration.number < goal.looks.get(iteration.epoch, 0):
            return 0
        if iteration.epoch == goal.epoch and iteration.size and goal.size and iteration.size != goal.size:
            self.goal = goal = goal.for_resharding(workers)  # The batch size has changed, so count in samples.
        self._trains = iteration.is_resumed = True
        iteration.steps = 1
        iteration.rest = goal.rest if iteration.epoch == goal.epoch else WHOLE
        if iteration.epoch < goal.epoch:
            return None
        iteration.group_size = goal.group_size if goal.given != 0 or goal.rest else None
        return goal.given

    def choose_group_size(self, wanted: int) -> int:
        """Return the current iteration's group size, which is `wanted` unless an earlier run has started its epoch.

        Another size would change the epoch's order, so that some samples would be used twice and others not at all.
        """
        iteration = self._current
        assert iteration is not None, "an iteration has begun"
        if iteration.group_size is None:
            iteration.group_size = wanted
        return iteration.group_size

    def may_be_cycled(self, iteration: Iteration) -> bool:
        """Return True if the script may keep using this iteration's batches after it ends."""
        goal = self.goal
        return goal is not None and iteration.epoch == goal.epoch and (goal.given is not None or goal.is_kept)

    def turned(self) -> int:
        """Return the saved index of the batch at which an `itertools.cycle` over an ended iteration resumes, or 0."""
        return self.goal.turned if self.goal is not None else 0

    def reach(self, iteration: Iteration) -> None:
        """Stop skipping batches and move to the saved position, if this is the iteration that was saved."""
        goal = self.goal
        if goal is not None and iteration.is_resumed and iteration.epoch == goal.epoch:
            iteration.given = goal.turned if goal.given is None else goal.given
            self.goal = None
            self._resumed_iteration = iteration
            iteration.counts = [iteration.given]
            self._reached()

    def set(self, epoch: int) -> None:
        """Set the epoch of the next iteration."""
        self._count()
        self._current = Iteration(epoch, open=False)

    def _uneven_from(self, epoch: int) -> dict[int, Uneven]:
        return {number: uneven for number, uneven in self._uneven.items() if number >= epoch}

    def _return_to(self, iteration: Iteration) -> None:
        """Make an iteration current again, and credit it with the steps of the open iterations nested in it."""
        around = _around(self._current)
        if iteration in around and self._current is not None:
            for inner in [self._current, *around[: around.index(iteration)]]:
                if inner.open and inner.steps:
                    iteration.steps = iteration.steps + inner.steps
                    inner.steps = 0
                    self._looks.pop(inner.epoch, None)
                    self._note(iteration)
        self._current = iteration

    def _count(self) -> None:
        new_steps = self._steps() - self._seen
        iteration = self._current
        self._seen += new_steps
        if (
            new_steps
            and iteration is not None
            and (iteration.open or iteration.steps or self._is_for_later(iteration))
            and not self._trains_elsewhere()
        ):
            iteration.steps += new_steps
            self._note(iteration)
            self._ahead = iteration_inference.prefetch_after_step(iteration, self._ahead)
            self._trains = True

    def _is_for_later(self, iteration: Iteration) -> bool:
        """Return True if the script read this iteration to its end first, and trains on its batches afterwards."""
        others = (other for other in self._all_sets() if other is not self)
        return iteration_inference.trains_after_end(iteration, any(other.open() for other in others))

    def _note(self, trained: Iteration) -> None:
        """Record which of an epoch's iterations the script trains on, rather than only peeks at or evaluates."""
        if trained.group_size is not None:
            self._group_size = trained.group_size
        self._looks.pop(trained.epoch, None)
        if trained.number:
            self._looks[trained.epoch] = trained.number


def _around(iteration: Iteration | None) -> list[Iteration]:
    """Return the iterations that enclose this one, from the innermost outwards."""
    found = list[Iteration]()
    while iteration is not None and iteration.outer is not None:
        iteration = iteration.outer
        found.append(iteration)
    return found
