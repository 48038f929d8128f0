"""Device memory: host memory that torch believes to be on the device."""

import sys
import threading
import weakref
from collections import Counter
from functools import partial

import torch

from torch_sim.timeline import clock, current_stream

DEVICE_TYPE = "sim"
CPU = torch.device("cpu")
CPU_KERNELS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
_borrow = torch._C._construct_storage_from_data_pointer
_set = torch.ops.aten.set_.source_Storage_storage_offset
_empty = torch.empty


class Usage:
    """Bytes that are allocated now and at most, and bytes that were copied in each direction."""

    def __init__(self):
        self.allocated = self.peak = self.pinned = 0
        self.capacity = 80 << 30
        self.copied = Counter()
        self._lock = threading.RLock()

    def add(self, nbytes):
        with self._lock:
            self.allocated += nbytes
            self.peak = max(self.peak, self.allocated)

    def add_pinned(self, nbytes):
        with self._lock:
            self.pinned += nbytes


usage = Usage()


class Allocation:
    """One storage's memory. CUDA's allocator gives it to the next tensor of its stream as soon as it is freed.

    Another stream must therefore wait for that stream before it uses the memory. Before the memory is reused, that
    stream must wait for the other, unless `record_stream` has named it.
    """

    def __init__(self, memory):
        self.memory = memory
        self.nbytes = 0
        self.recorded = set()
        self.resize(memory.nbytes())

    def resize(self, nbytes):
        """Free the memory, or allocate it again in the current stream."""
        if self.nbytes:
            for stream, count in self._uses.items():
                if stream not in self.recorded:
                    self._stream.freed.append((stream, count))
        usage.add(nbytes - self.nbytes)
        self.nbytes = nbytes
        self._stream = current_stream()
        self._made = self._stream.order.get(self._stream, 0)
        self._uses = {}
        while nbytes and self._stream.freed:
            if not _is_ordered(*self._stream.freed.pop(), self._stream):
                clock.fail("freed memory is reused while another stream may use it; call record_stream")

    def use(self, stream):
        """Note that the stream's next work reads or writes the memory."""
        if stream is not self._stream:
            if not _is_ordered(self._stream, self._made, stream):
                clock.fail("a stream uses memory of another stream without waiting for it")
            self._uses[stream] = stream.order.get(stream, 0) + 1

    def __del__(self, is_finalizing=sys.is_finalizing):
        if not is_finalizing():
            self.resize(0)


def _is_ordered(stream, count, later):
    """Return True if the first `count` pieces of a stream's work end before the next one of `later` starts."""
    return max(later.order.get(stream, 0), clock.seen.get(stream, 0)) >= count


class Pinned:
    """The mark of a pinned storage, which lives as long as it."""


def is_on_device(value):
    return isinstance(value, torch.Tensor) and value.device.type == DEVICE_TYPE


def alias(tensor, stream=None):
    """Return a CPU tensor with a device tensor's memory, for the next work of `stream`. It does not count as in use."""
    if not tensor.numel():
        return _empty(tensor.shape, dtype=tensor.dtype, device=CPU)
    allocation = tensor.untyped_storage().allocation
    if stream is not None:
        allocation.use(stream)
    host = _empty(0, dtype=tensor.dtype, device=CPU)
    host.set_(allocation.memory, tensor.storage_offset(), tensor.shape, tensor.stride())
    return host.conj() if tensor.is_conj() else host


def adopt(host, into=None):
    """Move a new CPU tensor's memory to the device, as a new tensor or as the content of `into`."""
    memory = host.untyped_storage()
    storage = _borrow(memory.data_ptr(), torch.device(DEVICE_TYPE, 0), memory.nbytes())
    storage.allocation = Allocation(memory)  # torch keeps this Python object for as long as a tensor uses the storage.
    tensor = torch._C._acc.create_empty_tensor((0,), host.dtype) if into is None else into
    _set.redispatch(CPU_KERNELS, tensor, storage, host.storage_offset(), host.shape, host.stride())
    return tensor


def record_stream(tensor, stream):
    tensor.untyped_storage().allocation.recorded.add(stream)


def resize_storage(storage, nbytes):
    """Free a storage or restore its size, as FSDP does. Its address stays, and its content is lost."""
    allocation = storage.allocation
    if nbytes > allocation.memory.nbytes():
        raise NotImplementedError("a storage on the simulated device cannot grow")
    allocation.resize(nbytes)
    if not nbytes:
        current_stream().submit(partial(allocation.memory.fill_, 255))
    return storage


def pin(tensor):
    """Mark a new tensor as pinned. CUDA's allocator rounds such memory up to a power of two."""
    storage = tensor.untyped_storage()
    nbytes = 1 << (storage.nbytes() - 1).bit_length()
    storage.pinned = Pinned()
    usage.add_pinned(nbytes)
    weakref.finalize(storage.pinned, usage.add_pinned, -nbytes).atexit = False
    return tensor


def is_pinned(tensor, device=None):
    return hasattr(tensor.untyped_storage(), "pinned")


def empty(*arguments, pin_memory=False, **options):
    """Replace torch.empty, because a backend in Python cannot provide the allocator for pinned memory."""
    tensor = _empty(*arguments, **options)
    return pin(tensor) if pin_memory else tensor
