"""Read and write safetensors files as raw bytes, one piece at a time and without torch.

A file consists of the header's length, a JSON header with each tensor's offsets, and the data.
"""

import json
import os
import struct
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from paceline.files import private_writing
from paceline.model.signature import TensorInfo

METADATA = "__metadata__"
# torch's and the format's name for each dtype, in the order in which the safetensors library stores them.
DTYPES = {
    "int64": "I64",
    "float64": "F64",
    "complex64": "C64",
    "float32": "F32",
    "int32": "I32",
    "bfloat16": "BF16",
    "float16": "F16",
    "int16": "I16",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    "int8": "I8",
    "uint8": "U8",
    "bool": "BOOL",
}
LENGTH = struct.Struct("<Q")


@dataclass(frozen=True)
class StoredTensor:
    """A tensor in a file, whose data starts at byte `start`."""

    info: TensorInfo
    path: Path
    start: int

    def read(self) -> bytes:
        """Return the tensor's bytes."""
        with self.path.open("rb") as file:
            file.seek(self.start)
            return file.read(self.info.nbytes)


def contents(path: Path) -> tuple[dict[str, StoredTensor], dict[str, str]]:
    """Return a file's tensors by name, and its metadata. Raises OSError, or ValueError if it is malformed."""
    dtypes = {stored: name for name, stored in DTYPES.items()}
    try:
        with path.open("rb") as file:
            length = LENGTH.unpack(file.read(LENGTH.size))[0]
            header = json.loads(file.read(min(length, path.stat().st_size)))
        metadata = header.pop(METADATA, {})
        data = LENGTH.size + length
        return {
            name: StoredTensor(
                TensorInfo(name, tuple(entry["shape"]), dtypes[entry["dtype"]]), path, data + entry["data_offsets"][0]
            )
            for name, entry in header.items()
        }, metadata
    except (struct.error, AttributeError, KeyError, TypeError) as error:
        raise ValueError(f"{path.name} is not a safetensors file: {error}") from error


def write(path: Path, tensors: Iterable[TensorInfo], pieces: Callable[[str], Iterable[bytes | memoryview]]) -> None:
    """Write a file atomically, as the safetensors library would. `pieces` yields the bytes of the named tensor.

    Raises OSError, or ValueError if a tensor's bytes do not have its size.
    """
    order = list(DTYPES)
    ordered = sorted(tensors, key=lambda info: (order.index(info.dtype), info.name))
    temporary = path.with_suffix(".tmp")
    try:
        with temporary.open("wb") as file:
            private_writing.set_mode(temporary)
            file.write(_header(ordered))
            for info in ordered:
                written = sum(map(file.write, pieces(info.name)))
                if written != info.nbytes:
                    raise ValueError(f"{info.name} has {written} bytes, expected {info.nbytes}")
        os.replace(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


def _header(tensors: Iterable[TensorInfo]) -> bytes:
    entries: dict[str, Mapping[str, object]] = {}
    start = 0
    for info in tensors:
        offsets = [start, start + info.nbytes]
        entries[info.name] = {"dtype": DTYPES[info.dtype], "shape": info.shape, "data_offsets": offsets}
        start += info.nbytes
    text = json.dumps(entries, separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode()
    text += b" " * (-len(text) % LENGTH.size)
    return LENGTH.pack(len(text)) + text
