"""One process of `table_rows`: a Paceline worker, or the floor, which reads and updates the rows in its own memory."""

import json
import sys
from collections.abc import Callable, Iterator
from itertools import cycle
from typing import Any

import numpy
import torch

import paceline
from benchmarks.turns import repeated, take_turns

LEARNING_RATE = 0.01
EPSILON = 1e-10
PIECE_BYTES = 256 << 10  # The floor updates this much at a time, so that its temporary tensors stay in the cache.


def worker(rows: int, requests: Iterator[torch.Tensor], gradient: torch.Tensor) -> Callable[[], None]:
    """Return a step that pulls the rows of a request, and pushes a gradient for each."""
    table = torch.nn.Embedding(rows, gradient.shape[1], sparse=True, device="meta")
    optimizer = torch.optim.Adagrad(table.parameters(), lr=LEARNING_RATE, eps=EPSILON)
    paceline.distribute(table, optimizer)

    def step() -> None:
        optimizer.zero_grad()
        table(next(requests)).flatten().dot(gradient.flatten()).backward()
        optimizer.step()

    return step


def floor(rows: int, requests: Iterator[torch.Tensor], gradient: torch.Tensor) -> Callable[[], None]:
    """Return a step that reads the rows of a request and then applies Adagrad to them, without allocating tensors."""
    width = gradient.shape[1]
    # NumPy asks for huge pages, as it does for a server's tables.
    weights = torch.from_numpy(numpy.ones((rows, width), numpy.float32))
    sums = torch.from_numpy(numpy.zeros((rows, width), numpy.float32))
    pulled = torch.empty_like(gradient)
    piece_rows = PIECE_BYTES // gradient[0].nbytes
    buffers = torch.empty(2, piece_rows, width)

    def step() -> None:
        request = next(requests)
        torch.index_select(weights, 0, request, out=pulled)
        for ids, piece in zip(request.split(piece_rows), gradient.split(piece_rows), strict=True):
            own_sums = torch.index_select(sums, 0, ids, out=buffers[0, : len(ids)])
            _scatter(sums, ids, own_sums.addcmul_(piece, piece))
            # A server cannot reuse the pulled rows either, because another update may have changed them.
            own = torch.index_select(weights, 0, ids, out=buffers[1, : len(ids)])
            _scatter(weights, ids, own.addcdiv_(piece, own_sums.sqrt_().add_(EPSILON), value=-LEARNING_RATE))

    return step


def _scatter(table: torch.Tensor, ids: torch.Tensor, rows: torch.Tensor) -> None:
    """Copy each row as one element, which is faster than `index_copy_`."""
    record = numpy.dtype((numpy.void, table.shape[1] * table.itemsize))
    table.numpy().view(record)[:, 0][ids.numpy()] = rows.numpy().view(record)[:, 0]


def main(settings: dict[str, Any]) -> None:
    """Work until the benchmark closes its connection."""
    rows = settings["rows"]
    count = settings["request_rows"]
    # No row repeats until nearly all were used, so caches do not help. A server gets its ids sorted too.
    shuffled = numpy.random.default_rng(settings["rank"]).permutation(rows)[: rows - rows % count]
    requests = cycle(torch.from_numpy(numpy.sort(shuffled.reshape(-1, count))))
    build = floor if settings["is_floor"] else worker
    take_turns(settings["folder"], repeated(build(rows, requests, torch.randn(count, settings["width"]))))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
