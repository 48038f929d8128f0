"""Private APIs of tensors and modules. Those that only add speed fall back to public ones."""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set
from typing import Any

import torch

from paceline.base._torch import compat
from paceline_core.backports import zip

TensorTable = dict[str, Any]  # A module's own buffers or parameters, by name.


def versions(tensors: Sequence[Any]) -> list[int]:
    """Return each tensor's version counter, which in-place operations increment; 0 for None or inference tensors."""
    if compat.optional("torch:Tensor._version", "changes to tensors are detected only by sampling") is None:
        return [0] * len(tensors)
    try:
        return [tensor._version for tensor in tensors]
    except (AttributeError, RuntimeError):
        return [0 if tensor is None or tensor.is_inference() else tensor._version for tensor in tensors]


def copy_each(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    """Copy each source into its target."""
    if fused := compat.find("torch:_foreach_copy_"):
        fused(targets, sources)
        return
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source)


def multiply_each(tensors: Sequence[torch.Tensor], factor: float | torch.Tensor) -> None:
    """Multiply each tensor in place."""
    if fused := compat.find("torch:_foreach_mul_"):
        fused(tensors, factor)
        return
    for tensor in tensors:
        tensor.mul_(factor)


def norm_each(tensors: Sequence[torch.Tensor], dtype: torch.dtype | None) -> list[torch.Tensor]:
    """Return the L2 norm of each tensor, computed in `dtype` if one is given."""
    if fused := compat.find("torch:_foreach_norm"):
        return list(fused(tensors, 2, dtype))
    return [torch.linalg.vector_norm(tensor, dtype=dtype) for tensor in tensors]


def storage_users(tensor: torch.Tensor) -> int | None:
    """Return the reference count of a tensor's storage, or None if this torch does not expose it."""
    count = compat.optional("torch._C:_storage_Use_Count", "gradients are not kept in the all-reduce's buffers")
    return None if count is None else int(count(tensor.untyped_storage()._cdata))


def has_own_memory(tensor: torch.Tensor) -> bool:
    """Return True if no other tensor shares this one's memory. Autograd may give two parameters the same memory."""
    users = storage_users(tensor)
    return users is not None and users == storage_users(tensor.new_empty(0))


def is_wrapper(tensor: torch.Tensor) -> bool:
    """Return True for a subclass without memory of its own, such as a quantized weight, unless it is a DTensor."""
    kind: Any = type(tensor)
    if kind.__torch_dispatch__ is torch.Tensor.__torch_dispatch__ or hasattr(kind, "device_mesh"):
        return False
    if kind.data_ptr is not torch.Tensor.data_ptr:  # A table's weight overrides it to fetch its rows.
        return False
    return tensor.data_ptr() <= tensor.storage_offset() * tensor.element_size()


def inner_tensors(tensor: Any) -> dict[str, torch.Tensor]:
    """Return the tensors that hold a wrapper's data, by the suffix for their names, such as `.scale`.

    The suffix is empty for a single one with the wrapper's shape and dtype, and for a tensor that cannot be unwrapped.
    """
    if not (hasattr(tensor, "__tensor_flatten__") and is_wrapper(tensor)):
        return {"": tensor}
    if hasattr(tensor, "trigger_wait"):  # The result of a functional collective may still be on its way.
        return {"": tensor.trigger_wait()}
    detached = tensor.detach()  # This drops caches, such as a float8 weight's precomputed scale.
    names, _ = (detached if type(detached) is type(tensor) else tensor).__tensor_flatten__()
    inner = {f".{name}{end}": each for name in names for end, each in inner_tensors(getattr(tensor, name)).items()}
    is_alike = [(each.shape, each.dtype) for each in inner.values()] == [(tensor.shape, tensor.dtype)]
    return {"": inner.popitem()[1]} if is_alike else inner


def unwrapped(tensor: torch.Tensor) -> torch.Tensor:
    """Return the one tensor that holds a wrapper's values, or else the tensor itself."""
    return tensor if type(tensor) is torch.Tensor else inner_tensors(tensor).get("", tensor)


def plain(tensor: torch.Tensor) -> torch.Tensor:
    """Return `unwrapped(tensor)`. Raises TypeError if the result has no memory that can be read."""
    tensor = unwrapped(tensor)
    if is_wrapper(tensor):
        raise TypeError(f"a wrapper tensor ({type(tensor).__name__}) cannot be saved or sent; use ordinary tensors")
    return tensor


def stored(named: Iterable[tuple[str, torch.Tensor]], keep: Set[torch.Tensor] = frozenset()) -> dict[str, torch.Tensor]:
    """Return tensors by name, with each quantized one that is not in `keep` replaced by its inner tensors."""
    return {
        name + suffix: each if suffix else tensor
        for name, tensor in named
        for suffix, each in ({"": tensor} if tensor in keep else inner_tensors(tensor)).items()
    }


def buffer_table(module: torch.nn.Module) -> TensorTable:
    """Return the dict that holds a module's own buffers. A forward pass may replace the tensors in it."""
    return module._buffers


def table_of(module: torch.nn.Module, key: str) -> TensorTable:
    """Return the dict that holds the module's buffer or parameter `key`."""
    return module._buffers if key in module._buffers else module._parameters


def transient_buffers(model: torch.nn.Module) -> set[str]:
    """Return the names of the buffers that are not part of the state dict."""
    return {
        f"{prefix}.{name}".lstrip(".")
        for prefix, module in model.named_modules()
        for name in module._non_persistent_buffers_set
    }


def uncompiled(model: torch.nn.Module) -> torch.nn.Module:
    """Return the module that was passed to torch.compile, or `model` itself if it is not compiled."""
    inner = getattr(model, "_orig_mod", model)
    return inner if isinstance(inner, torch.nn.Module) else model
