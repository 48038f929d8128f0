"""The accelerator, whichever it is: streams, events, pinned memory, and reading results without waiting."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
import torch.distributed as dist

from paceline.base._torch.fail_safe import fail_safe
from paceline.base._torch.sharding import local
from paceline_core.backports import zip

GLOO = "gloo"
ALIGNMENT = 64  # Bytes, of each buffer in a slab.
RELAXED = 2  # CU_STREAM_CAPTURE_MODE_RELAXED.


def module(device: torch.device) -> Any:
    """Return the device's counterpart of `torch.cuda`."""
    return torch.get_device_module(device) if hasattr(torch, "get_device_module") else getattr(torch, device.type)


def has_streams(device: torch.device) -> bool:
    """Return True for a device that queues work in streams. CPUs and Apple's GPUs have none."""
    return device.type != "cpu" and hasattr(getattr(torch, device.type, None), "current_stream")


def record_event(device: torch.device, timing: bool = False) -> Any:
    """Return an event that completes with the work that is now in the device's current stream.

    A thread that waits for it sleeps, instead of spinning on a CPU. Events for `timing` are many, and only polled.
    """
    try:
        event = module(device).Event(enable_timing=timing, blocking=not timing)
    except TypeError:  # Intel's events have no such option.
        event = module(device).Event(enable_timing=timing)
    event.record(module(device).current_stream(device))
    return event


def is_capturing(device: torch.device) -> bool:
    """Return True while the current stream is captured into a graph, and so runs nothing."""
    check = getattr(module(device), "is_current_stream_capturing", None) if has_streams(device) else None
    return check is not None and bool(check())


@contextmanager
def beside_captures() -> Iterator[None]:
    """Let the calling thread query and wait for events while another thread captures a CUDA graph.

    Such calls would invalidate a capture in torch's default global mode. Events that were recorded within the capture
    remain forbidden. This does nothing until the script has initialized CUDA, so a long-lived thread must enter it for
    each piece of work.
    """
    exchange = _capture_mode_exchange()
    mode = ctypes.c_int(RELAXED)  # Each successful call swaps this with the thread's mode, and returns 0.
    if exchange is None or exchange(ctypes.byref(mode)) != 0:
        yield
        return
    try:
        yield
    finally:
        exchange(ctypes.byref(mode))


def _capture_mode_exchange() -> Any:
    """Return the NVIDIA driver's function that switches a thread's stream capture mode, or None.

    The CUDA runtime's equivalent is not used, because it could create a context on GPU 0.
    """
    return _driver_function("cuThreadExchangeStreamCaptureMode") if torch.cuda.is_initialized() else None


@cache
def _driver_function(symbol: str) -> Any:
    try:
        return ctypes.CDLL("libcuda.so.1")[symbol]
    except (OSError, AttributeError):
        return None


