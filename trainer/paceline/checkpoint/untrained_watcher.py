"""Detect changes to frozen parameters and buffers after a step, such as the update of a target network.

The checkpoint of that step would otherwise hold their earlier values.
"""

import math
from collections.abc import Callable, Sequence

import torch

from paceline._torch.tensor_watcher import TensorWatcher


class UntrainedWatcher:
    """A watcher from the end of a step on. `current` returns the tensors, with None for one that is gone."""

    def __init__(self, current: Callable[[], Sequence[torch.Tensor | None]]) -> None:
        self._current = current
        self._watcher = TensorWatcher(current)

    def found(self, is_computed: bool, most: float = math.inf) -> dict[int, torch.Tensor]:
        """Return the changed tensors by index.

        Once the next step `is_computed`, buffers are left out, because its forward pass may have changed them. If the
        result exceeds `most` bytes, it holds only the tensors whose values certainly differ.
        """
        found = self._watcher.changes()
        tensors = self._current()
        changed = {number: tensor for number in found.all if (tensor := tensors[number]) is not None}
        if is_computed:
            changed = {number: tensor for number, tensor in changed.items() if isinstance(tensor, torch.nn.Parameter)}
        if sum(tensor.nbytes for tensor in changed.values()) <= most:
            return changed
        return {number: changed[number] for number in found.certain if number in changed}
