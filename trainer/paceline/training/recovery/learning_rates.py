"""Report a resumed run whose learning rate differs from its checkpoint's."""

import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from paceline.base.terminal import script_warnings

Groups = Sequence[Mapping[str, Any]]  # An optimizer's parameter groups, or their saved settings.
DIFFERS = (
    "step %d after the resume uses the learning rate %.6g, but the checkpoint has %.6g. If that is not intended, pass "
    "the scheduler to paceline.state(), or compute the rate from a count that starts at paceline.completed_steps()"
)
OVERRIDDEN = (
    "the script sets the learning rate %.6g, but the checkpoint's %.6g is used; to change it, set it in the loop"
)


class LearningRateCheck:
    """A comparison of each optimizer's first `steps` steps after a resume with its saved settings. It warns once.

    `restored` are the registered objects that have just been loaded from the checkpoint.
    """

    def __init__(self, saved: Sequence[Groups] = (), steps: int = 0, restored: Iterable[object] = ()) -> None:
        self._saved = saved
        self._steps = steps
        self._made = [0] * len(saved)
        self._schedulers = [
            (each, each.last_epoch)
            for each in restored
            if isinstance(each, LRScheduler) and hasattr(each, "last_epoch")
        ]

    def step_started(self, number: int, groups: Groups) -> None:
        """Compare the rates with which optimizer `number` is about to step."""
        if number >= len(self._saved) or self._made[number] >= self._steps:
            return
        self._made[number] += 1
        rates = _first_difference(groups, self._saved[number])
        if rates and not self._continues_schedule(groups):
            self._steps = 0
            script_warnings.warn(DIFFERS, self._made[number], *rates)

    def _continues_schedule(self, groups: Groups) -> bool:
        """Return True if a restored scheduler set these rates in its next step, which may precede the optimizer's."""
        for scheduler, saved_count in self._schedulers:
            with suppress(AttributeError):  # A subclass with its own step() may not record its rates.
                if scheduler.optimizer.param_groups is groups and scheduler.last_epoch == saved_count + 1:
                    return scheduler.get_last_lr() == [group["lr"] for group in groups]
        return False


def warn_if_overridden(groups: Groups, saved: Groups) -> None:
    """Warn if restoring the saved settings replaces the script's rate, or its scheduler's initial one."""
    key = "initial_lr" if all("initial_lr" in group for group in (*groups, *saved)) else "lr"
    if rates := _first_difference(groups, saved, key):
        script_warnings.warn(OVERRIDDEN, *rates)


def _first_difference(groups: Groups, saved: Groups, key: str = "lr") -> tuple[float, float] | None:
    pairs = ((now.get(key), then.get(key)) for now, then in zip(groups, saved, strict=False))
    rates = ((float(now), float(then)) for now, then in pairs if now is not None and then is not None)
    return next((pair for pair in rates if not math.isclose(*pair, rel_tol=1e-6)), None)
