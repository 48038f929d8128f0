"""Tensor subclasses without local memory: an embedding table on the servers, and rows that are being fetched.

torch.compile breaks its graph at a lookup. `torch.compiler.disable` would import the compiler with this module.

The weight is replaced and not the module, so that subclasses of the embedding modules and functional calls work. Every
other operator passes through the subclass too, so a use that cannot work is refused.
"""

import copy
from collections.abc import Callable
from typing import Any, Protocol

import torch
from torch.nn import functional

from paceline.base._torch import compat
from paceline_core.errors import UsageError

DISABLE_DYNAMO = "torch._compile:_disable_dynamo"
CORRECT_ALIASING = "torch.utils._python_dispatch:return_and_correct_aliasing"
TREE_MAP_ONLY = "torch.utils._pytree:tree_map_only"
NO_TORCH_FUNCTION = "torch._C:_disabled_torch_function_impl"
APIS = (
    DISABLE_DYNAMO,
    CORRECT_ALIASING,
    TREE_MAP_ONLY,
    NO_TORCH_FUNCTION,
    "torch._C:DisableTorchFunctionSubclass",
    "torch:ops.aten.add.Tensor._schema",
    "torch:Tensor._make_wrapper_subclass",
    "torch:Tensor._base",
    "torch:Tensor._backward_hooks",
    "torch:Tensor._post_accumulate_grad_hooks",
    "torch:Tensor._indices",
    "torch:Tensor._values",
)
# Every worker imports this module, so these may be missing. No tensor of its classes exists before `check_torch`.
_disable_dynamo: Callable[[Callable[..., Any]], Callable[..., Any]] = compat.find(DISABLE_DYNAMO) or (lambda same: same)
return_and_correct_aliasing = compat.find(CORRECT_ALIASING)
tree_map_only = compat.find(TREE_MAP_ONLY)

# A table's gradient bypasses autograd's accumulation, so these would not see it.
NEED_AUTOGRAD = (torch.autograd.grad, torch.Tensor.register_hook, torch.Tensor.register_post_accumulate_grad_hook)


class RemoteTable(Protocol):
    """The operations to which a `RemoteWeight` is redirected. `weight` is the tensor that the script has used."""

    name: str
    has_values: bool  # It was not created on the meta device, so a worker may hold all of it.
    gradient: torch.Tensor | None

    def embedding(self, ids: torch.Tensor, weight: torch.Tensor, **options: Any) -> torch.Tensor:
        """Look up rows, in place of torch.nn.functional.embedding."""

    def embedding_bag(self, ids: torch.Tensor, weight: torch.Tensor, **options: Any) -> torch.Tensor:
        """Look up and pool rows, in place of torch.nn.functional.embedding_bag."""

    def select(self, weight: torch.Tensor, index: Any) -> torch.Tensor:
        """Look up rows, in place of `weight[index]`."""

    def whole(self, writes: bool = False) -> torch.Tensor:
        """Return a local tensor with all rows of the table, which is valid until the next step, or raise UsageError."""

    def assign(self, values: torch.Tensor) -> None:
        """Replace the local tensor that `whole` returns with `values`."""

    def saved(self) -> torch.Tensor:
        """Return the tensor that takes the weight's place in a pickle or a deep copy."""

    def watch(self, view: torch.Tensor) -> None:
        """Track writes through a view of the tensor that `whole` returns."""

    def refuse_replacement(self) -> None:
        """Raise the UsageError that says that the table's weight must not be replaced."""

    def refuse_autograd(self) -> None:
        """Raise the UsageError that says that gradient hooks and torch.autograd.grad do not reach the table."""


