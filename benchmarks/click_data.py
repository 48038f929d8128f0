"""The sizes and the data of the DLRM-like model. It needs only NumPy, so every system trains on the same batches."""

from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import numpy
from numpy.typing import NDArray

DENSE_FEATURES = 13
ZIPF_EXPONENT = 1.05
SCATTER = 1_000_000_007  # A prime. Multiplying by it moves the frequent ids apart, as hashing does.
LEARNING_RATE = 0.01
EPSILON = 1e-10
TABLE_STD = 0.05


@dataclass(frozen=True)
class Shape:
    """The sizes of a training. `rows` are those of each table, and each worker cycles through `batches` of its own."""

    tables: int = 26
    rows: int = 100_000
    width: int = 16
    batch_size: int = 2048
    batches: int = 128
    workers: int = 2
    servers: int = 2

    def bottom_layers(self) -> list[tuple[int, int]]:
        """Return the inputs and outputs of each layer that embeds the dense features."""
        return list(pairwise([DENSE_FEATURES, 64, self.width]))

    def top_layers(self) -> list[tuple[int, int]]:
        """Return the same for the layers after the interaction, which get the bottom's output and the dot products."""
        return list(pairwise([self.width + len(self.pairs()), 128, 64, 1]))

    def pairs(self) -> NDArray[numpy.int64]:
        """Return the positions below the diagonal in the flattened matrix of all features' dot products."""
        return numpy.flatnonzero(numpy.tri(self.tables + 1, k=-1))


class Clicks(NamedTuple):
    """One worker's batches."""

    dense: NDArray[numpy.float32]  # [batches, batch_size, DENSE_FEATURES]
    ids: NDArray[numpy.int64]  # [batches, tables, batch_size]
    labels: NDArray[numpy.float32]  # [batches, batch_size]


def clicks(shape: Shape, rank: int) -> Clicks:
    """Return a worker's batches. A label depends on a dense feature and on an id, so a low loss needs the tables."""
    generator = numpy.random.default_rng(rank)
    dense = generator.standard_normal((shape.batches, shape.batch_size, DENSE_FEATURES), numpy.float32)
    ids = zipf_ids(generator, shape.rows, (shape.batches, shape.tables, shape.batch_size))
    labels = dense[..., 0] + 2 * (ids[:, 0] % 2) > 1
    return Clicks(dense, ids, labels.astype(numpy.float32))


def zipf_ids(generator: numpy.random.Generator, rows: int, size: tuple[int, ...]) -> NDArray[numpy.int64]:
    """Draw ids by inverting the continuous form of Zipf's law, which needs no memory for each row."""
    power = 1 - ZIPF_EXPONENT
    ranks = (1 + generator.random(size) * ((rows + 1) ** power - 1)) ** (1 / power)
    return ranks.astype(numpy.int64) * SCATTER % rows


def distinct_rows(shape: Shape) -> int:
    """Return the number of distinct rows in a typical batch, over all tables."""
    ids = zipf_ids(numpy.random.default_rng(0), shape.rows, (shape.tables, shape.batch_size))
    return sum(len(numpy.unique(own)) for own in ids)
