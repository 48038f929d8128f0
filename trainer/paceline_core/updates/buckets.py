"""Assign parameters to buckets and shards. The plan depends only on sizes, so every process computes the same one.

A tensor larger than a bucket is cut into slices at multiples of 1024 elements. Element-wise kernels process whole SIMD
vectors and handle the remainder separately, with results that can differ in the last bit, so a slice must end on a
vector boundary for any vector width.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

ALIGNMENT = 1024  # elements
OFFSET_BYTES = 64  # Each slice starts on a cache line.


@dataclass(frozen=True)
class ParameterSize:
    """The name and size of a parameter. `itemsize` is in bytes."""

    name: str
    numel: int
    itemsize: int


@dataclass(frozen=True)
class Slice:
    """Elements [start, stop) of parameter number `parameter`, at byte `offset` of its bucket."""

    parameter: int
    start: int
    stop: int
    offset: int


@dataclass(frozen=True)
class Bucket:
    """The slices that are sent in one frame. `nbytes` includes the padding between them."""

    index: int
    slices: tuple[Slice, ...]
    nbytes: int


@dataclass(frozen=True)
class ShardPlan:
    """The buckets that one server holds."""

    ordinal: int
    buckets: tuple[Bucket, ...]

    @property
    def nbytes(self) -> int:
        """Return the total size of the buckets in bytes."""
        return sum(b.nbytes for b in self.buckets)


def plan(parameters: Sequence[ParameterSize], shards: int, bucket_bytes: int) -> tuple[ShardPlan, ...]:
    """Cut `parameters` into slices and assign each to the shard with the fewest bytes so far.

    The order is reversed, because backward produces the last parameters' gradients first. A bucket holds at most
    `bucket_bytes`, or one slice of ALIGNMENT elements if that is larger.
    """
    loads = [0] * shards
    pieces: list[list[tuple[int, int, int, int]]] = [[] for _ in range(shards)]  # parameter, start, stop, bytes
    for index in reversed(range(len(parameters))):
        parameter = parameters[index]
        for start, stop in _cuts(parameter, bucket_bytes):
            nbytes = _padded((stop - start) * parameter.itemsize)
            shard = loads.index(min(loads))
            loads[shard] += nbytes
            pieces[shard].append((index, start, stop, nbytes))
    return tuple(ShardPlan(i, tuple(_pack(p, bucket_bytes))) for i, p in enumerate(pieces))


def _cuts(parameter: ParameterSize, bucket_bytes: int) -> Iterator[tuple[int, int]]:
    length = max(ALIGNMENT, bucket_bytes // parameter.itemsize // ALIGNMENT * ALIGNMENT)
    for start in range(0, parameter.numel, length):
        yield start, min(parameter.numel, start + length)


def _padded(nbytes: int) -> int:
    return -(-nbytes // OFFSET_BYTES) * OFFSET_BYTES


def _pack(pieces: Sequence[tuple[int, int, int, int]], bucket_bytes: int) -> Iterator[Bucket]:
    index = 0
    filled = 0
    slices: list[Slice] = []
    for parameter, start, stop, nbytes in pieces:
        if slices and filled + nbytes > bucket_bytes:
            yield Bucket(index, tuple(slices), filled)
            index = index + 1
            filled = 0
            slices = []
        slices.append(Slice(parameter, start, stop, filled))
        filled += nbytes
    if slices:
        yield Bucket(index, tuple(slices), filled)
