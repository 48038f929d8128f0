"""The streaming ring's reductions on torch's collectives, for accelerators and groups without direct connections."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.nn.functional import pad

from paceline.base._torch import device as devices
from paceline.training.backends.all_reduce.ring_rounds import Summand, encode_with_feedback
from paceline.training.model import codec
from paceline_core.knobs import Encoding


class CombinedWork:
    """Several operations in progress that are awaited as one."""

    def __init__(self, *works: Any) -> None:
        self._works = works

    def wait(self) -> None:
        """Wait for all of them, in order."""
        for work in self._works:
            work.wait()


def collective_mean(group: Any, summands: Sequence[Summand], divisor: int) -> CombinedWork:
    """Start averaging tensors with one all-reduce each."""
    for summand in summands:
        summand.watch(summand.source.numpy())
        torch.div(summand.source, divisor, out=summand.target)
    return CombinedWork(*(group.allreduce([summand.target]) for summand in summands))


class BFloat16Sum:
    """An in-place sum of float32 values that the collective backend computes in bfloat16."""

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

    The second half runs in `wait`, which all workers call in the same order. All pieces are encoded together, so the
    number of operators does not grow with the workers.
    """

    def __init__(self, group: Any, values: torch.Tensor, residual: torch.Tensor, encoding: Encoding) -> None:
        self._group = group
        self._values = values
        self._encoding = encoding
        self._blocks = max(1, -(-len(values) // (codec.BLOCK * group.size())))  # In each piece.
        self._length = self._blocks * codec.BLOCK
        self._own_error = residual[group.rank() * self._length :][: self._length]
        self._send(self._rows(encode_with_feedback(values, residual, encoding), group.size()))

    def wait(self) -> None:
        """Sum this worker's piece, and exchange the sums."""
        total = self._receive().sum(dim=0)[: len(self._own_error)]
        own = self._rows(encode_with_feedback(total, self._own_error, self._encoding), 1)
        self._send(own.repeat(self._group.size(), 1))
        self._values.copy_(self._receive().view(-1)[: len(self._values)])

    def _rows(self, data: torch.Tensor, pieces: int) -> torch.Tensor:
        """Rearrange encoded values into one row for each piece, with its scales and then its integers."""
        block_bytes = codec.nbytes(codec.BLOCK, self._encoding)
        blocks = len(data) // block_bytes
        missing = pieces * self._blocks - blocks
        widths = (codec.SCALE_BYTES, block_bytes - codec.SCALE_BYTES)
        parts = zip(data.split([blocks * width for width in widths]), widths, strict=True)
        return torch.cat([pad(part, (0, missing * width)).view(pieces, -1) for part, width in parts], dim=1)

    def _send(self, rows: torch.Tensor) -> None:
        """Start sending each worker its row."""
        self._received = torch.empty_like(rows)
        self._work = self._group.all_to_all(self._received, rows)

    def _receive(self) -> torch.Tensor:
        """Return the values that the workers have sent, as [workers, length]."""
        self._work.wait()
        scales, integers = self._received.tensor_split([self._blocks * codec.SCALE_BYTES], dim=1)
        data = torch.cat([scales.flatten(), integers.flatten()])
        return codec.decode(data, len(scales) * self._length, self._encoding).view(-1, self._length)


class SideStreamSum:
    """A sum that runs in a side stream, in parallel with the backward pass. Its waits block only that stream."""

    def __init__(self, stream: Any, device: torch.device, start: Callable[[], Any]) -> None:
        self._module = devices.module(device)
        self._device = device
        stream.wait_stream(self._module.current_stream(device))
        with self._module.stream(stream):
            start().wait()
            self._end = devices.record_event(device)

    def wait(self) -> None:
        """Make the current stream wait for the sum."""
        self._module.current_stream(self._device).wait_event(self._end)
