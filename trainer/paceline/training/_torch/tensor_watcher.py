"""Detect changes that a script makes to tensors, however it writes to them.

Some writers (`.data`, batch norm, C++ and Triton kernels) do not increment a tensor's version counter, so a few evenly
spread elements are also compared, bit by bit.

A first write through `.data` may change none of those. Where that would lose the write, the caller also compares
checksums, which take a pass over memory.
"""

from collections.abc import Callable, Collection, Iterable, Sequence, Set
from typing import Any, NamedTuple, Self

import torch

from paceline.base._torch.device import Readback
from paceline.base._torch.tensors import inner_tensors, versions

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
        self._layouts: dict[int, Any] = {}  # The layout of each sampled tensor, by index.
        self._views = _Views({}, {})  # Only a strict watcher caches them, because they keep replaced memory alive.
        self._bytes: dict[int, bytes] = {}
        self._device_samples: dict[torch.device, torch.Tensor] = {}
        self._device_slices: dict[int, tuple[torch.device, slice]] = {}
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
        layouts = self._layouts_of(tensors, sorted(self._sampled()) if self._sampled else range(len(tensors)))
        if self._sampled is None and layouts != self._layouts:
            self._views = _Views.of(tensors, layouts, live=True)
            self.compare_whole(n for n, tensor in enumerate(tensors) if tensor is not None and samples(tensor) is None)
        self._layouts = layouts
        views = self._views_of(tensors)
        self._bytes = views.read_cpu()
        self._device_samples = views.read_devices()
        self._device_slices = views.device_slices()
        for index in self._compared_whole:
            if index < len(tensors) and (tensor := tensors[index]) is not None:
                self._copies[index] = tensor.detach().clone()

    @property
    def compared_whole(self) -> Set[int]:
        """Return the indices of the tensors of which every element is compared."""
        return self._compared_whole

    def compare_whole(self, indices: Iterable[int]) -> None:
        """Compare every element of these tensors, starting with the next `reset`."""
        self._compared_whole.update(indices)

    def changes(self) -> Changed:
        """Return the tensors that have changed since the last `reset`."""
        return self.start_comparison()()

    def start_comparison(self) -> Callable[[], Changed]:
        """Start looking for changes, and return a function that waits for the device and returns `changes()`."""
        tensors = self._current()
        differences = [True] if self._copies else self._differences(tensors)
        if any(difference is True for difference in differences):
            return self._compare_each(tensors)
        flags = [Readback(difference) for difference in differences if isinstance(difference, torch.Tensor)]
        return lambda: self._compare_each(tensors)() if any(flag.wait() for flag in flags) else Changed([], [])

    def _compare_each(self, tensors: Tensors) -> Callable[[], Changed]:
        layouts = self._layouts_of(tensors, self._layouts)
        differences: dict[int, bool | torch.Tensor] = {}
        written = []
        for index, (tensor, version) in enumerate(zip(tensors, versions(tensors), strict=True)):
            if tensor is None:
                continue
            if index in self._copies:
                differences[index] = _differs(self._copies[index], tensor)
                continue
            if index in layouts:
                differences[index] = self._samples_differ(index, tensor)
            if layouts.get(index) != self._layouts.get(index) or version != self._versions[index]:
                written.append(index)
        read_certain = _start_reading(differences)

        def read() -> Changed:
            certain = read_certain()
            changed = Changed(sorted(certain), [index for index in written if index not in certain])
            if self._sampled is None:
                self._compared_whole.update(changed.all)
            return changed

        return read

    def has_changed(self) -> bool:
        """Return True if a tensor has changed, or their number has."""
        return len(self._current()) != len(self._versions) or bool(self.changes().all)

    def was_overwritten(self) -> bool:
        """Return True if in-place operations left different values of the same dtype. This needs `sampled`."""
        tensors = self._current()
        if versions(tensors) == self._versions:
            return False
        layouts = self._layouts_of(tensors, self._layouts)
        converted = any(layouts[index][-1] != before[-1] for index, before in self._layouts.items())
        return not converted and bool(self.changes().certain)

    def changed_flag(self, device: torch.device) -> torch.Tensor:
        """Return 1 if a sample shows a change and 0 otherwise, as a tensor on `device`, without waiting for a GPU."""
        flag = torch.zeros((), dtype=torch.int64, device=device)
        for difference in self._differences(self._current()):
            flag |= difference if isinstance(difference, bool) else difference.to(device)
        return flag

    def _layouts_of(self, tensors: Tensors, indices: Iterable[int]) -> dict[int, Any]:
        if self._sampled is None:
            return {index: None if (each := tensors[index]) is None else each.data_ptr() for index in indices}
        return {
            index: None if (each := tensors[index]) is None else (each.data_ptr(), each.shape, each.dtype)
            for index in indices
        }

    def _views_of(self, tensors: Tensors) -> "_Views":
        return self._views if self._sampled is None else _Views.of(tensors, self._layouts)

    def _differences(self, tensors: Tensors) -> list[bool | torch.Tensor]:
        """Compare version counters, layouts and samples. The result for a GPU is a tensor on it."""
        if versions(tensors) != self._versions or self._layouts_of(tensors, self._layouts) != self._layouts:
            return [True]
        views = self._views_of(tensors)
        on_devices = ((now != self._device_samples[device]).any() for device, now in views.read_devices().items())
        return [views.read_cpu() != self._bytes, *on_devices]

    def _samples_differ(self, index: int, tensor: torch.Tensor) -> bool | torch.Tensor:
        if index in self._bytes:
            return bool(_sample_array(tensor).tobytes() != self._bytes[index])
        if index not in self._device_slices:
            return True
        device, part = self._device_slices[index]
        baseline = self._device_samples[device][part]
        return _differs(baseline, _samples_of_a_dense_part(tensor).to(baseline))