class RemoteWeight(torch.Tensor):
    """A table's weight, with its shape, dtype and device. Its gradient is a sparse tensor on the CPU."""

    table: RemoteTable
    # Shared with the results of `.data`. An assignment to `.data` leaves the old values here, which those must keep.
    _replaced: list[torch.Tensor]

    @staticmethod
    def __new__(cls: Any, table: RemoteTable, like: torch.Tensor, device: torch.device, is_parameter: bool) -> Any:
        """Create a parameter with the shape and dtype of `like`, or a tensor that refers to the same table."""
        requires_grad = is_parameter and like.requires_grad
        weight: Any = torch.Tensor._make_wrapper_subclass(
            cls, like.shape, dtype=like.dtype, device=device, requires_grad=requires_grad
        )
        weight.table = table
        weight._replaced = []
        weight._is_param = is_parameter  # This decides isinstance(weight, torch.nn.Parameter).
        return weight

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    @classmethod
    @_disable_dynamo
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with torch._C.DisableTorchFunctionSubclass():
            if func is functional.embedding and type(args[1]) is cls:
                return args[1].table.embedding(*args, **kwargs)
            if func is functional.embedding_bag and type(args[1]) is cls:
                return args[1].table.embedding_bag(*args, **kwargs)
            if func in NEED_AUTOGRAD:
                tree_map_only(cls, lambda weight: weight.table.refuse_autograd(), (args, kwargs))
            if func is torch.Tensor.to and type(args[0]) is cls and _stays(*args, **kwargs or {}):
                return args[0]
            result = func(*args, **kwargs or {})
            for each in result if isinstance(result, tuple) else (result,):
                if type(each) is torch.Tensor and isinstance(each._base, cls):
                    each._base.table.watch(each)
            return result

    @classmethod
    @_disable_dynamo
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if torch.Tag.inplace_view in func.tags and type(args[0]) is cls:
            args[0].table.refuse_replacement()
        for position, declared in enumerate(func._schema.arguments):
            if declared.alias_info is not None and declared.alias_info.is_write:
                written = args[position] if position < len(args) else kwargs.get(declared.name)
                tree_map_only(cls, lambda weight: weight._whole(writes=True), written)
        args, kwargs = tree_map_only(cls, cls._whole, (args, kwargs))
        return func(*args, **kwargs)

    @property
    def grad(self) -> torch.Tensor | None:
        """Return the gradient."""
        return self.table.gradient

    @grad.setter
    def grad(self, value: torch.Tensor | None) -> None:
        self.table.gradient = value

    @property
    def data(self) -> torch.Tensor:
        """Return an alias of the table that is not a parameter, as `Tensor.data` does."""
        alias = RemoteWeight(self.table, self, self.device, is_parameter=False)
        alias._replaced = self._replaced
        return alias

    @data.setter
    def data(self, value: torch.Tensor) -> None:
        if value is self:  # Module.to() assigns a parameter to itself if it is on that device.
            return
        if value.shape != self.shape or not isinstance(self, torch.nn.Parameter):
            self.table.refuse_replacement()
        self._replaced.append(self._whole(writes=True))
        self._replaced = []
        self.table.assign(value.detach())
        moved = RemoteWeight(self.table, value, value.device, is_parameter=False)
        with torch._C.DisableTorchFunctionSubclass():
            torch.Tensor.data.__set__(self, moved)  # type: ignore[attr-defined]

    def detach(self) -> torch.Tensor:
        """Return all rows, detached. For a table that no worker may hold in full, return the alias `data`."""
        return self._whole().detach() if self.table.has_values else self.data

    def numpy(self, *, force: bool = False) -> Any:
        """Return a copy of all rows."""
        return self._whole().numpy(force=force).copy()

    def tolist(self) -> Any:
        """Return all rows."""
        return self._whole().tolist()

    # safetensors reads a tensor's memory without an operator.

    def data_ptr(self) -> int:
        """Return the address of all rows."""
        return self._whole().data_ptr() if self.table.has_values else super().data_ptr()

    def untyped_storage(self) -> torch.UntypedStorage:
        """Return the memory of all rows."""
        return self._whole().untyped_storage() if self.table.has_values else super().untyped_storage()

    def storage(self) -> Any:
        """Return the memory of all rows, or raise UsageError. safetensors tries this last."""
        return self._whole().storage()

    def __getitem__(self, index: Any) -> torch.Tensor:
        return self._whole()[index] if self._replaced else self.table.select(self, index)

    def __setitem__(self, index: Any, value: Any) -> None:
        with torch.no_grad():
            self._whole(writes=True)[index] = value

    def __repr__(self) -> str:  # type: ignore[override]
        return f"<{self.table.name}, {list(self.shape)} {self.dtype}, on the parameter servers>"

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._saved().__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, Any]) -> torch.Tensor:
        return self._saved()

    def _whole(self, writes: bool = False) -> torch.Tensor:
        return self._replaced[0] if self._replaced else self.table.whole(writes)

    def _saved(self) -> torch.Tensor:
        values = self._whole().clone() if self._replaced else self.table.saved()
        return torch.nn.Parameter(values, self.requires_grad) if isinstance(self, torch.nn.Parameter) else values


