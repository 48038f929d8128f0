"""The wire format of a bucket with `gradients.encoding`, for both gradients and replies.

Each float32 slice is encoded separately, and the others are sent as they are. An encoded bucket is always smaller than
an exact one, so a frame's size shows which it is, and the sender may choose for each frame.
"""

from collections.abc import Iterator, Sequence

import torch

from paceline.training.model import codec
from paceline.training.model.finite_gradients import is_certainly_finite
from paceline.training.model.signature import TensorInfo
from paceline.training.model.tensor_bytes import Bytes, memory
from paceline_core.knobs import Encoding
from paceline_core.updates.buckets import Bucket

ALIGNMENT = 4  # Bytes. Each slice starts at a multiple of it, so that its data can be viewed as floats.


class BucketCodec:
    """The encoded layout of one bucket. `encoded` are the positions of the slices that are encoded."""

    def __init__(self, bucket: Bucket, infos: Sequence[TensorInfo], encoding: Encoding) -> None:
        self.bucket = bucket
        self._infos = infos
        self._encoding = encoding
        self._parts: list[slice] = []
        self.encoded: set[int] = set()
        self.nbytes = 0
        for position, cut in enumerate(bucket.slices):
            dtype = getattr(torch, infos[cut.parameter].dtype)
            size = (cut.stop - cut.start) * dtype.itemsize
            if dtype is torch.float32 and (smaller := codec.nbytes(cut.stop - cut.start, encoding)) < size:
                self.encoded.add(position)
                size = smaller
            self._parts.append(slice(self.nbytes, self.nbytes + size))
            self.nbytes += size + -size % ALIGNMENT

    def buffer(self) -> Bytes:
        """Allocate uninitialized host memory for the exact bucket."""
        return Bytes(self.bucket, self._infos, torch.empty(self.bucket.nbytes, dtype=torch.uint8, device="cpu"))

    def encode(self, slices: Sequence[torch.Tensor]) -> torch.Tensor | None:
        """Return the encoded bucket as uint8, or None if a value that would be encoded is not finite."""
        if not all(is_certainly_finite(slices[position]) for position in self.encoded):
            return None
        data = torch.zeros(self.nbytes, dtype=torch.uint8, device="cpu")
        for position, (values, part) in enumerate(zip(slices, self._parts, strict=True)):
            data[part] = codec.encode(values, self._encoding) if position in self.encoded else values.view(torch.uint8)
        return data

    def decoded(self, data: torch.Tensor) -> Iterator[tuple[int, torch.Tensor]]:
        """Yield the position and the values of each encoded slice."""
        for position in self.encoded:
            cut = self.bucket.slices[position]
            yield position, codec.decode(data[self._parts[position]], cut.stop - cut.start, self._encoding)

    def decode(self, data: torch.Tensor, target: Bytes, add: bool = False) -> None:
        """Decode a bucket into `target`. If `add` is True, the encoded slices are differences from its values."""
        for position, values in self.decoded(data):
            if add:
                target.slices[position].add_(values)
            else:
                target.slices[position].copy_(values)
        for position, part in enumerate(self._parts):
            if position not in self.encoded:
                target.slices[position].view(torch.uint8).copy_(data[part])

    def receive_buffer(self) -> tuple[torch.Tensor, memoryview]:
        """Allocate memory for the encoded bucket, and return it as a tensor and as bytes."""
        data = torch.empty(self.nbytes, dtype=torch.uint8, device="cpu")
        return data, memory(data)


def bucket_codecs(buckets: Sequence[Bucket], infos: Sequence[TensorInfo], encoding: Encoding) -> dict[int, BucketCodec]:
    """Return a codec for each bucket that the encoding makes smaller, by the bucket's index."""
    if encoding is Encoding.FLOAT32:
        return {}
    codecs = [BucketCodec(bucket, infos, encoding) for bucket in buckets]
    return {each.bucket.index: each for each in codecs if each.encoded and each.nbytes < each.bucket.nbytes}
