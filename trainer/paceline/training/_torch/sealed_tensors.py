"""Tell without reading a CPU tensor that nothing has written to it.

Version counters miss writes through `.data`, NumPy and native code. All of those ask the storage for a writable
pointer, which ends its copy-on-write state. A storage that has no clone left copies nothing then.
"""

import weakref
from contextlib import suppress

import torch

from paceline.base._torch import compat
from paceline.base._torch.tensors import has_own_memory

LOSS = "gradients are read twice to find non-finite values"
_sealed = weakref.WeakSet[torch.UntypedStorage]()


def seal(tensor: torch.Tensor) -> None:
    """Start watching a tensor, unless it shares its memory, as with a NumPy array that could write unnoticed."""
    clone = compat.optional("torch:_lazy_clone", LOSS)
    if clone is not None and not tensor.requires_grad and has_own_memory(tensor):
        with suppress(RuntimeError):  # torch has not allocated its memory.
            clone(tensor)
            _sealed.add(tensor.untyped_storage())


def unseal(tensor: torch.Tensor) -> bool:
    """Stop watching a tensor, and return True if it is certain to be as it was when it was sealed."""
    if not _sealed or tensor.layout is not torch.strided or (storage := tensor.untyped_storage()) not in _sealed:
        return False
    _sealed.discard(storage)
    is_shared = compat.optional("torch._C:_is_cow_tensor", LOSS)
    is_intact = is_shared is not None and bool(is_shared(tensor))
    tensor.data_ptr()  # An optimizer's native code may ask for it within a parallel loop, where torch would refuse.
    return is_intact