def host_buffer(shape: int | torch.Size, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Allocate host memory for transfers with `device`. It is pinned if they can be asynchronous."""
    return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=has_streams(device))


def host_buffers(sizes: Sequence[int], device: torch.device) -> list[torch.Tensor]:
    """Allocate a `host_buffer` of bytes for each size.

    torch rounds each pinned allocation up to a power of two, so the buffers are packed into slabs of such sizes.
    """
    if not has_streams(device):
        return [host_buffer(size, torch.uint8, device) for size in sizes]
    padded = [max(ALIGNMENT, size + -size % ALIGNMENT) for size in sizes]
    remaining = sum(padded)
    free: list[torch.Tensor] = []  # The unused end of each slab.
    buffers = {}
    for index in sorted(range(len(sizes)), key=lambda index: -padded[index]):
        size = padded[index]
        slab = next((number for number, end in enumerate(free) if len(end) >= size), len(free))
        if slab == len(free):
            exponent = max((size - 1).bit_length(), remaining.bit_length() - 1)
            free.append(host_buffer(1 << exponent, torch.uint8, device))
        buffers[index] = free[slab][: sizes[index]]
        free[slab] = free[slab][size:]
        remaining -= size
    return [buffers[index] for index in range(len(sizes))]


def flat_host_buffers(tensors: Mapping[int, torch.Tensor]) -> dict[int, torch.Tensor]:
    """Allocate a flat `host_buffer` for each tensor, under the same key."""
    buffers = {}
    for device in {tensor.device for tensor in tensors.values()}:
        own = {key: tensor for key, tensor in tensors.items() if tensor.device == device}
        raw = host_buffers([tensor.nbytes for tensor in own.values()], device)
        for (key, tensor), memory in zip(own.items(), raw, strict=True):
            buffers[key] = memory.view(tensor.dtype)
    return buffers


def upload(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Copy a CPU tensor to a device, without waiting for the work that is queued there."""
    if not has_streams(device):
        return tensor.to(device)
    return host_buffer(tensor.shape, tensor.dtype, device).copy_(tensor).to(device, non_blocking=True)


def collective_backend(device: torch.device) -> str:
    """Return the torch.distributed backend that is made for the device, such as `nccl`, or else `gloo`."""
    return dist.get_default_backend_for_device(device) if has_streams(device) else GLOO


def name(device: torch.device) -> str:
    """Return the device's product name, or its type."""
    return str(module(device).get_device_name(device)) if has_streams(device) else device.type


def uuid(device: torch.device) -> str | None:
    """Return the identifier by which the driver knows an accelerator, as nvidia-smi prints it, if it has one."""
    properties = getattr(module(device), "get_device_properties", None)
    identifier = None if properties is None else getattr(properties(device), "uuid", None)
    return None if identifier is None else f"GPU-{identifier}"


def memory_use(device: torch.device) -> Mapping[str, int]:
    """Return the bytes that torch's allocator holds on an accelerator, by state."""
    if not has_streams(device):
        return {}
    return {
        "allocated": module(device).memory_allocated(device),
        "reserved": module(device).memory_reserved(device),
        "peak": module(device).max_memory_allocated(device),
    }


def memory_peak_and_room(device: torch.device) -> tuple[int, int]:
    """Return the peak allocated bytes on an accelerator, and how many more bytes would fit. Both are 0 if unknown."""
    if not (use := memory_use(device)) or not hasattr(module(device), "mem_get_info"):
        return 0, 0
    free, _ = module(device).mem_get_info(device)
    return use["peak"], max(0, free + use["reserved"] - use["peak"])


def allocator_retries(device: torch.device) -> int:
    """Return how often an allocation succeeded only after the allocator had freed its cache."""
    counts = _allocator_counts(device)
    return counts.get("num_alloc_retries", 0) - counts.get("num_ooms", 0)


@fail_safe("work on the device")
def allocation_count(device: torch.device) -> int:
    """Return how many tensors have been allocated on an accelerator so far. Almost every operator allocates one."""
    return _allocator_counts(device).get("allocation.all.allocated", 0)


def _allocator_counts(device: torch.device) -> Mapping[str, int]:
    statistics = getattr(module(device), "memory_stats", None) if has_streams(device) else None
    return statistics(device) if statistics else {}


@fail_safe("unused devices")
def used_and_visible(device: torch.device) -> tuple[int, int]:
    """Return the number of accelerators on which torch holds memory, and the number visible. Both are 0 on a CPU."""
    if not has_streams(device):
        return 0, 0
    visible = module(device).device_count()
    return sum(module(device).memory_reserved(index) > 0 for index in range(visible)), visible


def leaves_tf32_unused(device: torch.device) -> bool:
    """Return True if the device supports TF32 for float32 matrix products, but TF32 is turned off."""
    if device.type != "cuda" or torch.version.hip or module(device).get_device_capability(device) < (8, 0):
        return False
    matmul = torch.backends.cuda.matmul  # Reading the older setting fails once a script has used the newer one.
    return not (matmul.fp32_precision == "tf32" if hasattr(torch.backends, "fp32_precision") else matmul.allow_tf32)


class Readback:
    """An asynchronous copy of a small tensor to the host.

    Reading a device tensor directly waits for all work that is queued at that time. `wait` waits only for the work that
    was queued before the copy. Without `has_event`, the reader itself must have waited for a later event of the stream.
    """

    def __init__(self, tensor: torch.Tensor, has_event: bool = True) -> None:
        self._event: Any = None
        tensor = local(tensor)  # A DTensor cannot be copied into a plain tensor.
        if has_streams(tensor.device):
            self._value = host_buffer(tensor.shape, tensor.dtype, tensor.device)
            self._value.copy_(tensor.detach(), non_blocking=True)
            self._event = record_event(tensor.device) if has_event else None
        else:
            self._value = tensor.detach().clone()

    def is_ready(self) -> bool:
        """Return True if `wait` would return at once."""
        return self._event is None or bool(self._event.query())

    def wait(self) -> torch.Tensor:
        """Return the value, on the CPU."""
        if self._event is not None:
            self._event.synchronize()
        return self._value.cpu()

    def __float__(self) -> float:
        return float(self.wait())


class Readbacks:
    """A series of copies to the host. Reading one waits for the newest, so that the others need no further wait."""

    _newest: Readback

    def start(self, tensor: torch.Tensor) -> Callable[[], torch.Tensor]:
        """Start copying a tensor, and return a function that returns the copy."""
        readback = Readback(tensor)
        if tensor.is_cpu:
            return readback.wait
        self._newest = readback

        def read() -> torch.Tensor:
            if not readback.is_ready():
                self._newest.wait()
            return readback.wait()

        return read