class PendingTensor(torch.Tensor):
    """A tensor whose values are computed on demand. Every operator that uses it calls `resolve` to get them."""

    resolve: Callable[[], torch.Tensor]
    __torch_function__ = compat.find(NO_TORCH_FUNCTION)

    @staticmethod
    def __new__(
        cls: Any, resolve: Callable[[], torch.Tensor], shape: tuple[int, ...], dtype: torch.dtype, device: torch.device
    ) -> Any:
        """Create a contiguous tensor."""
        tensor: Any = torch.Tensor._make_wrapper_subclass(cls, shape, dtype=dtype, device=device)
        tensor.resolve = resolve
        return tensor

    def __init__(self, *_: Any) -> None:
        pass

    @classmethod
    @_disable_dynamo
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = func(*map(_resolved, args), **{name: _resolved(value) for name, value in kwargs.items()})
        if torch.Tag.inplace_view in func.tags:  # For example squeeze_(), which must change this tensor's shape too.
            return return_and_correct_aliasing(func, args, kwargs, args[0])
        return result

    # These use a tensor's memory without an operator.

    @property
    def data(self) -> torch.Tensor:
        """Return the values."""
        return self.resolve().data

    @data.setter
    def data(self, value: torch.Tensor) -> None:
        if (value.shape, value.dtype, value.device) != (self.shape, self.dtype, self.device):
            raise UsageError("the .data of a lookup's result must keep its shape, dtype and device; clone() it first")
        self.resolve = value.detach

    def numpy(self, *, force: bool = False) -> Any:
        """Return the values as an array."""
        return self.resolve().numpy(force=force)

    def tolist(self) -> Any:
        """Return the values as a list."""
        return self.resolve().tolist()

    def data_ptr(self) -> int:
        """Return the address of the values."""
        return self.resolve().data_ptr()

    def untyped_storage(self) -> torch.UntypedStorage:
        """Return the memory of the values."""
        return self.resolve().untyped_storage()

    def __repr__(self) -> str:  # type: ignore[override]
        return repr(self.resolve())

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.resolve().__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, Any]) -> torch.Tensor:
        return copy.deepcopy(self.resolve(), memo)


def check_torch() -> None:
    """Raise UsageError if this torch lacks a private name that tables need."""
    for name in APIS:
        compat.required(name, "a table on the servers (sparse=True)")


def is_remote(tensor: torch.Tensor) -> bool:
    """Return True for the weight of a table on the servers."""
    return type(tensor) is RemoteWeight


def has_hooks(tensor: torch.Tensor) -> bool:
    """Return True if the script has registered a hook for a tensor's gradient."""
    return not is_remote(tensor) and bool(tensor._backward_hooks or tensor._post_accumulate_grad_hooks)


def refuse_dense_gradient(weight: torch.Tensor, message: str) -> None:
    """Make a backward pass raise UsageError if it reaches a `RemoteWeight` other than through a lookup."""

    def check(gradient: torch.Tensor | None) -> None:
        if gradient is not None:
            raise UsageError(message)

    with torch._C.DisableTorchFunctionSubclass():
        requires_grad = weight.requires_grad  # A frozen tensor takes no hook, but the script may unfreeze it.
        weight.requires_grad_(True).register_hook(check)
        weight.requires_grad_(requires_grad)


def sparse_parts(gradient: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the row numbers and the rows of a sparse gradient, without summing duplicates."""
    return gradient._indices()[0], gradient._values()


def _stays(weight: torch.Tensor, *args: Any, **kwargs: Any) -> bool:
    """Return True if `weight.to()` with these arguments needs no copy.

    torch itself would copy for another name of the same device, such as cpu:0.
    """
    flags = [each for each in args if isinstance(each, bool)]  # These are non_blocking and copy.
    probe = torch.empty(0, 0, dtype=weight.dtype, device=weight.device).to(*args, **kwargs)
    return (probe.dtype, probe.device) == (weight.dtype, weight.device) and not kwargs.get("copy", any(flags[1:]))


def _resolved(value: Any) -> Any:
    if type(value) is PendingTensor:
        return value.resolve()
    return [*map(_resolved, value)] if isinstance(value, list | tuple) else value