class _Views(NamedTuple):
    """The sampled elements of tensors, by index, in the tensors' own memory."""

    cpu: dict[int, Any]  # NumPy arrays, whose small copies are faster than torch's.
    devices: dict[torch.device, dict[int, torch.Tensor]]

    @classmethod
    def of(cls, tensors: Tensors, indices: Iterable[int], live: bool = False) -> "_Views":
        views = cls({}, {})
        for index in indices:
            tensor = tensors[index]
            if tensor is not None and tensor.is_cpu:
                views.cpu[index] = _sample_array(tensor, live)
            elif tensor is not None:
                views.devices.setdefault(tensor.device, {})[index] = _samples_of_a_dense_part(tensor)
        return views

    def read_cpu(self) -> dict[int, bytes]:
        return {index: array.tobytes() for index, array in self.cpu.items()}

    def read_devices(self) -> dict[torch.device, torch.Tensor]:
        return {device: torch.cat(list(views.values())) for device, views in self.devices.items()}

    def device_slices(self) -> dict[int, tuple[torch.device, slice]]:
        slices = {}
        for device, views in self.devices.items():
            end = 0
            for index, view in views.items():
                slices[index] = device, slice(end, end + view.numel())
                end += view.numel()
        return slices


def bits(tensor: torch.Tensor) -> torch.Tensor:
    """View a tensor's elements as integers. A wrapper is represented by its largest inner tensor."""
    tensor = tensor.detach()
    if type(tensor) is not torch.Tensor:
        tensor = max(inner_tensors(tensor).values(), key=torch.numel)
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor)
    return tensor.view(INTEGERS[tensor.element_size()])


def in_memory_order(tensor: torch.Tensor) -> torch.Tensor:
    """Return `bits` with its dimensions ordered by stride. It is contiguous unless the tensor's memory has gaps."""
    whole = bits(tensor)
    return whole.permute(sorted(range(whole.dim()), key=whole.stride, reverse=True))


def samples(tensor: torch.Tensor) -> torch.Tensor | None:
    """Return a view of evenly spread elements as integers, or None if the tensor's memory has gaps."""
    dense = in_memory_order(tensor)
    if not dense.is_contiguous():
        return None
    flat = dense.view(-1)
    return flat[:: max(1, flat.numel() // SAMPLES)]


def _samples_of_a_dense_part(tensor: torch.Tensor) -> torch.Tensor:
    while (view := samples(tensor)) is None:
        whole = bits(tensor)
        tensor = whole[len(whole) // 2]
    return view


def _sample_array(tensor: torch.Tensor, live: bool = False) -> Any:
    """Return the samples for NumPy: a `live` view, which makes the tensor's storage unresizable, or else a copy."""
    is_plain = tensor.is_cpu and tensor.dtype is torch.float32 and tensor.is_contiguous()
    if is_plain and type(tensor) is torch.nn.Parameter:  # The common case is fast, and is never resized.
        return tensor.detach().numpy().reshape(-1)[:: max(1, tensor.numel() // SAMPLES)]
    view = _samples_of_a_dense_part(tensor)
    return (view if live else view.to("cpu", copy=True)).numpy()


def _differs(copy: torch.Tensor, tensor: torch.Tensor) -> bool | torch.Tensor:
    """Compare two tensors bit by bit. The result for a copy on a GPU may be a tensor on it."""
    if copy.shape != tensor.shape or copy.dtype != tensor.dtype:
        return True
    now = bits(tensor).to(copy.device)
    return not torch.equal(bits(copy), now) if copy.is_cpu else (bits(copy) != now).any()


def _start_reading(flags: dict[int, bool | torch.Tensor]) -> Callable[[], set[int]]:
    """Return a function that returns the keys of the flags that are set, with one transfer from each device."""
    by_device: dict[torch.device, dict[int, torch.Tensor]] = {}
    for key, flag in flags.items():
        if isinstance(flag, torch.Tensor):
            by_device.setdefault(flag.device, {})[key] = flag
    readbacks = [(own, Readback(torch.stack([*own.values()]))) for own in by_device.values()]

    def read() -> set[int]:
        found = {key for key, flag in flags.items() if flag is True}
        for keys, readback in readbacks:
            found.update(key for key, is_set in zip(keys, readback.wait().tolist(), strict=True) if is_set)
        return found

    return read
