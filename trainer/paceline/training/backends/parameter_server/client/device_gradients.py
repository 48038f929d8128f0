"""Copy gradients from an accelerator to the host, and check them on the accelerator.

The copies run on a side stream into pinned memory, so they overlap the backward pass. Whoever reads that memory first
waits for `transfers`. The training thread waits only in `check`.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch

from paceline.base._torch import device as devices
from paceline.base._torch.tensors import norm_each
from paceline.training._torch.tensor_watcher import SAMPLES, bits
from paceline.training.model.finite_gradients import HALVES

COLUMNS = 251  # Sums per fingerprint. It is a prime, so that the elements of a matrix's column fall into many sums.


class Checked(NamedTuple):
    """The result of checking gradients: whether any has changed, and which parameters have non-finite ones."""

    has_changed: bool
    not_finite: list[int]


class DeviceGradients:
    """The dense gradients of those parameters that are not on the CPU."""

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self._parameters = parameters
        self._streams: dict[torch.device, Any] = {}
        self._events: dict[torch.device, Any] = {}  # The end of the latest copy on each side stream.
        self._buffers: dict[int, torch.Tensor] = {}
        self._copied: set[int] = set()
        self._fingerprints: dict[int, torch.Tensor] = {}

    @property
    def transfers(self) -> Sequence[Any]:
        """Return the device events to wait for before reading the copies that `on_host` has returned so far."""
        return tuple(self._events.values())

    def on_host(self, index: int) -> torch.Tensor | None:
        """Start copying a gradient unless that was done, and return the flat copy. Returns None without a gradient."""
        if index not in self._copied:
            gradient = self._gradient(index)
            if gradient is None:
                return None
            self._copy(index, gradient.contiguous().view(-1))
            self._copied.add(index)
        return self._buffers[index]

    def remember(self, indices: Iterable[int]) -> bool:
        """Compute a fingerprint for each of these gradients that has none yet. Return False if none is on a device."""
        is_on_device = False
        for index in indices:
            if index not in self._fingerprints and (gradient := self._gradient(index)) is not None:
                self._fingerprints[index] = fingerprint(gradient)
            is_on_device = is_on_device or index in self._fingerprints
        return is_on_device

    def forget(self, index: int) -> None:
        """Discard the copy and the fingerprint of a gradient that has changed."""
        self._copied.discard(index)
        self._fingerprints.pop(index, None)

    def forget_all(self) -> None:
        """Discard all copies and fingerprints."""
        self._copied.clear()
        self._fingerprints.clear()

    def check(self, checks_finite: bool) -> Checked:
        """Compare the gradients with their fingerprints and check their norms, with one wait for each device."""
        by_device = defaultdict[torch.device, dict[int, torch.Tensor]](dict)
        for index, parameter in enumerate(self._parameters):
            if not parameter.is_cpu and (gradient := self._gradient(index)) is not None:
                by_device[gradient.device][index] = gradient
        has_changed = False
        not_finite = []
        for gradients in by_device.values():
            norms = _norms(gradients) if checks_finite else {}
            flags = [~torch.stack([*norms.values()]).isfinite()] if norms else []
            flags += self._differences(gradients)
            if flags:
                found = devices.Readback(torch.cat(flags)).wait().tolist()
                not_finite += [index for index, is_bad in zip(norms, found, strict=False) if is_bad]
                has_changed = has_changed or any(found[len(norms) :])
        return Checked(has_changed, not_finite)

    def _differences(self, gradients: dict[int, torch.Tensor]) -> list[torch.Tensor]:
        """Return a flag that is set if a gradient differs from its fingerprint, or nothing if none has one."""
        indices = [index for index in gradients if index in self._fingerprints]
        if not indices:
            return []
        now = torch.cat([fingerprint(gradients[index]) for index in indices])
        before = torch.cat([self._fingerprints[index].to(now.device) for index in indices])
        if now.shape != before.shape:
            return [torch.ones(1, dtype=torch.bool, device=now.device)]
        return [(now != before).any().view(1)]

    def _gradient(self, index: int) -> torch.Tensor | None:
        parameter = self._parameters[index]
        gradient = parameter.grad
        if gradient is None or gradient.is_cpu or gradient.layout is not torch.strided:
            return None
        return gradient.detach().to(parameter.dtype)

    def _has_buffer(self, index: int) -> bool:
        buffer = self._buffers.get(index)
        parameter = self._parameters[index]
        return buffer is not None and (len(buffer), buffer.dtype) == (parameter.numel(), parameter.dtype)

    def _copy(self, index: int, flat: torch.Tensor) -> None:
        device = flat.device
        if not self._has_buffer(index):
            trained = {n: each for n, each in enumerate(self._parameters) if each.requires_grad and not each.is_cpu}
            missing = {n: parameter for n, parameter in trained.items() if not self._has_buffer(n)}
            self._buffers |= devices.flat_host_buffers(missing | {index: flat})
        buffer = self._buffers[index]
        if not devices.has_streams(device):
            buffer.copy_(flat)
            return
        module = devices.module(device)
        if device not in self._streams:
            self._streams[device] = module.Stream(device)
        stream = self._streams[device]
        stream.wait_stream(module.current_stream(device))
        with module.stream(stream):
            buffer.copy_(flat, non_blocking=True)
            self._events[device] = devices.record_event(device)
        flat.record_stream(stream)  # The allocator must not reuse the memory before the copy has read it.


def fingerprint(tensor: torch.Tensor) -> torch.Tensor:
    """Return some elements of a tensor and wrapping sums of its bits, as int64 on its device.

    Summing the bits as 8-byte words takes one pass and no wider copy of the tensor.
    """
    flat = bits(tensor).contiguous().view(-1)
    per_word = 8 // flat.element_size()
    if flat.storage_offset() % per_word:
        flat = flat.clone()
    summed = len(flat) - len(flat) % (per_word * COLUMNS)
    if not summed:
        return flat.to(torch.int64, copy=True)
    sums = flat[:summed].view(torch.int64).view(-1, COLUMNS).sum(dim=0)
    return torch.cat([sums, flat[summed:], flat[:: len(flat) // SAMPLES]])


def _norms(gradients: dict[int, torch.Tensor]) -> dict[int, torch.Tensor]:
    """Return each gradient's norm, with one call for each dtype."""
    norms: dict[int, torch.Tensor] = {}
    for dtype in {gradient.dtype for gradient in gradients.values()}:
        alike = {index: gradient for index, gradient in gradients.items() if gradient.dtype is dtype}
        norms.update(zip(alike, norm_each([*alike.values()], torch.float32 if dtype in HALVES else None), strict=True))
    return norms
