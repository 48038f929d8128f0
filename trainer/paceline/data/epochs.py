"""What counts as an epoch of a data set: an iteration with which optimizer steps were made.

An iteration without a step, to look at a batch or to evaluate, has the order of the next epoch and does not count, even
on one worker alone and in the middle of another iteration.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from paceline.data import loop_inference
from paceline.data.position import DataPosition, Pass
from paceline.data.remainder import WHOLE, Remainder, Uneven


class Epochs:
    """The epochs of one data set; `steps` counts the optimizer steps of this process, `all_sets` are those of each."""

    def __init__(
        self,
        steps: Callable[[], int],
        all_sets: Callable[[], Iterable["Epochs"]] = tuple,
        on_position_reached: Callable[[], None] = lambda: None,
        on_resumed_iteration_end: Callable[[], None] = lambda: None,
    ) -> None:
        self._steps, self._seen, self._all_sets = steps, steps(), all_sets
        self._left_for: Pass | None = None  # the iteration of another data set that the script trains with since
        self._current: Pass | None = None  # the one that handed out the newest batch: steps are made with it
        self._trains = False  # whether steps were made with it
        self._begun = Counter[int]()  # iterations, by epoch
        self._looks: dict[int, int] = {}
        self._uneven: Mapping[int, Uneven] = {}  # of epochs that others have begun
        self._goal: DataPosition | None = None  # where to go on
        self._reached = on_position_reached
        self._went_on: Pass | None = None  # the one that was where it was to go on
        self._ended = on_resumed_iteration_end
        self._passed = 0  # epochs that the script's loop did not go through
        self._ahead: int | None = None  # as of a DataPosition
        self._is_asked_for = False  # whether the script has called iter() to go on, and not asked for a batch yet
        self._abandoned = False  # whether no iteration comes to the goal any more

    def begin(self) -> Pass:
        """A new iteration."""
        self._is_asked_for = False
        epoch, before = self.next_epoch(), self._current
        if self._ahead is None and before is not None:
            self._ahead = loop_inference.prefetch_after_epoch(before)
        self._current = Pass(epoch, before if before and before.open else None, number=self._begun[epoch])
        if not any(around.open and around.steps for around in _around(self._current)):
            self._begun[epoch] += 1
        self._left_for = None
        for other in self._all_sets():
            if other is not self:
                other.is_left_for(self._current)
        return self._current

    def is_left_for(self, it: Pass) -> None:
        """An iteration over another data set begins."""
        self._count()
        if self._current is not None and not self._current.open and not self._trains_elsewhere():
            self._left_for = it

    def _trains_elsewhere(self) -> bool:
        return self._left_for is not None and (self._left_for.open or bool(self._left_for.steps_within))

    def resumed(self, it: Pass) -> None:
        """The script asks an iteration for more: if another began meanwhile, that one only interrupted it."""
        self._count()
        self._return_to(it)

    def end(self, it: Pass) -> None:
        """An iteration is exhausted or abandoned; one without a step gives way to the one that it interrupted."""
        self._count()
        if it.rest.uneven is not None and not it.given:
            it.steps = it.steps or 1  # others have made all of this epoch
        if it in _around(self._current):
            self._return_to(it)
        it.open, it.steps_within = False, it.steps
        if it is self._went_on:
            self._ended()
        outer = next((o for o in _around(it) if o.open), None)
        it.outer = None
        if self._current is it and not it.steps and outer is not None:
            self._current = outer

    def open(self) -> list[Pass]:
        """The iterations that are open, the newest first."""
        return [it for it in (self._current, *_around(self._current)) if it is not None and it.open]

    def training(self) -> bool:
        """Whether an iteration is open with which steps were made."""
        self._count()
        return any(it.steps for it in self.open())

    def gradient_came(self, at: float) -> None:
        """The newest gradient came at this time."""
        for it in self.open():
            if it.given_at < at:
                it.given_at, it.computed = math.inf, it.computed + 1

    def steps_late(self) -> bool:
        """Whether a step was made after its iteration had ended."""
        self._count()
        it = self._current
        return it is not None and it.steps_within is not None and it.steps > it.steps_within

    @property
    def ahead(self) -> int:
        """For how many batches the script asks before it computes with those that it has, as far as that is known."""
        return self._ahead or 0

    @property
    def has_known_pace(self) -> bool:
        """Whether it is known if it does, where one was asked for that no step was made with yet."""
        return self._ahead is not None or self._current is None or not self._current.steps

    @property
    def has_trained(self) -> bool:
        """Whether steps were made with this data."""
        return self.place() is not None

    def place(self) -> DataPosition | None:
        """Where it is between two steps; None of data without a step."""
        self._count()
        it = self._current
        if it is None or not self._trains:
            return None
        if it.steps:
            given = max(0, it.given - (self._ahead or 0)) if it.open else None
            rest, is_drawn = (it.rest.base, it.rest.missed), it.is_left_before_a_step
            uneven, is_late = self._uneven_from(it.epoch), self.steps_late()
            return DataPosition(
                it.epoch, given, dict(self._looks), it.size, *rest, uneven, self._ahead, is_drawn, is_late, it.turned
            )
        looks = self._looks | {it.epoch: self._begun[it.epoch]}
        return DataPosition(it.epoch, 0, looks, uneven=self._uneven_from(it.epoch))  # the epoch to come

    def seek(self, position: DataPosition) -> None:
        """Skip epochs and batches from now on, until `position` is reached."""
        self._goal = position
        self._looks = dict(position.looks)
        self._uneven = position.uneven
        self._ahead = position.ahead

    def draw_after(self, epoch: int) -> None:
        """Go on after this epoch, of a script that does not go through the epochs before."""
        self._current, self._trains = Pass(epoch, steps=1, steps_within=0, open=False), True

    def abandon(self) -> None:
        """The iteration that the script has called iter() for, and that was to come to the place, is over without it.

        As of the second of two in a `zip`, which is not asked any more when the first is exhausted.
        """
        self._abandoned = self._is_asked_for

    def asked_for_iteration(self) -> None:
        """The script calls iter()."""
        goal = self._goal
        self._is_asked_for = goal is not None
        if goal is not None and self._abandoned:
            self._goal = None
            self.set(goal.epoch + 1)
            self._reached()

    def pass_finished(self, begins_anew: bool = False) -> None:
        """The next iteration is the one to go on in, or that of the next epoch: the script's loop does not know."""
        goal = self._goal
        if goal is None:
            return
        self._passed += goal.epoch + begins_anew - self.next_epoch()
        if begins_anew:
            self._goal, self._current = None, Pass(goal.epoch, steps=1, open=False)
            self._trains = True  # before this process
            self._reached()
        else:
            self.set(goal.epoch)
            self._begun[goal.epoch] = goal.looks.get(goal.epoch, 0)

    def tell_passed(self, most: int) -> int:
        """How many epochs have passed of which the script's loop did not know, up to so many: now it does."""
        told = min(most, self._passed)
        self._passed -= told
        return told

    def begun(self, epoch: int) -> int:
        """How many iterations have begun with this epoch."""
        return self._begun[epoch]

    def is_to_go_on(self) -> bool:
        """Whether it has not come to where it was."""
        return self._goal is not None

    def next_epoch(self) -> int:
        """Which the next iteration has, unless steps are made before."""
        self._count()
        return self._current.epoch + (self._current.steps > 0) if self._current else 0

    def before(self, it: Pass, workers: int) -> int | None:
        """How many batches of an iteration to leave out, because they were handed out before; None: all.

        One that made no step in the run before, as an evaluation, is made again whole.
        """
        goal = self._goal
        if goal is None or it.epoch > goal.epoch:
            it.rest = Remainder(uneven=self._uneven.get(it.epoch))
            return 0
        if it.number < goal.looks.get(it.epoch, 0):
            return 0
        if it.epoch == goal.epoch and it.size and goal.size and it.size != goal.size:
            self._goal = goal = goal.of_others(workers)  # by samples: the script's batches have another size now
        self._trains = it.goes_on = True
        it.steps = 1
        it.rest = goal.rest if it.epoch == goal.epoch else WHOLE
        return None if it.epoch < goal.epoch else goal.given

    def may_be_cycled(self, it: Pass) -> bool:
        """Whether the script may go on with the batches of an iteration once that has ended."""
        goal = self._goal
        return goal is not None and it.epoch == goal.epoch and (goal.given is not None or goal.is_kept)

    def turned(self) -> int:
        """With which batch of an iteration that has ended a cycle is to go on."""
        return self._goal.turned if self._goal is not None else 0

    def reach(self, it: Pass) -> None:
        """An iteration is where it was."""
        goal = self._goal
        if goal is not None and it.goes_on and it.epoch == goal.epoch:
            it.given, self._goal, self._went_on = goal.turned if goal.given is None else goal.given, None, it
            it.counts = [it.given]
            self._reached()

    def set(self, epoch: int) -> None:
        """The next iteration is of this epoch."""
        self._count()
        self._current = Pass(epoch, open=False)

    def _uneven_from(self, epoch: int) -> dict[int, Uneven]:
        return {number: it for number, it in self._uneven.items() if number >= epoch}

    def _return_to(self, it: Pass) -> None:
        """Steps made since one that interrupts it and is still open were made with the batch of this iteration."""
        around = _around(self._current)
        if it in around and self._current is not None:
            for inner in [self._current, *around[: around.index(it)]]:
                if inner.open and inner.steps:
                    it.steps, inner.steps = it.steps + inner.steps, 0
                    self._looks.pop(inner.epoch, None)
                    self._note(it)
        self._current = it

    def _count(self) -> None:
        made, it = self._steps() - self._seen, self._current
        self._seen += made
        if made and it is not None and (it.open or it.steps or self._is_for_later(it)) and not self._trains_elsewhere():
            it.steps += made
            self._note(it)
            self._ahead = loop_inference.prefetch_after_step(it, self._ahead)
            self._trains = True

    def _is_for_later(self, it: Pass) -> bool:
        """Whether steps are made with batches of an iteration that had ended before the first: not of an evaluation."""
        others = (other for other in self._all_sets() if other is not self)
        return loop_inference.trains_after_end(it, any(other.open() for other in others))

    def _note(self, trained: Pass) -> None:
        """This iteration is the one of its epoch with which steps are made."""
        self._looks.pop(trained.epoch, None)
        if trained.number:
            self._looks[trained.epoch] = trained.number


def _around(it: Pass | None) -> list[Pass]:
    """The iterations during which this one began, from the innermost on."""
    found = list[Pass]()
    while it is not None and it.outer is not None:
        it = it.outer
        found.append(it)
    return found
