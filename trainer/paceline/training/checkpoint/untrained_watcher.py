"""Detect changes to frozen parameters and buffers after a step, such as the update of a target network.

The checkpoint of that step would otherwise hold their earlier values.
"""

import math
from collections.abc import Callable, Collection, Iterable, Sequence

import torch

from paceline.training._torch.tensor_watcher import SAMPLES, TensorWatcher, bits
from paceline.training.model.weight_checksum import fingerprints


class FullComparison:
    """Fingerprints that reveal the writes that a TensorWatcher's samples miss, at the cost of a pass over memory."""

    def __init__(self, current: Callable[[], Sequence[torch.Tensor | None]]) -> None:
        self._current = current
        self._baseline: dict[int, list[int]] = {}

    def reset(self, indices: Iterable[int]) -> None:
        """Make these tensors' current values their baseline."""
        self._baseline |= self._fingerprints(indices)

    def changes(self, ignored: Collection[int] = ()) -> set[int]:
        """Return the indices of the tensors that differ from their baseline."""
        now = self._fingerprints(self._baseline.keys() - ignored)
        return {index for index, value in now.items() if value != self._baseline[index]}

    def _fingerprints(self, indices: Iterable[int]) -> dict[int, list[int]]:
        tensors = self._current()
        return fingerprints(
            {index: bits(each) for index in indices if (each := tensors[index]) is not None and each.numel() > SAMPLES}
        )


class UntrainedWatcher:
    """A detector of changes to frozen parameters and buffers since the end of a step.

    `current` returns the tensors, with None for one that is gone.
    """

    def __init__(self, current: Callable[[], Sequence[torch.Tensor | None]]) -> None:
        self._current = current
        self._watcher = TensorWatcher(current)
        self._full = FullComparison(current)
        self._full.reset(range(len(current())))

    def found(self, is_computed: bool, most: float = math.inf) -> dict[int, torch.Tensor]:
        """Return the changed tensors by index.

        `is_computed` says that the next step's forward pass has run, which may have changed buffers, so they are left
        out. If the result exceeds `most` bytes, it holds only the tensors whose values certainly differ.
        """
        found = self._watcher.changes()
        tensors = self._current()
        certain = {*found.certain, *self._full.changes(found.certain)}
        changed = {
            number: tensor
            for number in sorted(certain.union(found.possible))
            if (tensor := tensors[number]) is not None and (not is_computed or isinstance(tensor, torch.nn.Parameter))
        }
        if sum(tensor.nbytes for tensor in changed.values()) <= most:
            return changed
        return {number: tensor for number, tensor in changed.items() if number in certain}
