"""Encode gradients with error feedback: each step's rounding error, the residual, is added to the next gradient.

A bucket may be encoded several times in a step, and the servers may then skip the step. A new residual therefore
replaces the old one only once the step is accepted.
"""

from collections.abc import Collection, Mapping, Sequence

import numpy
import torch

from paceline.training.backends.parameter_server.bucket_codec import BucketCodec
from paceline.training.model.tensor_bytes import memory

Residuals = dict[tuple[int, int], torch.Tensor]  # By bucket and position. They are small, so bfloat16 is enough.


class GradientEncoder:
    """An encoder that keeps the residual of each bucket in `codecs` from one step to the next."""

    def __init__(self, codecs: Mapping[int, BucketCodec]) -> None:
        self._codecs = codecs
        self._residuals: Residuals = {}
        self._pending: Residuals = {}

    def encode(self, index: int, pieces: Sequence[memoryview]) -> list[memoryview]:
        """Return the payload for a bucket's bytes. A non-finite bucket stays exact, so that the server sees it."""
        codec = self._codecs[index]
        values = codec.buffer()
        numpy.concatenate([numpy.frombuffer(piece, numpy.uint8) for piece in pieces], out=values.raw.numpy())
        for position in codec.encoded:
            self._pending.pop((index, position), None)
            if (residual := self._residuals.get((index, position))) is not None:
                values.slices[position].add_(residual)
        data = codec.encode(values.slices)
        if data is None:
            return list(pieces)
        for position, sent in codec.decoded(data):
            self._pending[index, position] = values.slices[position].sub_(sent).to(torch.bfloat16)
        return [memory(data)]

    def end_step(self, is_accepted: bool, absent: Collection[int]) -> None:
        """Keep the new residuals of an accepted step, except for the `absent` parameters, which the servers ignore."""
        if is_accepted:
            for (index, position), residual in self._pending.items():
                if self._codecs[index].bucket.slices[position].parameter not in absent:
                    self._residuals[index, position] = residual
        self._pending = {}
