"""Private APIs of tensors and modules. Those that only add speed fall back to public ones."""

from collections.abc import Sequence
from typing import Any

import torch

from paceline._torch import compat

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
    """Return a count that is one higher for each tensor that shares this one's memory, or None if torch has none."""
    count = compat.optional("torch._C:_storage_Use_Count", "gradients are not kept in the all-reduce's buffers")
    return None if count is None else int(count(tensor.untyped_storage()._cdata))


def has_own_memory(tensor: torch.Tensor) -> bool:
    """Return True if no other tensor shares this one's memory. Autograd may give two parameters the same memory."""
    users = storage_users(tensor)
    return users is not None and users == storage_users(tensor.new_empty(0))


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
