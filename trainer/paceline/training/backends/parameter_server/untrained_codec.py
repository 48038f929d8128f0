"""The wire format of frozen parameters and buffers.

One frame carries the tensors that changed, identified by their indices in the signature:

    count u32 | index u32, count times | the bytes of each tensor, in the same order
"""

import struct
from collections.abc import Mapping, Sequence

from paceline.training.model.signature import TensorInfo
from paceline.training.model.tensor_bytes import Data
from paceline_core.errors import ProtocolError

WORD = 4


def encode(tensors: Mapping[int, Data]) -> list[memoryview]:
    """Return the payload of a STATICS frame as a list of buffers."""
    numbers = struct.pack(f"!{len(tensors) + 1}I", len(tensors), *tensors)
    return [memoryview(numbers), *(memoryview(data) for data in tensors.values())]


def limit(infos: Sequence[TensorInfo]) -> int:
    """Return the maximum payload size, in bytes."""
    return WORD * (1 + len(infos)) + sum(info.nbytes for info in infos)


def decode(payload: bytes | bytearray, infos: Sequence[TensorInfo]) -> dict[int, Data]:
    """Parse a payload into views of each tensor's bytes, keyed by index. Raises ProtocolError."""
    try:
        (count,) = struct.unpack_from("!I", payload)
        if count > len(infos):
            raise ProtocolError("bad_payload", f"{count} tensors, but the model has {len(infos)}")
        numbers = struct.unpack_from(f"!{count}I", payload, WORD)
        sizes = [infos[number].nbytes for number in numbers]
    except (struct.error, IndexError) as error:
        raise ProtocolError("bad_payload", f"malformed frame of buffers: {error}") from error
    start = WORD * (1 + count)
    if len(payload) != start + sum(sizes) or len(set(numbers)) != count:
        raise ProtocolError("bad_size", f"buffers of {len(payload)} bytes, {start + sum(sizes)} expected")
    tensors: dict[int, Data] = {}
    for number, size in zip(numbers, sizes, strict=True):
        tensors[number] = memoryview(payload)[start : start + size]
        start += size
    return tensors
