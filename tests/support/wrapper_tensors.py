"""Stand-ins for torchao's tensor subclasses, which have no memory of their own."""

from typing import Any

import torch
from torch.utils._pytree import tree_map_only

KEEP = {"detach", "_to_copy", "clone", "view", "slice", "split", "new_zeros", "empty_like", "as_strided"}


class Wrapped(torch.Tensor):
    """A wrapper around its own values, like a weight for float8 all-gather."""

    __torch_function__: Any = torch._C._disabled_torch_function_impl

    def __new__(cls, inner: torch.Tensor, scale: torch.Tensor | None = None) -> Any:
        dtype = (inner if scale is None else scale).dtype
        return torch.Tensor._make_wrapper_subclass(cls, inner.shape, dtype=dtype, device=inner.device)

    def __init__(self, inner: torch.Tensor, scale: Any = None) -> None:
        self.inner = inner
        self.scale = scale

    def __tensor_flatten__(self) -> tuple[list[str], None]:
        return ["inner"] if self.scale is None else ["inner", "scale"], None

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        result = func(*tree_map_only(cls, lambda each: each.inner, args), **kwargs or {})
        return tree_map_only(torch.Tensor, cls, result) if func.overloadpacket.__name__ in KEEP else result


class Quantized(Wrapped):
    """Integers and their scale, which support almost no operator."""

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        if func.overloadpacket.__name__ not in ("detach", "clone"):
            raise NotImplementedError(func)
        return cls(func(args[0].inner), func(args[0].scale))


def quantized(value: int = 1) -> torch.nn.Parameter:
    wrapper = Quantized(torch.full((3,), value, dtype=torch.int8), torch.tensor(value / 2))
    return torch.nn.Parameter(wrapper, requires_grad=False)
