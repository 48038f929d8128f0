"""Detect changes that a script makes to tensors, however it writes to them.

Some writers (`.data`, batch norm, C++ and Triton kernels) do not increment a tensor's version counter, so a few evenly
spread elements are also compared, bit by bit.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple, Self

import torch

from paceline._torch.tensors import versions

SAMPLES = 64  # Elements that are compared per tensor.
LARGEST = 3  # `TensorWatcher.quick` samples this many of the largest tensors, and the smallest.
INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}  # Bits are compared, because NaN != NaN.
Tensors = Sequence[torch.Tensor | None]


class Changed(NamedTuple):
    """The indices of changed tensors. The `possible` ones were written to or moved, but may hold the same values."""

    certain: list[int]
    possible: list[int]

    @property
    def all(self) -> list[int]:
        """Return all indices in ascending order."""
        return sorted(self.certain + self.possible)


class TensorWatcher:
    """A comparison of tensors with their state at the last `reset`.

    `current` returns the tensors, always in the same order, with None for one that is gone. By default the watcher is
    strict: it samples every tensor, and compares one that has changed before with a full copy. With `sampled`, it
    samples only the indices that this function returns and keeps no copies.
    """

    def __init__(self, current: Callable[[], Tensors], sampled: Callable[[], Collection[int]] | None = None) -> None:
        self._current = current
        self._sampled = sampled
        self._versions: list[int] = []
        self._addresses: dict[int, int] = {}
        self._views: dict[int, torch.Tensor] = {}  # The sampled elements, in the tensors' own memory.
        self._arrays: dict[int, Any] = {}  # The views on the CPU, for NumPy, whose small copies are faster.
        self._on_device: dict[torch.device, dict[int, torch.Tensor]] = {}  # The other views.
        self._bytes: dict[int, bytes] = {}
        self._device_samples: dict[torch.device, torch.Tensor] = {}
        self._compared_whole: set[int] = set()
        self._copies: dict[int, torch.Tensor] = {}
        self.reset()

    @classmethod
    def quick(cls, tensors: Sequence[torch.Tensor]) -> Self:
        """Create a watcher that is cheap enough to reset in every step, and sees a load, swap or conversion."""
        by_size = sorted(range(len(tensors)), key=lambda index: tensors[index].numel())
        by_size = [index for index in by_size if tensors[index].numel()]
        sampled = {*by_size[:1], *by_size[-LARGEST:]}
        return cls(lambda: tensors, lambda: sampled)

    def reset(self) -> None:
        """Make the tensors' current values the baseline."""
        tensors = self._current()
        self._versions = versions(tensors)
        addresses = self._addresses_of(tensors, sorted(self._sampled()) if self._sampled else range(len(tensors)))
        if addresses != self._addresses:
            self._addresses = addresses
            self._make_views(tensors)
        self._bytes = self._read_bytes()
        self._device_samples = self._read_devices()
        for index in self._compared_whole:
            if index < len(tensors) and (tensor := tensors[index]) is not None:
                self._copies[index] = tensor.detach().clone()

    def compare_whole(self, indices: Iterable[int]) -> None:
        """Compare every element of these tensors, starting with the next `reset`."""
        self._compared_whole.update(indices)

    def changes(self) -> Changed:
        """Return the tensors that have changed since the last `reset`."""
        tensors = self._current()
        changed = Changed([], [])
        if not self._copies and self._looks_untouched(tensors) and not any(self._device_differences()):
            return changed
        for index, (tensor, version) in enumerate(zip(tensors, versions(tensors), strict=True)):
            if tensor is None:
                continue
            moved = index in self._addresses and tensor.data_ptr() != self._addresses[index]
            if index in self._copies:
                if not _identical(self._copies[index], tensor):
                    changed.certain.append(index)
            elif index in self._addresses and not self._same_samples(index, tensor):
                changed.certain.append(index)
            elif moved or version != self._versions[index]:
                changed.possible.append(index)
        if self._sampled is None:
            self._compared_whole.update(changed.all)
        return changed

    def has_changed(self) -> bool:
        """Return True if a tensor has changed, or their number has."""
        return len(self._current()) != len(self._versions) or bool(self.changes().all)

    def was_overwritten(self) -> bool:
        """Return True if in-place operations left different values, and not just the same ones or another dtype."""
        tensors = self._current()
        if versions(tensors) == self._versions:
            return False
        pairs = ((tensors[index], view) for index, view in self._views.items())
        converted = any(tensor is not None and bits(tensor).dtype != view.dtype for tensor, view in pairs)
        return not converted and bool(self.changes().certain)

    def changed_flag(self, device: torch.device) -> torch.Tensor:
        """Return 1 if a sample shows a change and 0 otherwise, as a tensor on `device`, without waiting for a GPU."""
        flag = torch.tensor(int(not self._looks_untouched(self._current())), dtype=torch.int64, device=device)
        for difference in self._device_differences():
            flag |= difference.to(device)
        return flag

    @staticmethod
    def _addresses_of(tensors: Tensors, indices: Iterable[int]) -> dict[int, int]:
        return {index: 0 if (tensor := tensors[index]) is None else tensor.data_ptr() for index in indices}

    def _make_views(self, tensors: Tensors) -> None:
        self._views = {}
        self._arrays = {}
        self._on_device = {}
        for index in self._addresses:
            tensor = tensors[index]
            if tensor is None:
                continue
            if self._sampled is None and samples(tensor) is None:
                self._compared_whole.add(index)
            view = self._views[index] = _samples_of_a_dense_part(tensor)
            if view.is_cpu:
                self._arrays[index] = view.numpy()
            else:
                self._on_device.setdefault(view.device, {})[index] = view

    def _looks_untouched(self, tensors: Tensors) -> bool:
        """Compare everything that can be compared without a GPU."""
        return (
            versions(tensors) == self._versions
            and self._addresses_of(tensors, self._addresses) == self._addresses
            and self._read_bytes() == self._bytes
        )

    def _same_samples(self, index: int, tensor: torch.Tensor) -> bool:
        view = self._views.get(index)
        now = view if tensor.data_ptr() == self._addresses[index] else _samples_of_a_dense_part(tensor)
        if view is None or now is None or now.dtype != view.dtype:
            return False
        if index in self._bytes:
            return bool(now.cpu().numpy().tobytes() == self._bytes[index])
        start = sum(other.numel() for number, other in self._on_device[view.device].items() if number < index)
        baseline = self._device_samples[view.device][start : start + view.numel()]
        return torch.equal(baseline, now.to(baseline))

    def _read_bytes(self) -> dict[int, bytes]:
        return {index: array.tobytes() for index, array in self._arrays.items()}

    def _read_devices(self) -> dict[torch.device, torch.Tensor]:
        return {device: torch.cat(list(views.values())) for device, views in self._on_device.items()}

    def _device_differences(self) -> list[torch.Tensor]:
        return [(now != self._device_samples[device]).any() for device, now in self._read_devices().items()]


def bits(tensor: torch.Tensor) -> torch.Tensor:
    """View a tensor's elements as integers."""
    tensor = tensor.detach()
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor)
    return tensor.view(INTEGERS[tensor.element_size()])


def samples(tensor: torch.Tensor) -> torch.Tensor | None:
    """Return a view of evenly spread elements as integers, or None if the tensor's memory has gaps."""
    whole = bits(tensor)
    dense = whole.permute(sorted(range(whole.dim()), key=whole.stride, reverse=True))
    if not dense.is_contiguous():
        return None
    flat = dense.view(-1)
    return flat[:: max(1, flat.numel() // SAMPLES)]


def _samples_of_a_dense_part(tensor: torch.Tensor) -> torch.Tensor:
    while (view := samples(tensor)) is None:
        tensor = tensor.detach()[len(tensor) // 2]
    return view


def _identical(copy: torch.Tensor, tensor: torch.Tensor) -> bool:
    same_layout = copy.shape == tensor.shape and copy.dtype == tensor.dtype
    return same_layout and torch.equal(bits(copy), bits(tensor).to(copy.device))
