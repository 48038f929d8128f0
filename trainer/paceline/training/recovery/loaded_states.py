"""Detect a script that resumes from its own checkpoint while the training resumes from Paceline's.

Its loop would start at a later epoch, Paceline would skip the completed epochs again, and training would end early.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from xxhash import xxh3_64

from paceline.base._torch.sharding import local
from paceline_core.errors import UsageError

SAMPLE = 16  # Elements that are hashed per tensor.
OWN_CHECKPOINT = (
    "the training resumes from its checkpoint, but the script has loaded an optimizer state from a checkpoint of its "
    "own; load that after paceline.distribute(), and only if paceline.completed_steps() is 0"
)
ACCELERATE = (
    ". A plain Accelerator's prepare() also loads the state; use paceline.integrations.accelerate.Accelerator instead"
)


class LoadedStates:
    """A record of each optimizer's state before the first step, as a digest that is empty if there was no state.

    A state that the training started with, such as a pretrained model's, has the same digest in every run.
    """

    def __init__(self) -> None:
        self.began: Sequence[str] | None = None  # The digests of the run that is being resumed.
        self._now: list[str] = []
        self._counts = True  # A state that is loaded now is loaded by the script, before the first step.

    def watch(self, optimizer: torch.optim.Optimizer) -> None:
        """Watch another optimizer.

        This call, or a later load of its state, raises UsageError if the script resumes by itself.
        """
        number = len(self._now)
        self._now.append("")
        self._note(number, optimizer.state_dict().get("state", {}))
        optimizer.register_load_state_dict_pre_hook(lambda _, state: self._note(number, state.get("state", {})))

    def compare_with(self, began: Sequence[str] | None) -> None:
        """Compare with the digests from a snapshot. Raises UsageError if the script resumes by itself."""
        self.began = began
        for number in range(len(self._now)):
            self._check_same(number)

    def digests(self) -> Sequence[str]:
        """Return the digests for a snapshot."""
        return self._now if self.began is None else self.began

    def stop_watching(self) -> None:
        """Stop watching, because states loaded after the first step are part of the training."""
        self._counts = False

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Ignore the states that Paceline itself loads in this context."""
        before = self._counts
        self._counts = False
        try:
            yield
        finally:
            self._counts = before

    def _note(self, number: int, state: Mapping[Any, Mapping[str, Any]]) -> None:
        if self._counts:
            self._now[number] = _digest(state)
            self._check_same(number)

    def _check_same(self, number: int) -> None:
        if self.began is not None and self._now[number] not in ("", *self.began[number : number + 1]):
            raise UsageError(OWN_CHECKPOINT + (ACCELERATE if "accelerate.optimizer" in sys.modules else ""))


def _digest(state: Mapping[Any, Mapping[str, Any]]) -> str:
    """Hash the state's numbers, and the first elements of each tensor."""
    found = xxh3_64()
    for parameter, values in state.items():
        for name, value in values.items():
            has_values = isinstance(value, torch.Tensor) and not value.is_meta
            sample = local(value).flatten()[:SAMPLE].tolist() if has_values else value
            found.update(f"{parameter} {name} {sample}".encode())
    return found.hexdigest() if state else ""
