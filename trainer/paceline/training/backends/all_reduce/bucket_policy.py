"""Divide dense gradients into buckets, and choose how each is reduced. Every worker makes the same choice."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch

from paceline.base._torch.device import has_streams
from paceline.base._torch.tensors import storage_users
from paceline.training.backends.all_reduce import stream_ring
from paceline.training.backends.all_reduce.encoded_bucket import EncodedBucket
from paceline.training.backends.all_reduce.reduction_bucket import ReductionBucket
from paceline.training.backends.all_reduce.streamed_buckets import InPlaceBucket, StreamedBucket
from paceline.training.backends.all_reduce.view_bucket import ViewBucket
from paceline.training.model import codec
from paceline.training.model.finite_gradients import HALVES
from paceline_core.knobs import Encoding
from paceline_core.spec import DEFAULT_BUCKET_BYTES, Gradients

# The automatic size aims at this many buckets: fewer overlap less with the backward pass, and more cost more calls.
BUCKETS = 16
MAX_BUCKET_BYTES = 25 << 20  # DistributedDataParallel's default.
STREAMED_BYTES_PER_WORKER = 128 << 10  # A smaller gradient costs less to copy than to send by itself.

DenseBucket = ReductionBucket | InPlaceBucket | ViewBucket


@dataclass(frozen=True)
class BucketPolicy:
    """The settings that determine how gradients are divided into buckets and how each bucket is reduced."""

    max_bytes: int | None = None  # None chooses by the model's size.
    streamed_bytes: int | None = None  # The smallest gradient that is streamed; None if none is.
    encoding: Encoding = Encoding.FLOAT32

    @classmethod
    def of(cls, gradients: Gradients, workers: int) -> "BucketPolicy":
        """Return the policy for a ring whose full size is `workers`."""
        max_bytes = None if gradients.bucket_mib is None else gradients.bucket_bytes
        if workers == 1:
            return cls(max_bytes)
        streamed_bytes = workers * STREAMED_BYTES_PER_WORKER if workers <= stream_ring.MAX_WORKERS else None
        return cls(max_bytes, streamed_bytes, gradients.encoding)

    def buckets(self, parameters: Sequence[torch.Tensor], workers: int, keeps: bool) -> list[DenseBucket]:
        """Return the buckets in the order in which they are sent.

        If `keeps` is True, their reductions can be repeated in a rebuilt ring.
        """
        return [self._bucket(each, workers, keeps) for each in self._fill(parameters)]

    def sent_bytes(self, parameter: torch.Tensor) -> int:
        """Return the size of a parameter's gradient in transfer."""
        return codec.nbytes(parameter.numel(), self.encoding) if self._encodes(parameter) else parameter.nbytes

    def _fill(self, parameters: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
        """Group parameters from last to first, the order in which backward computes their gradients.

        A bucket holds at most the maximum size, or a single larger parameter.
        """
        max_bytes = self.max_bytes
        if max_bytes is None:
            max_bytes = min(
                max(sum(each.nbytes for each in parameters) // BUCKETS, DEFAULT_BUCKET_BYTES), MAX_BUCKET_BYTES
            )
        open_buckets: dict[tuple[torch.device, torch.dtype, bool], list[torch.Tensor]] = {}
        for parameter in reversed(parameters):
            kind = parameter.device, parameter.dtype, self._streams(parameter)
            filled = open_buckets.pop(kind, [])  # The last buckets are then ordered by when they become complete.
            if filled and sum(each.nbytes for each in filled) + parameter.nbytes > max_bytes:
                yield filled
                filled = []
            filled.append(parameter)
            open_buckets[kind] = filled
        yield from open_buckets.values()

    def _bucket(self, parameters: list[torch.Tensor], workers: int, keeps: bool) -> DenseBucket:
        first = parameters[0]
        if self._encodes(first):
            return EncodedBucket(parameters, workers, self.encoding)
        same_dtype = all(getattr(p, "grad_dtype", p.dtype) == p.dtype for p in parameters)
        in_place = same_dtype and not keeps and storage_users(first) is not None
        if self._streams(first):
            return (InPlaceBucket if in_place else StreamedBucket)(parameters, workers)
        return (ViewBucket if in_place and has_streams(first.device) else ReductionBucket)(parameters, workers)

    def _encodes(self, parameter: torch.Tensor) -> bool:
        if self.encoding is Encoding.FLOAT32:
            return False
        return parameter.dtype == torch.float32 or (parameter.dtype in HALVES and self.encoding is Encoding.INT8)

    def _streams(self, parameter: torch.Tensor) -> bool:
        if self.streamed_bytes is None or not parameter.is_cpu or self._encodes(parameter):
            return False
        return parameter.dtype in (torch.float32, torch.float64) and parameter.nbytes >= self.streamed_bytes
