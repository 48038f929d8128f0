"""Serialize state dict values: numbers, strings, tensors, NumPy arrays, and lists, tuples and dicts of these.

Counter, OrderedDict, deque, and a defaultdict with a built-in factory keep their types. Other mappings become plain
dicts. Tied tensors are stored once, and are still tied when they are read.

The format is a safetensors file with the tensors and one JSON entry that describes the structure. Nothing is ever
unpickled.
"""

import copy
import json
import math
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load, load_file, save

from paceline.base._torch.sharding import is_dtensor, is_shard
from paceline.base._torch.tensors import plain
from paceline.training.model.tensor_bytes import identity
from paceline_core.errors import CheckpointDamaged

SHAPE = "value"  # The name of the JSON entry.
PLAIN = (type(None), bool, int, str)
MAX_DEPTH = 100
DICTS: Mapping[type, str] = {Counter: "counter", OrderedDict: "ordered"}
# Checkpoints store indices into this sequence, so never reorder it.
DEFAULTS: Sequence[Callable[[], Any] | None] = (None, int, float, str, bool, list, dict)
ValuePath = tuple[Any, ...]  # The keys and indices that lead to an item.


@dataclass(frozen=True)
class ShardReference:
    """A tensor whose chunks are in the workers' own files. Checkpoints store the fields in this order."""

    key: str
    shape: tuple[int, ...]
    dtype: str
    is_cpu: bool
    like: tuple[int, str] | None  # The optimizer group and name of the model's tensor whose layout it follows.


def encode(value: Any) -> bytes:
    """Serialize a value. Raises TypeError, with the path of the item, for an unsupported type."""
    tensors = Tensors()
    text = json.dumps(_written(value, tensors, "", 0), allow_nan=False).encode()
    return save(tensors | {SHAPE: torch.frombuffer(bytearray(text), dtype=torch.uint8)})


def check(value: Any) -> None:
    """Raise TypeError if `encode` would, without copying any tensor."""
    _written(value, _NoTensors(), "", 0)


def decode(data: bytes | Path) -> Any:
    """Deserialize the result of `encode`, with tensors on the CPU. A file is mapped. Raises CheckpointDamaged."""
    try:
        tensors = load_file(data) if isinstance(data, Path) else load(data)
        shape = json.loads(bytes(tensors.pop(SHAPE).tolist()))
        return _read(shape, tensors)
    except Exception as error:  # safetensors raises different exceptions for different kinds of corruption.
        raise CheckpointDamaged(f"invalid saved state: {error}") from error


def leaves(value: Any, path: ValuePath = ()) -> Iterator[tuple[ValuePath, Any]]:
    """Yield each item of a value that is not a container, with its path."""
    if not _is_container(value, path):
        yield path, value
        return
    for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
        yield from leaves(item, (*path, key))


def mapped(value: Any, convert: Callable[[ValuePath, Any], Any], path: ValuePath = ()) -> Any:
    """Return a value with new containers, and with `convert` applied to each of its `leaves`."""
    if not _is_container(value, path):
        return convert(path, value)
    if isinstance(value, Mapping):
        result = copy.copy(value) if isinstance(value, dict) else {}  # This keeps the type, such as OrderedDict.
        for key, item in value.items():
            result[key] = mapped(item, convert, (*path, key))
        return result
    items = [mapped(item, convert, (*path, index)) for index, item in enumerate(value)]
    if isinstance(value, deque):
        return deque(items, value.maxlen)
    return tuple(items) if isinstance(value, tuple) else items


def detached(value: Any) -> Any:
    """Return a nested value with its tensors detached."""
    return mapped(value, lambda _, item: item.detach() if isinstance(item, torch.Tensor) else item)


def has_shards(value: Any) -> bool:
    """Return True if a value holds sharded tensors."""
    return any(is_shard(item) for _, item in leaves(value))


def without_shards(value: Any) -> Any:
    """Return the value with its sharded tensors replaced by None, because the workers save those separately."""
    return mapped(value, lambda _, item: None if is_shard(item) else item) if has_shards(value) else value


def _is_container(value: Any, path: ValuePath) -> bool:
    if len(path) > MAX_DEPTH:
        raise TypeError(f"[{path[0]!r}]: is nested more than {MAX_DEPTH} deep")
    return isinstance(value, Mapping | list | tuple | deque)


