"""Remember the values sent to the lowest worker for parameters that its script changes, for example by clipping.

If other workers update in the meantime, only the elements that differ from those values count as changes. All other
elements keep their current values.

Changes between steps are applied and not refused, because loading a state dict after `distribute` is normal.
"""

from collections.abc import Collection, Mapping

import torch

from paceline.training.backends.parameter_server.server.shard import Shard
from paceline.training.model.tensor_bytes import Bytes


class SentParameters:
    """A copy of the values that one shard last sent to the lowest worker, for parameters that its script changes."""

    def __init__(self, shard: Shard) -> None:
        self._shard = shard
        self._worker = -1
        self._held = dict[tuple[int, int], torch.Tensor]()  # By bucket and slice.

    def remember(self, worker: int, index: int, watched: Collection[int]) -> None:
        """Record the `watched` parameters of a bucket that is being sent to `worker`."""
        if worker != self._worker:
            self._worker = worker
            self._held = {}
        groups = zip(self._shard.buckets[index].slices, self._shard.parameters[index].slices, strict=True)
        self._held |= {(index, n): piece.clone() for n, (cut, piece) in enumerate(groups) if cut.parameter in watched}

    def keep_others(self, worker: int, values: Mapping[int, Bytes]) -> None:
        """Reset the elements of `values` (by bucket) that the worker did not change to the shard's current values."""
        if worker != self._worker:
            return
        for index, bucket in values.items():
            for position, (now, new) in enumerate(
                zip(self._shard.parameters[index].slices, bucket.slices, strict=True)
            ):
                if (sent := self._held.get((index, position))) is not None:
                    new.copy_(torch.where(new == sent, now, new))
