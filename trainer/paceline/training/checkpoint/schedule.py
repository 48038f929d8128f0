"""Decide when a checkpoint is due, by update count and by time. The code is pure: time is an argument."""

from collections.abc import Collection

from paceline_core.manifest.checkpoint_policy import Checkpoint

POLLS_PER_INTERVAL = 20  # Worker polls per checkpoint interval, if that is given in seconds.
REST_UPDATES = 100  # An optimizer group counts as inactive after this many updates of other groups.
LONGEST_SECONDS = 1.0  # The longest interval between polls, and so a terminating process's wait for a checkpoint.


class StepEnds:
    """A detector for the update that ends a training step when there are several optimizer groups.

    That is the last update before the first group's turn comes again. Only recently updated groups count, because a
    group may be trained in a later phase. If workers do not wait for each other (`mixed`), the group that was
    distributed last ends the step.
    """

    def __init__(self, mixed: bool = False) -> None:
        self._count = 0  # Updates so far.
        self._newest = dict[int, int]()  # By optimizer group: the count at its latest update.
        self._mixed = mixed
        self._first = -1
        self._before = -1  # The group that was updated last.
        self._last = -1  # The group that ends a step.

    def with_update(self, group: int, groups: Collection[int]) -> bool:
        """Count an update of this optimizer group, and return True if it ends a step."""
        self._count += 1
        self._newest[group] = self._count
        active = [other for other in groups if self._count - self._newest.get(other, 0) < REST_UPDATES]
        if self._mixed:
            return group == max(active)
        if self._first not in active:
            self._first = group
        if group == self._first != self._before:
            self._last = self._before
        self._before = group
        return group == self._last if self._last in active else self._newest.keys() >= {*active}


class SaveSchedule:
    """A checkpoint schedule. Times are seconds on one clock, and steps count the updates of all optimizer groups."""

    def __init__(self, policy: Checkpoint, step: int, now: float) -> None:
        self._steps = policy.every_steps
        self._seconds = policy.every_seconds
        # When a checkpoint was last due.
        self._step = step
        self._time = now
        self._question = step, now  # The step and time of the last poll.

    def due(self, step: int, now: float, asked: bool = False) -> bool:
        """Return True, once, if a checkpoint is due after this step or was requested (`asked`)."""
        by_steps = self._steps is not None and step >= self._step + self._steps
        by_time = self._seconds is not None and now >= self._time + self._seconds
        if by_steps or by_time or asked:
            self._step = step
            self._time = now
        return by_steps or by_time or asked

    def restore(self, step: int, now: float) -> None:
        """Continue the schedule of a lost coordinator that was last polled after `step`.

        Step time is measured from now on.
        """
        self._question = step, now

    def next_poll(self, step: int, now: float) -> int:
        """Return the step after which workers, which poll only occasionally, should poll next.

        The step is estimated from the step time since the previous poll. The interval in steps at most doubles from one
        poll to the next, because the first steps say little about later ones.
        """
        before, then = self._question
        self._question = step, now
        step_seconds = max(now - then, 1e-9) / max(step - before, 1)
        left = LONGEST_SECONDS
        candidates = []
        if self._steps is not None:
            candidates.append(self._step + self._steps)
        if self._seconds is not None:
            left = min(self._time + self._seconds - now, self._seconds / POLLS_PER_INTERVAL, left)
        candidates.append(step + min(int(left / step_seconds), 2 * (step - before)))
        return max(step + 1, min(candidates))
