"""Observe the DataLoaders of a script that does not call Paceline. torch offers no hook for them."""

from collections.abc import Callable
from functools import wraps
from typing import Any

from paceline._torch import compat

LOADER_ITERATOR = "torch.utils.data.dataloader:_BaseDataLoaderIter"


def observe_batches(draw: Callable[[Any, Callable[[], Any]], Any]) -> None:
    """Make every DataLoader's iterator return `draw(iterator, next_batch)`, including those that exist already."""
    iterator = compat.optional(LOADER_ITERATOR, "the time in DataLoaders is not measured")
    if iterator is None:
        return
    original = iterator.__next__

    @wraps(original)
    def next_batch(self: Any) -> Any:
        return draw(self, lambda: original(self))

    iterator.__next__ = next_batch
