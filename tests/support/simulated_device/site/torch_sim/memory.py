"""Device memory: host memory that torch believes to be on the device."""

import threading
import weakref
from collections import Counter

import torch

DEVICE_TYPE = "sim"
CPU = torch.device("cpu")
CPU_KERNELS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
_borrow = torch._C._construct_storage_from_data_pointer
_set = torch.ops.aten.set_.source_Storage_storage_offset
_empty = torch.empty


class Usage:
    """Bytes that are allocated now and at most, and bytes that were copied in each direction."""

    def __init__(self):
        self.allocated = self.peak = 0
        self.capacity = 80 << 30
        self.copied = Counter()
        self._lock = threading.RLock()

    def add(self, nbytes):
        with self._lock:
            self.allocated += nbytes
            self.peak = max(self.peak, self.allocated)


usage = Usage()


def is_on_device(value):
    return isinstance(value, torch.Tensor) and value.device.type == DEVICE_TYPE


def alias(tensor):
    """Return a CPU tensor with a device tensor's memory. It does not keep that memory alive."""
    storage = tensor.untyped_storage()
    host = _empty(0, dtype=tensor.dtype, device=CPU)
    host.set_(
        _borrow(storage.data_ptr(), CPU, storage.nbytes()), tensor.storage_offset(), tensor.shape, tensor.stride()
    )
    return host.conj() if tensor.is_conj() else host


def adopt(host, into=None):
    """Move a new CPU tensor's memory to the device, as a new tensor or as the content of `into`."""
    memory = host.untyped_storage()
    storage = _borrow(memory.data_ptr(), torch.device(DEVICE_TYPE, 0), memory.nbytes())
    storage.memory = memory  # torch keeps this Python object for as long as a tensor uses the storage.
    usage.add(memory.nbytes())
    weakref.finalize(memory, usage.add, -memory.nbytes()).atexit = False
    tensor = torch._C._acc.create_empty_tensor((0,), host.dtype) if into is None else into
    _set.redispatch(CPU_KERNELS, tensor, storage, host.storage_offset(), host.shape, host.stride())
    return tensor


def pin(tensor):
    tensor.untyped_storage().pinned = True
    return tensor


def is_pinned(tensor, device=None):
    return getattr(tensor.untyped_storage(), "pinned", False)


def empty(*arguments, pin_memory=False, **options):
    """Replace torch.empty, because a backend in Python cannot provide the allocator for pinned memory."""
    tensor = _empty(*arguments, **options)
    return pin(tensor) if pin_memory else tensor
