"""What a script makes of frozen parameters and buffers after a step, as of a target network.

A checkpoint of the step has them as they were before.
"""

import math
from collections.abc import Callable, Sequence

import torch

from paceline._torch.tensor_watcher import TensorWatcher


class UntrainedWatcher:
    """Those since a step's end, when this is made; `current` gives the tensors, None where one is gone."""

    def __init__(self, current: Callable[[], Sequence[torch.Tensor | None]]) -> None:
        self._current, self._watcher = current, TensorWatcher(current)

    def found(self, is_computed: bool, most: float = math.inf) -> dict[int, torch.Tensor]:
        """The tensors that have changed, by their numbers.

        Once the next step `is_computed` those alone that this does not change: buffers it may. Of more than `most`
        bytes only those that are known to hold something else, and not only to have been written to.
        """
        found, tensors = self._watcher.changes(), self._current()
        held = {number: it for number in found.all if (it := tensors[number]) is not None}
        if is_computed:
            held = {number: it for number, it in held.items() if isinstance(it, torch.nn.Parameter)}
        if sum(it.nbytes for it in held.values()) <= most:
            return held
        return {number: held[number] for number in found.certain if number in held}
