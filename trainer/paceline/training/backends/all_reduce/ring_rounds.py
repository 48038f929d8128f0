"""The arithmetic of a ring all-reduce: a reduce-scatter and an all-gather over a slice that fits in the CPU's cache.

A round cuts its slice into one piece per worker. Each piece travels round the ring, and every worker adds its own
values. The finished piece then travels round once more, so all workers end with the same bits.

Exact rounds work on NumPy views, because every torch call, even for a view, releases the GIL and then waits for it.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy
import torch

from paceline.training.backends.all_reduce.peer_connections import as_bytes
from paceline.training.model import codec
from paceline_core.knobs import Encoding

PIECE_BYTES = 512 << 10

# Each item is an array of bytes to send to the next worker and one to fill from the previous worker. The round is
# resumed right after the second is filled, while the first may still be queued.
Round = Iterator[tuple[Any, Any]]


@dataclass
class Summand:
    """A flat tensor to average into `target`, which may be the same tensor."""

    source: torch.Tensor
    target: torch.Tensor
    watches: bool = False
    squares: float = 0.0  # If `watches` is set, the source's sum of squares, without pieces too small to matter.

    def watch(self, piece: Any) -> None:
        """Add a piece of the source to the sum of squares that `is_finite` checks. Call this before overwriting it."""
        if self.watches and not _is_below_two(piece):
            values = torch.from_numpy(piece)  # NumPy's dot product would start threads of its own.
            self.squares += torch.dot(values, values).item()

    def is_finite(self) -> bool:
        """Return False if the source's sum of squares is not finite in its dtype."""
        return self.squares <= torch.finfo(self.source.dtype).max


def _is_below_two(piece: Any) -> bool:
    """Return True if all values have a magnitude below 2, by testing the top exponent bit.

    That is cheaper than a dot product.
    """
    bits = int(numpy.bitwise_or.reduce(piece.view(f"u{piece.itemsize}")))
    return not bits & (1 << (8 * piece.itemsize - 2))


class Rounds:
    """A generator of one worker's rounds of a ring all-reduce. The ring must have at least two workers."""

    def __init__(self, rank: int, workers: int) -> None:
        self._rank = rank
        self._workers = workers
        self._scratch = torch.empty(PIECE_BYTES, dtype=torch.uint8, device="cpu")
        self._scratch_array = self._scratch.numpy()

    def mean(self, summand: Summand, divisor: int) -> Iterator[Round]:
        """Yield the rounds that sum a tensor over all workers and divide it."""
        source = summand.source.numpy()
        target = summand.target.numpy()
        for cuts in self._cuts(len(source), source.itemsize):
            yield self._exact(summand, [source[cut] for cut in cuts], [target[cut] for cut in cuts], divisor)

    def encoded_sum(self, values: torch.Tensor, residual: torch.Tensor, encoding: Encoding) -> Iterator[Round]:
        """Yield the rounds that sum float32 values in place, with this worker's rounding errors in `residual`."""
        for cuts in self._cuts(len(values), values.itemsize):
            yield self._encoded([values[cut] for cut in cuts], [residual[cut] for cut in cuts], encoding)

    def _cuts(self, length: int, itemsize: int) -> Iterator[list[slice]]:
        """Yield each round's pieces, in the order in which this worker handles them."""
        workers = self._workers
        per_round = workers * (PIECE_BYTES // itemsize)
        for start in range(0, length, per_round):
            size = min(per_round, length - start)
            order = ((self._rank - step) % workers for step in range(workers))
            yield [slice(start + size * piece // workers, start + size * (piece + 1) // workers) for piece in order]

    def _exact(self, summand: Summand, sources: list[Any], targets: list[Any], divisor: int) -> Round:
        outgoing = sources[0]
        summand.watch(outgoing)
        for source, target in zip(sources[1:], targets[1:], strict=True):
            received = self._scratch_array[: source.nbytes]
            yield outgoing.view(numpy.uint8), received
            summand.watch(source)
            outgoing = numpy.add(received.view(source.dtype), source, out=target)
        if divisor & (divisor - 1):
            outgoing /= divisor
        else:
            outgoing *= 1 / divisor  # This is exact for a power of two, and faster.
        for target in targets[:-1]:
            yield outgoing.view(numpy.uint8), target.view(numpy.uint8)
            outgoing = target

    def _encoded(self, pieces: list[torch.Tensor], errors: list[torch.Tensor], encoding: Encoding) -> Round:
        outgoing = encode_with_feedback(pieces[0], errors[0], encoding)
        for piece, error in zip(pieces[1:], errors[1:], strict=True):
            received = self._scratch[: codec.nbytes(len(piece), encoding)]
            yield as_bytes(outgoing), as_bytes(received)
            piece.add_(codec.decode(received, len(piece), encoding))
            outgoing = encode_with_feedback(piece, error, encoding)
        pieces[-1].copy_(codec.decode(outgoing, len(pieces[-1]), encoding))
        for piece in pieces[:-1]:
            received = torch.empty(codec.nbytes(len(piece), encoding), dtype=torch.uint8, device="cpu")
            yield as_bytes(outgoing), as_bytes(received)
            piece.copy_(codec.decode(received, len(piece), encoding))
            outgoing = received


def encode_with_feedback(values: torch.Tensor, residual: torch.Tensor, encoding: Encoding) -> torch.Tensor:
    """Encode the values plus the residual, and leave the new rounding error in the residual."""
    data = codec.encode(residual.add_(values), encoding)
    residual.sub_(codec.decode(data, len(residual), encoding))
    return data
