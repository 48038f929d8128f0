"""A plain-data description of a model and optimizer. Workers must agree on it; servers build their shards from it."""

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

import msgspec

from paceline_core.updates.buckets import ParameterSize, ShardPlan, plan

ITEM_BYTES = {
    **dict.fromkeys(("bool", "uint8", "int8", "float8_e4m3fn", "float8_e5m2"), 1),
    **dict.fromkeys(("int16", "float16", "bfloat16"), 2),
    **dict.fromkeys(("int32", "float32"), 4),
    **dict.fromkeys(("int64", "float64", "complex64"), 8),
    "complex128": 16,
}
# Files can also hold these, for example in an optimizer's state.
STORED_ITEM_BYTES = ITEM_BYTES | {"uint16": 2, "uint32": 4, "uint64": 8}
STORED_ITEM_BYTES |= dict.fromkeys(("float8_e4m3fnuz", "float8_e5m2fnuz", "float8_e8m0fnu"), 1)
MAX_BYTES = 1 << 48  # Per tensor.
TRAINABLE = ("float64", "float32", "bfloat16", "float16")
TABLE_FIELDS = ("tables", "table_groups")  # Left out of the JSON of a model without tables.


@dataclass(frozen=True)
class TensorInfo:
    """A tensor's name, shape and dtype (torch's name without `torch.`)."""

    name: str
    shape: tuple[int, ...]
    dtype: str

    @property
    def numel(self) -> int:
        """Return the number of elements."""
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        """Return the size in bytes."""
        return self.numel * STORED_ITEM_BYTES[self.dtype]


@dataclass(frozen=True)
class Signature:
    """The description of a worker's model and optimizer.

    `parameters` are the ones that the optimizer updates, in the order of its parameter groups, and `groups` holds the
    group index of each. `frozen` are the other parameters. `aliases` maps each additional name of a tied tensor to its
    first name. `tables` are the optimizer's embedding tables on parameter servers, which are not among `parameters`.
    `entries` maps each key of the model's state dict to its tensor's name, or to "" if state_dict() computes the value.
    It is None if the keys are simply the names and aliases.
    """

    optimizer: str
    settings: tuple[dict[str, Any], ...]  # One per parameter group.
    parameters: tuple[TensorInfo, ...]
    groups: tuple[int, ...]
    frozen: tuple[TensorInfo, ...]
    buffers: tuple[TensorInfo, ...]
    transient: tuple[str, ...]  # Buffers that are not in the state dict.
    aliases: dict[str, str]
    model: int = 0  # The model's index, in the order of each model's first `paceline.distribute()` call.
    tables: tuple[TensorInfo, ...] = ()
    table_groups: tuple[int, ...] = ()
    entries: dict[str, str] | None = None

    def to_json(self) -> dict[str, Any]:
        """Return the JSON form that is used on the wire and in signature.json."""
        omitted = () if self.tables else TABLE_FIELDS
        return {key: value for key, value in asdict(self).items() if key not in omitted and value is not None}

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> "Signature":
        """Parse the result of `to_json`. Raises ValueError if it is malformed."""
        try:
            signature = msgspec.convert(value, cls)
        except msgspec.ValidationError as error:
            raise ValueError(f"invalid model signature: {error}") from error
        for info in (*signature.trained, *signature.untrained):
            if info.dtype not in ITEM_BYTES or any(size < 0 for size in info.shape) or info.nbytes > MAX_BYTES:
                raise ValueError(f"{info.name[:40]} is not a valid tensor")
        for info, group in zip(signature.tables, signature.table_groups, strict=True):
            is_matrix = len(info.shape) == 2 and info.numel > 0 and info.dtype in TRAINABLE
            if not is_matrix or not 0 <= group < len(signature.settings):
                raise ValueError(f"{info.name[:40]} is not a valid table")
        return signature

    @property
    def trained(self) -> tuple[TensorInfo, ...]:
        """Return the parameters, then the tables."""
        return self.parameters + self.tables

    @property
    def untrained(self) -> tuple[TensorInfo, ...]:
        """Return the frozen parameters, then the buffers. These are sent unsliced, and only when they change."""
        return self.frozen + self.buffers

    @property
    def plain_entries(self) -> dict[str, str]:
        """Return the `entries` of a model whose keys are its tensors' names and aliases."""
        names = {info.name: info.name for info in (*self.trained, *self.untrained) if info.name not in self.transient}
        return names | {alias: name for alias, name in self.aliases.items() if name in names}

    def plan(self, shards: int, bucket_bytes: int) -> tuple[ShardPlan, ...]:
        """Return the partitioning of the parameters across the shards."""
        return plan(
            [ParameterSize(p.name, p.numel, ITEM_BYTES[p.dtype]) for p in self.parameters], shards, bucket_bytes
        )

    def difference(self, other: "Signature", ignore_values: bool = False) -> str | None:
        """Describe the first way in which `other` differs, or return None if the signatures match.

        If `ignore_values` is True, the optimizers' settings must have the same names but may have different values.
        """
        if self.model != other.model:
            return f"model number {other.model} instead of {self.model} in this call of paceline.distribute()"
        if self.optimizer != other.optimizer:
            return f"optimizer {other.optimizer} instead of {self.optimizer}"
        for kind in ("tables", "parameters", "frozen", "buffers"):
            mine = getattr(self, kind)
            theirs = getattr(other, kind)
            for a, b in zip(mine, theirs, strict=False):
                if a != b:
                    return f"{kind}: {_described(b)} instead of {_described(a)}"
            if len(mine) != len(theirs):
                extra = (mine + theirs)[min(len(mine), len(theirs)) :]
                return f"{len(theirs)} {kind} instead of {len(mine)} (for example {extra[0].name})"
        if (self.groups, self.table_groups) != (other.groups, other.table_groups):
            return "a different assignment of parameters to groups"
        names = [[s.keys() for s in signature.settings] for signature in (self, other)]
        if names[0] != names[1] or (self.settings != other.settings and not ignore_values):
            return f"optimizer settings {list(other.settings)} instead of {list(self.settings)}"
        return None


def _described(tensor: TensorInfo) -> str:
    return f"{tensor.name} {list(tensor.shape)} {tensor.dtype}"