class Tensors(dict[str, torch.Tensor]):
    """The tensors in a value, keyed by generated names."""

    def __init__(self) -> None:
        super().__init__()
        self._memory = set[int]()
        self._added: dict[Hashable, tuple[str, torch.Tensor]] = {}  # Holding a tensor keeps its address from reuse.

    def keep(self, tensor: torch.Tensor) -> str:
        """Add a tensor and return its name. It may be as large as a model, so clone it only if it shares storage."""
        name, _ = self._added.setdefault(identity(tensor), (str(len(self)), tensor))
        if name in self:
            return name
        contiguous = plain(tensor.detach()).cpu().contiguous()
        memory = contiguous.untyped_storage()
        is_shared = memory.nbytes() != contiguous.nbytes or memory.data_ptr() in self._memory
        self._memory.add(memory.data_ptr())
        self[name] = contiguous.clone() if is_shared else contiguous
        return name


class _NoTensors(Tensors):
    def keep(self, tensor: torch.Tensor) -> str:
        del tensor
        return ""


def _written(value: Any, tensors: Tensors, path: str, depth: int) -> Any:
    if depth > MAX_DEPTH:
        raise TypeError(f"{path}: is nested more than {MAX_DEPTH} deep")
    if isinstance(value, PLAIN):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else {"float": str(value)}
    if isinstance(value, ShardReference):
        return {"shards": _written(astuple(value), tensors, path, 0)}
    if isinstance(value, torch.Tensor):
        if is_dtensor(value):
            raise TypeError(f"{path or 'the state'}: a DTensor cannot be saved here: convert it with full_tensor()")
        if value.layout != torch.strided:
            raise TypeError(f"{path or 'the state'}: a sparse tensor cannot be saved: convert it with to_dense()")
        return {"tensor": tensors.keep(value)}
    if isinstance(value, Mapping):
        pairs = [
            [_written(k, tensors, path, depth + 1), _written(v, tensors, f"{path}[{k!r}]", depth + 1)]
            for k, v in value.items()
        ]
        if isinstance(value, defaultdict) and value.default_factory in DEFAULTS:
            return {"default": [DEFAULTS.index(value.default_factory), pairs]}
        return {DICTS.get(type(value), "dict"): pairs}
    if isinstance(value, deque):
        return {"deque": [value.maxlen, _written([*value], tensors, path, depth + 1)]}
    if isinstance(value, list | tuple):
        items = [_written(v, tensors, f"{path}[{i}]", depth + 1) for i, v in enumerate(value)]
        return {"tuple" if isinstance(value, tuple) else "list": items}
    if type(value).__module__ == "numpy":
        array = torch.from_numpy(value.reshape(value.shape or 1))
        return {"array" if value.shape else "number": tensors.keep(array)}
    raise TypeError(
        f"{path or 'the state'}: a {type(value).__qualname__} cannot be saved: use numbers, strings, tensors, and "
        "lists, tuples and dicts of these"
    )


def _array(tensor: torch.Tensor) -> Any:
    return tensor.numpy()


def _read(shape: Any, tensors: Mapping[str, torch.Tensor]) -> Any:
    if not isinstance(shape, dict):
        return shape
    ((kind, payload),) = shape.items()
    readers: dict[str, Callable[[], Any]] = {
        "float": lambda: float(payload),
        "tensor": lambda: tensors[payload],
        "shards": lambda: ShardReference(*_read(payload, tensors)),
        "array": lambda: _array(tensors[payload]),
        "number": lambda: _array(tensors[payload]).item(),
        "list": lambda: [_read(v, tensors) for v in payload],
        "tuple": lambda: tuple(_read(v, tensors) for v in payload),
        "dict": lambda: dict(_pairs(payload, tensors)),
        "counter": lambda: Counter(dict(_pairs(payload, tensors))),
        "ordered": lambda: OrderedDict(_pairs(payload, tensors)),
        "default": lambda: defaultdict(DEFAULTS[payload[0]], _pairs(payload[1], tensors)),
        "deque": lambda: deque(_read(payload[1], tensors), payload[0]),
    }
    return readers[kind]()


def _pairs(payload: Any, tensors: Mapping[str, torch.Tensor]) -> Iterator[tuple[Any, Any]]:
    return ((_read(key, tensors), _read(value, tensors)) for key, value in payload)
