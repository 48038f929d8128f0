"""The streaming ring's reductions on torch's collectives, for accelerators and groups without direct connections."""

from collections.abc import Sequence
from typing import Any

import torch

from paceline.backends.all_reduce.ring_rounds import Summand, encode_with_feedback
from paceline.model import codec
from paceline_core.knobs import Encoding


class CollectiveMean:
    """The means of several tensors, with one all-reduce each."""

    def __init__(self, group: Any, summands: Sequence[Summand], divisor: int) -> None:
        for summand in summands:
            summand.watch(summand.source.numpy())
            torch.div(summand.source, divisor, out=summand.target)
        self._works = [group.allreduce([summand.target]) for summand in summands]

    def wait(self) -> None:
        """Wait for the means."""
        for work in self._works:
            work.wait()


class BFloat16Sum:
    """An in-place sum of float32 values that the library computes in bfloat16."""

    def __init__(self, group: Any, values: torch.Tensor, residual: torch.Tensor) -> None:
        self._values = values
        self._sum = encode_with_feedback(values, residual, Encoding.BFLOAT16).view(torch.bfloat16)
        self._work = group.allreduce([self._sum])

    def wait(self) -> None:
        """Wait for the sum."""
        self._work.wait()
        self._values.copy_(self._sum)


class QuantizedSum:
    """An in-place sum in an encoding that the library cannot add: each worker sums one piece, and sends it to all.

    The second half runs in `wait`, which all workers call in the same order.
    """

    def __init__(self, group: Any, values: torch.Tensor, residual: torch.Tensor, encoding: Encoding) -> None:
        self._group = group
        self._encoding = encoding
        self._pieces = values.tensor_split(group.size())
        errors = residual.tensor_split(group.size())
        self._own_error = errors[group.rank()]
        self._sizes = [codec.nbytes(len(piece), encoding) for piece in self._pieces]
        self._own_sizes = [self._sizes[group.rank()]] * group.size()
        encoded = [encode_with_feedback(*pair, encoding) for pair in zip(self._pieces, errors, strict=True)]
        self._received = torch.empty(sum(self._own_sizes), dtype=torch.uint8, device=values.device)
        self._work = group.all_to_all(self._received, torch.cat(encoded), self._own_sizes, self._sizes)

    def wait(self) -> None:
        """Sum this worker's piece, and exchange the sums."""
        self._work.wait()
        length = len(self._own_error)
        total = torch.stack([codec.decode(d, length, self._encoding) for d in self._received.split(self._own_sizes)])
        own = encode_with_feedback(total.sum(dim=0), self._own_error, self._encoding)
        sums = torch.empty(sum(self._sizes), dtype=torch.uint8, device=own.device)
        self._group.all_to_all(sums, own.repeat(len(self._sizes)), self._sizes, self._own_sizes).wait()
        for piece, data in zip(self._pieces, sums.split(self._sizes), strict=True):
            piece.copy_(codec.decode(data, len(piece), self._encoding))
