"""Count a step's workload: its samples, and the elements of its input tensors."""

from collections.abc import Mapping
from itertools import islice
from typing import Any

import torch

MAX_DEPTH = 4
MAX_ITEMS = 256  # Of one list or mapping.
SEQUENCES = (tuple, list)
CONTAINERS = (tuple, list, dict, Mapping)  # The check for an abstract class is slow, so it comes last.


def first_part(batch: Any) -> Any:
    """Return the first item of a batch, looking inside nested lists and tuples, and then inside a mapping."""
    while isinstance(batch, (tuple, list)) and batch:
        batch = batch[0]
    return next(iter(batch.values()), batch) if isinstance(batch, Mapping) else batch


def samples_in(batch: Any) -> int:
    """Return the length of a batch's first part, or 0 if it has none."""
    try:
        return len(first_part(batch))
    except Exception:  # A batch may be any object of the script's, and counting must not end the training.
        return 0


def elements_in(value: Any, depth: int = MAX_DEPTH) -> int:
    """Return the number of elements in the tensors of a batch, or of a model's arguments. This reads no tensor."""
    if isinstance(value, torch.Tensor):
        count = value.numel()
        return count if type(count) is int else 0  # A tracer's counts are symbolic.
    count = 0
    if depth and isinstance(value, CONTAINERS):
        for item in islice(value if isinstance(value, SEQUENCES) else value.values(), MAX_ITEMS):
            count += elements_in(item, depth - 1)
    return count


class StepLoad:
    """A count of the samples and elements loaded since the last step. Only the training thread uses it."""

    def __init__(self) -> None:
        self._samples = 0
        self._elements = 0

    def add_samples(self, count: int) -> None:
        """Count the samples of a batch."""
        self._samples += count

    def add_input(self, batch: Any) -> None:
        """Count the elements of a batch that the next step is known to train on."""
        self._elements += elements_in(batch)

    def end_step(self) -> tuple[int, int]:
        """Return the step's counts of samples and of elements, and reset both."""
        counts = self._samples, self._elements
        self._samples = 0
        self._elements = 0
        return counts
