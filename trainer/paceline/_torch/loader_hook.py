"""Observe the DataLoaders of a script that does not call Paceline. torch offers no hook for them."""

from collections.abc import Callable
from functools import wraps
from typing import Any

import torch

from paceline._torch import compat
from paceline._torch.fail_safe import fail_safe

LOADER_ITERATOR = "torch.utils.data.dataloader:_BaseDataLoaderIter"


@fail_safe("data loading")
def observe_batches(begin: Callable[[Any], bool | None], end: Callable[[Any], None]) -> None:
    """Call `begin` with a loader's iterator before each draw and, if it returns True, `end` with the batch or None."""
    iterator = compat.optional(LOADER_ITERATOR, "the time in DataLoaders is not measured")
    if iterator is None:
        return
    original = iterator.__next__

    @wraps(original)
    def next_batch(self: Any) -> Any:
        if torch.compiler.is_compiling() or not begin(self):
            return original(self)
        batch = None
        try:
            batch = original(self)
        finally:
            end(batch)
        return batch

    iterator.__next__ = next_batch
