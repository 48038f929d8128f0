"""Read and write safetensors files as raw bytes, one piece at a time and without torch.

A file consists of the header's length, a JSON header with each tensor's offsets, and the data.
"""

import json
import os
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path

from paceline.base.files import private_writing
from paceline.base.files.content import Content, Piece
from paceline.training.model.signature import TensorInfo

METADATA = "__metadata__"
# torch's and the format's name for each dtype, in the order in which the safetensors library stores them.
DTYPES = {
    "uint64": "U64",
    "int64": "I64",
    "float64": "F64",
    "complex64": "C64",
    "float32": "F32",
    "uint32": "U32",
    "int32": "I32",
    "bfloat16": "BF16",
    "float16": "F16",
    "uint16": "U16",
    "int16": "I16",
    "float8_e5m2fnuz": "F8_E5M2FNUZ",
    "float8_e4m3fnuz": "F8_E4M3FNUZ",
    "float8_e8m0fnu": "F8_E8M0",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    "int8": "I8",
    "uint8": "U8",
    "bool": "BOOL",
}
LENGTH = struct.Struct("<Q")
MAX_HEADER_BYTES = 100_000_000  # The limit of the safetensors library.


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
    with path.open("rb") as file:
        try:
            infos, metadata = read_header(file.read, path.stat().st_size)
        except ValueError as error:
            raise ValueError(f"{path.name} {error}") from error
        starts = accumulate((info.nbytes for info in infos), initial=file.tell())
    return {info.name: StoredTensor(info, path, start) for info, start in zip(infos, starts, strict=False)}, metadata


def read_header(read: Callable[[int], bytes], nbytes: int) -> tuple[list[TensorInfo], dict[str, str]]:
    """Return the tensors of a file of this size, in their stored order, and its metadata. Raises ValueError."""
    dtypes = {stored: name for name, stored in DTYPES.items()}
    try:
        length = LENGTH.unpack(read(LENGTH.size))[0]
        header = json.loads(read(min(length, nbytes, MAX_HEADER_BYTES)))
        metadata = header.pop(METADATA, {})
        entries = sorted(header.items(), key=lambda item: item[1]["data_offsets"])
        infos = [TensorInfo(name, tuple(map(int, entry["shape"])), dtypes[entry["dtype"]]) for name, entry in entries]
        if LENGTH.size + length + sum(info.nbytes for info in infos) != nbytes:
            raise ValueError("its size does not match its header")
    except (struct.error, AttributeError, KeyError, TypeError, ValueError) as error:
        raise ValueError(f"is not a safetensors file: {error}") from error
    return infos, metadata


def encode(
    tensors: Iterable[TensorInfo], pieces: Callable[[str], Iterable[Piece]], metadata: Mapping[str, str] | None = None
) -> Content:
    """Return a file as the safetensors library would write it. `pieces` yields the bytes of the named tensor.

    Writing it raises ValueError if a tensor's bytes do not have its size.
    """
    order = list(DTYPES)
    ordered = sorted(tensors, key=lambda info: (order.index(info.dtype), info.name))
    header = _header(ordered, metadata)

    def all_pieces() -> Iterator[Piece]:
        yield header
        for info in ordered:
            nbytes = 0
            for piece in pieces(info.name):
                nbytes += len(piece)
                yield piece
            if nbytes != info.nbytes:
                raise ValueError(f"{info.name} has {nbytes} bytes, expected {info.nbytes}")

    return Content(len(header) + sum(info.nbytes for info in ordered), all_pieces)


def write(path: Path, content: Content) -> None:
    """Write a file atomically. Raises OSError."""
    temporary = path.with_suffix(".tmp")
    try:
        with temporary.open("wb") as file:
            private_writing.set_mode(temporary)
            file.writelines(content.pieces())
        os.replace(temporary, path)
    except OSError as error:
        raise OSError(error.errno, error.strerror, error.filename or str(path)) from error
    finally:
        temporary.unlink(missing_ok=True)


def _header(tensors: Iterable[TensorInfo], metadata: Mapping[str, str] | None) -> bytes:
    entries: dict[str, Mapping[str, object]] = {METADATA: metadata} if metadata else {}
    start = 0
    for info in tensors:
        offsets = [start, start + info.nbytes]
        entries[info.name] = {"dtype": DTYPES[info.dtype], "shape": info.shape, "data_offsets": offsets}
        start += info.nbytes
    text = json.dumps(entries, separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode()
    text += b" " * (-len(text) % LENGTH.size)
    return LENGTH.pack(len(text)) + text
