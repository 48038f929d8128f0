"""Keep frozen parameters and buffers equal on all workers: the lowest rank sends them when they change.

They are tracked by name, because a forward pass may assign a new tensor to a buffer in each step.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from operator import attrgetter
from typing import Any

import torch

from paceline.base._torch.device import Readback, has_streams
from paceline.base._torch.tensors import table_of, uncompiled
from paceline.training._torch.tensor_watcher import TensorWatcher
from paceline.training.checkpoint.untrained_watcher import FullComparison
from paceline.training.model.signature import Signature, TensorInfo
from paceline.training.model.tensor_bytes import Data, memory
from paceline_core.errors import UsageError

SMALL_BYTES = 64 * 1024  # A buffer up to this size is cheaper to send than to watch.
PINNED_BYTES = 1 << 20  # A larger tensor is read with a blocking copy, because torch never frees pinned memory.
TensorSlot = tuple[dict[str, Any], str]  # The module's dict, and the key in it.


class UntrainedChanges:
    """The frozen parameters and buffers of one model, by their indices in its signature."""

    def __init__(self, model: torch.nn.Module, signature: Signature) -> None:
        self._infos = signature.untrained
        self._frozen = len(signature.frozen)
        self._slots = [slot_of(uncompiled(model), info.name) for info in self._infos]
        self._moving: set[int] = set()  # Small buffers that have changed once, and are sent in each step from then on.
        self._left_out: set[int] = set()
        # Changes made during an overlapped exchange; None if exchanges do not overlap.
        self._unsent: set[int] | None = None
        self._watcher = TensorWatcher(self._compared)
        self._full = FullComparison(self._compared)
        self._has_joined = False
        self._missed: set[int] = set()  # Unsent changes that only the full comparison has found.

    def current(self) -> list[torch.Tensor | None]:
        """Return the current tensors."""
        return [table.get(key) for table, key in self._slots]

    def leave_out(self, trained: Collection[torch.Tensor]) -> None:
        """Stop tracking the parameters that another optimizer trains."""
        indexed = enumerate(self.current())
        self._left_out |= {number for number, tensor in indexed if tensor is not None and tensor in trained}

    def tracked(self, numbers: Iterable[int]) -> list[torch.Tensor]:
        """Return the tensors with these indices, except those that were removed or that another optimizer trains."""
        tensors = self.current()
        return [tensor for n in numbers if n not in self._left_out and (tensor := tensors[n]) is not None]

    def everything(self) -> dict[int, memoryview]:
        """Return the bytes of all tensors."""
        return self.pack(range(len(self._slots)))

    def changed(self) -> list[int]:
        """Return the indices of the tensors that have changed since the last exchange."""
        return self.start_comparison()()

    def start_comparison(self) -> Callable[[], list[int]]:
        """Start looking for changes, and return a function that waits for the device and returns `changed()`."""
        if not self._slots:
            return list
        read = self._watcher.start_comparison()
        return lambda: self._with_earlier(read().all)

    def _with_earlier(self, found: list[int]) -> list[int]:
        self._moving |= {n for n in found if n >= self._frozen and self._infos[n].nbytes <= SMALL_BYTES}
        return sorted(self._moving.union(found, self._missed, self._unsent or ()))

    def find_missed(self) -> set[int]:
        """Return the indices of changed tensors that the sampled comparison has missed.

        These tensors are sent next, and are compared in full from then on.
        """
        self._missed |= self._full.changes(self._watcher.compared_whole)
        self._watcher.compare_whole(self._missed)
        return self._missed

    def unsent(self) -> set[int]:
        """Return the indices of the tensors with unsent changes, as after an earlier stage's last step."""
        return self.find_missed().union(self._watcher.changes().certain)

    def changed_at_the_end(self) -> list[int]:
        """Return `changed()` without the tensors that the script has converted, for example with half()."""
        self.find_missed()
        tensors = self.current()
        return [n for n in self.changed() if (tensor := tensors[n]) is None or fits(tensor, self._infos[n])]

    def mark_sent(self) -> None:
        """Record that the changes so far were sent, while the script continues."""
        self._unsent = set()
        self._missed = set()
        self._watcher.reset()

    def install(self, given: Mapping[int, Data]) -> None:
        """Copy another worker's values into the tensors, and use the result as the baseline for detecting changes."""
        if not self._slots:
            return
        if self._unsent is not None:
            self._unsent = set(self.changed()) - self._moving
        tensors = self.current()
        with torch.no_grad():
            for number, data in given.items():
                tensor = tensors[number]
                info = self._infos[number]
                if tensor is not None and number not in self._left_out and data:
                    new = torch.frombuffer(bytearray(data), dtype=getattr(torch, info.dtype))
                    tensor.copy_(new.view(info.shape), non_blocking=has_streams(tensor.device))
        self._watcher.reset()
        self._missed = set()
        if renewed := set(given if self._has_joined else range(len(tensors))) - self._watcher.compared_whole:
            self._full.reset(renewed)
        self._has_joined = True

    def _compared(self) -> list[torch.Tensor | None]:
        tensors = self.current()
        for number in self._moving | self._left_out:
            tensors[number] = None
        return tensors

    def pack(self, numbers: Iterable[int]) -> dict[int, memoryview]:
        """Return the bytes of these tensors. Raises UsageError if one has changed its shape or dtype."""
        tensors = self.current()
        found: dict[int, torch.Tensor | Readback] = {}
        for number in numbers:
            tensor = tensors[number]
            info = self._infos[number]
            if tensor is None:
                continue
            if not fits(tensor, info):
                raise UsageError(
                    f"{info.name} had shape {list(info.shape)} and dtype {info.dtype} in paceline.distribute(), but "
                    f"now has {list(tensor.shape)} and {tensor.dtype}; a shared tensor must keep its shape, so store "
                    "it in an ordinary attribute instead of a buffer"
                )
            is_queued = has_streams(tensor.device) and info.nbytes <= PINNED_BYTES
            found[number] = Readback(tensor) if is_queued else tensor.detach().cpu().contiguous()
        # Once the last copy has arrived, so have the others.
        arrived = {n: each.wait() if isinstance(each, Readback) else each for n, each in reversed(found.items())}
        return {number: memory(arrived[number]) for number in found}


def fits(tensor: torch.Tensor, info: TensorInfo) -> bool:
    """Return True if a tensor still has the shape and dtype that it had in paceline.distribute()."""
    return tuple(tensor.shape) == info.shape and str(tensor.dtype) == f"torch.{info.dtype}"


def slot_of(model: torch.nn.Module, name: str) -> TensorSlot:
    """Return where the named parameter or buffer is stored."""
    path, _, key = name.rpartition(".")
    owner = attrgetter(path)(model) if path else model  # It is a wrapper tensor for one of its inner tensors.
    return vars(owner) if isinstance(owner, torch.Tensor) else table_of(owner, key), key
