"""Whether a script goes on from a checkpoint of its own, which it has loaded into its optimizers.

A training that goes on from its checkpoint does not need that, and the script's loop would begin too late: its epochs
before pass, and so the training would end before all is made.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from xxhash import xxh3_64

from paceline_core.errors import UsageError

SAMPLE = 16  # elements of each tensor
OWN_CHECKPOINT = (
    "the training goes on from its checkpoint, and the script has loaded an optimizer's state from one of its own: "
    "load that after paceline.distribute(), and only if paceline.completed_steps() is 0"
)


class LoadedStates:
    """What each optimizer had, in the order of paceline.distribute(), before the first step: a text, empty for nothing.

    One that the training began with, as that of a pretrained model, is the same each time.
    """

    def __init__(self) -> None:
        self.began: Sequence[str] | None = None  # of the run that this one goes on from
        self._now: list[str] = []
        self._counts = True  # whether what is loaded now is loaded by the script, and before the first step

    def watch(self, optimizer: torch.optim.Optimizer) -> None:
        """Another optimizer is distributed. Raises UsageError, as does loading a state, for a checkpoint's own."""
        number = len(self._now)
        self._now.append("")
        self._note(number, optimizer.state_dict()["state"])
        optimizer.register_load_state_dict_pre_hook(lambda _, state: self._note(number, state["state"]))

    def go_on(self, began: Sequence[str] | None) -> None:
        """The training goes on from a checkpoint. Raises UsageError if the script does too."""
        self.began = began
        for number in range(len(self._now)):
            self._demand_same(number)

    def told(self) -> Sequence[str]:
        """For checkpoints."""
        return self._now if self.began is None else self.began

    def begins(self) -> None:
        """The first step is made: what is loaded from now on is a part of the training."""
        self._counts = False

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Within it the training itself loads states."""
        before, self._counts = self._counts, False
        try:
            yield
        finally:
            self._counts = before

    def _note(self, number: int, state: Mapping[Any, Mapping[str, Any]]) -> None:
        if self._counts:
            self._now[number] = _digest(state)
            self._demand_same(number)

    def _demand_same(self, number: int) -> None:
        if self.began is not None and self._now[number] not in ("", *self.began[number : number + 1]):
            raise UsageError(OWN_CHECKPOINT)


def _digest(state: Mapping[Any, Mapping[str, Any]]) -> str:
    """Of numbers, and of the first elements of each tensor."""
    found = xxh3_64()
    for parameter, held in state.items():
        for name, value in held.items():
            sample = value.detach().flatten()[:SAMPLE].tolist() if isinstance(value, torch.Tensor) else value
            found.update(f"{parameter} {name} {sample}".encode())
    return found.hexdigest() if state else ""
