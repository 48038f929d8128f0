"""The layout of a sharded model: which workers share their batches, and which chunk of a tensor each one holds."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from paceline.base._torch import compat, sharding
from paceline_core.errors import UsageError

SAVE_PLAN = "torch.distributed.checkpoint.default_planner:create_default_local_save_plan"
PART_OF_THE_WORKERS = (
    "the model is sharded over {size} of the {workers} workers, so nothing averages its gradients with the others; "
    "apply fully_shard over the remaining mesh dimension. Run a pipeline without paceline.distribute()"
)


class Held(NamedTuple):
    """A tensor to save or restore.

    `number` selects the replica that saves it, or is None if every worker saves its own copy.
    """

    tensor: torch.Tensor
    number: int | None


@dataclass(frozen=True)
class Chunk:
    """The part of a tensor that this worker holds. Of the workers with the same part, exactly one `is_owner`."""

    offsets: tuple[int, ...]
    sizes: tuple[int, ...]
    is_owner: bool

    def label(self, shape: tuple[int, ...]) -> str:
        """Return the chunk as an index into a tensor of this shape, such as `[4:8, 0:3]`, or "" for all of it."""
        ranges = (f"{start}:{start + size}" for start, size in zip(self.offsets, self.sizes, strict=True))
        return "" if self.sizes == shape else f"[{', '.join(ranges)}]"


def data_parallel_ranks(model: torch.nn.Module, rank: int, world_size: int) -> list[int]:
    """Return the ranks among which the data is divided, including this worker's.

    These are the workers over which FSDP2 averages gradients. Workers along any other mesh dimension process the same
    batch. Raises UsageError if the model's mesh covers only some of the workers.
    """
    meshes: list[Any] = [getattr(parameter, "device_mesh", None) for parameter in model.parameters()]
    size = max((mesh.size() for mesh in meshes if mesh is not None), default=1)
    if size < world_size:
        raise UsageError(PART_OF_THE_WORKERS.format(size=size, workers=world_size))
    widest = max(sharding.fsdp_meshes(model), key=lambda mesh: mesh.size(), default=None)
    return [rank] if widest is None else sorted(widest.mesh.flatten().tolist())


class Layout:
    """The chunk of each tensor that this worker holds.

    The chunks are cached, because the script may destroy its process groups before the last save.

    The constructor raises UsageError if torch is too old.
    """

    def __init__(self, rank: int, world_size: int) -> None:
        self._rank = rank
        self._world_size = world_size
        self._save_plan = compat.required(SAVE_PLAN, sharding.FEATURE)
        self._chunks: dict[sharding.TensorLayout, Any] = {}
        self._ranks: dict[Any, torch.Tensor] = {}  # Those of each mesh, in its shape.

    def chunk(self, tensor: Any, number: int) -> Chunk:
        """Return this worker's chunk of a tensor. Its `number` spreads the ownership evenly over the replicas."""
        chosen = number % self._world_size
        if not sharding.is_dtensor(tensor):
            return Chunk((0,) * tensor.dim(), tuple(tensor.shape), is_owner=chosen == self._rank)
        layout = sharding.layout_of(tensor)
        if layout not in self._chunks:
            with compat.required_layout("checkpoint planner", sharding.FEATURE):
                (item,) = self._save_plan({"": tensor}, False).items
                self._chunks[layout] = item.tensor_data.chunk
            self._ranks[layout.mesh] = layout.mesh.mesh
        planned = self._chunks[layout]
        return Chunk(tuple(planned.offsets), tuple(planned.sizes), self._is_in_copy_of(layout, chosen))

    def route(self, tensor: Any, number: int | None) -> list[tuple[Any, int]]:
        """Return the broadcasts that bring the owner's chunk to its replicas, each as a process group and a source.

        There are none if this worker has no replica, or none that owns the chunk. Call `chunk` first.
        """
        if number is None:
            return []
        chosen = number % self._world_size
        if not sharding.is_dtensor(tensor):
            return [(None, chosen)]
        mesh = tensor.device_mesh
        ranks = self._ranks[mesh]
        own = mesh.get_coordinate()
        return [
            (mesh.get_group(dimension), int(ranks[(*own[:dimension], owner[dimension], *own[dimension + 1 :])]))
            for owner in (ranks == chosen).nonzero().tolist()
            for dimension, placement in enumerate(tensor.placements)
            if placement.is_replicate()
        ]

    def _is_in_copy_of(self, layout: sharding.TensorLayout, rank: int) -> bool:
        """Return True if this worker's chunk and that of `rank` belong to the same copy of a DTensor."""
        found = (self._ranks[layout.mesh] == rank).nonzero().tolist()
        if not found:
            return False
        coordinates = zip(layout.placements, layout.mesh.get_coordinate(), found[0], strict=True)
        return all(own == other for placement, own, other in coordinates if placement.is_replicate())
