"""Save and restore the sharded tensors of registered objects, and of optimizers that wrap others.

A snapshot passes through the coordinator, so it holds only a `ShardReference` for each. The worker writes the chunks
into a file of its own. A tensor is restored in the layout of the one that it replaces. If the object is still empty, it
takes the layout of the model's tensor that it resembled when it was saved, and so follows the model into another mesh.
"""

from collections.abc import Mapping
from typing import Any
from zlib import crc32

import torch

from paceline.base._torch import sharding
from paceline.training.backends.sharded.layout import Held
from paceline.training.model import state_values
from paceline.training.model.state_values import ShardReference, ValuePath


class ModelTensors:
    """The tensors of the distributed models by optimizer group and name, as patterns for the layout of others.

    `parameter_of` has the parameter of each tensor in an optimizer's state, by the tensor's id.
    """

    def __init__(
        self, tensors: Mapping[tuple[int, str], torch.Tensor], parameter_of: Mapping[int, torch.Tensor]
    ) -> None:
        self._tensors = tensors
        self._groups = sorted({group for group, _ in tensors})
        keys = {id(tensor): key for key, tensor in tensors.items()}
        self._by_id = {state: keys.get(id(parameter)) for state, parameter in parameter_of.items()}
        self._by_layout = {sharding.layout_of(tensor): key for key, tensor in tensors.items()}
        self._by_mesh = {layout.mesh: key for layout, key in self._by_layout.items()}

    def set_aside(self, name: str, state: Any, held: dict[str, Held]) -> Any:
        """Return the state with each sharded tensor replaced by a `ShardReference`, and add those tensors to `held`.

        The state's copies of the model's ordinary tensors are replaced too, because another mesh may shard them.
        """

        def refer(path: ValuePath, value: Any) -> Any:
            if not isinstance(value, torch.Tensor):
                return value
            like = self._original(path, value)
            key = name + "".join(f"[{part!r}]" for part in path)
            if sharding.is_shard(value):
                layout = sharding.layout_of(value)
                like = like or self._by_layout.get(layout) or self._by_mesh.get(layout.mesh)
                # Otherwise each worker would read the others' whole files for a few small tensors.
                is_replicated = all(placement.is_replicate() for placement in layout.placements)
                held[key] = Held(value, None if is_replicated else crc32(key.encode()))
            elif like is not None:
                held[key] = Held(value, None)
            else:
                return value
            return ShardReference(key, tuple(value.shape), str(value.dtype).removeprefix("torch."), value.is_cpu, like)

        return state_values.mapped(state, refer) if state_values.has_shards(state) else state

    def allocate(self, saved: Any, current: Any, in_place: bool, held: dict[str, Held]) -> Any:
        """Return a saved state with tensors instead of its references, and add those to `held`, to be filled.

        `current` is the object's state now. If `in_place` is True, its tensors are used instead of new ones.
        """
        counterparts = dict(state_values.leaves(current))

        def create(path: ValuePath, value: Any) -> Any:
            now: Any = counterparts.get(path)
            if not isinstance(value, ShardReference):
                return _sharded_like(value, now)
            fits = isinstance(now, torch.Tensor) and now.shape == value.shape
            if fits and in_place:
                tensor = now
            elif fits and sharding.is_shard(now):
                tensor = _empty(value, now)
            else:
                tensor = _empty(value, self._tensors.get(value.like) if value.like else None)
            held[value.key] = Held(tensor, None)
            return tensor

        return state_values.mapped(saved, create)

    def _original(self, path: ValuePath, tensor: torch.Tensor) -> tuple[int, str] | None:
        """Return the key of the model's tensor whose layout `tensor` follows, or None.

        That is the parameter whose optimizer state it is, or a tensor whose name ends `path`. The two layouts must be
        equal.
        """
        parts = sharding.own_name(".".join(map(str, path))).split(".")
        named = ((group, ".".join(parts[start:])) for start in range(len(parts)) for group in self._groups)
        known = (key for key in (self._by_id.get(id(tensor)), *named) if key is not None and key in self._tensors)
        layout = sharding.layout_of(tensor)
        return next((key for key in known if sharding.layout_of(self._tensors[key]) == layout), None)


def has_references(state: Any) -> bool:
    """Return True if tensors of a saved state are in the workers' files."""
    return any(isinstance(value, ShardReference) for _, value in state_values.leaves(state))


def _sharded_like(saved: Any, now: Any) -> Any:
    """Return a saved value.

    If it is an ordinary tensor and `now` is sharded, shard it likewise, without communication.
    """
    are_tensors = isinstance(saved, torch.Tensor) and isinstance(now, torch.Tensor)
    if not (are_tensors and sharding.is_shard(now) and not sharding.is_shard(saved) and saved.shape == now.shape):
        return saved
    from torch.distributed.tensor import distribute_tensor

    return distribute_tensor(saved, now.device_mesh, now.placements, src_data_rank=None)


def _empty(saved: ShardReference, like: torch.Tensor | None) -> torch.Tensor:
    """Create a tensor in the layout of another, or replicated on its mesh if their shapes differ."""
    dtype = getattr(torch, saved.dtype)
    if like is None:
        return torch.empty(saved.shape, dtype=dtype, device="cpu")
    if like.shape == saved.shape:
        tensor = torch.empty_like(like, dtype=dtype, requires_grad=False)
    else:
        tensor = like.detach().new_zeros(saved.shape, dtype=dtype)
    return tensor.cpu() if saved.is_cpu else tensor
