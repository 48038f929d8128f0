"""A ring all-reduce for large gradients on CPUs, which sends them from where they are, during the backward pass.

gloo needs one flat buffer and makes a pass over it for each operation. Here a thread receives a piece, adds, divides
and sends it on while it is in the cache. Several rounds are in flight, so the link stays busy meanwhile.
"""

import threading
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import chain
from queue import SimpleQueue
from typing import Any

import numpy
import torch

from paceline.training.backends.all_reduce.ring_links import RingLinks
from paceline.training.backends.all_reduce.ring_rounds import Round, Rounds, Summand
from paceline_core.knobs import Encoding

MAX_WORKERS = 64  # With more, few tensors are large enough to give each worker a piece that is worth a message.
ROUNDS_IN_FLIGHT = 4


class Reduction:
    """A reduction that was handed to the ring's thread."""

    def __init__(self, rounds: Iterator[Round]) -> None:
        self.rounds = rounds
        self._over = threading.Event()
        self._error: Exception | None = None

    def end(self, error: Exception | None) -> None:
        """Release the tensors, and wake the waiting thread."""
        self.rounds = iter(())
        self._error = error
        self._over.set()

    def wait(self) -> None:
        """Wait for the result. Raises RuntimeError if the ring is broken."""
        self._over.wait()
        if self._error is not None:
            raise self._error


class StreamRing:
    """One worker's part of the ring. All workers start the same reductions in the same order.

    The caller's thread queues reductions and waits for them. The ring's own thread runs them, and alone uses the links.
    """

    def __init__(self, links: RingLinks, rank: int, workers: int) -> None:
        self._links = links
        self._rounds = Rounds(rank, workers)
        self._reductions = SimpleQueue[Reduction | None]()
        self._thread: threading.Thread | None = None

    def mean(self, summands: Sequence[Summand], divisor: int) -> Reduction:
        """Start summing tensors over all workers, and dividing them."""
        return self._start(chain.from_iterable(self._rounds.mean(summand, divisor) for summand in summands))

    def encoded_sum(self, values: torch.Tensor, residual: torch.Tensor, encoding: Encoding) -> Reduction:
        """Start summing float32 values in place, with error feedback through `residual`."""
        return self._start(self._rounds.encoded_sum(values, residual, encoding))

    def descriptors(self) -> set[int]:
        """Return the file descriptors of the connections."""
        return {connection.fileno() for connection in self._links.sockets}

    def close(self) -> None:
        """Fail the reductions in progress, end the thread and close the connections."""
        if self._thread is not None:
            self._links.shut_down()
            self._reductions.put(None)
            self._thread.join()
        for connection in self._links.sockets:
            connection.close()

    def _start(self, rounds: Iterator[Round]) -> Reduction:
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="stream-ring", daemon=True)
            self._thread.start()
        reduction = Reduction(rounds)
        self._reductions.put(reduction)
        return reduction

    def _run(self) -> None:
        numpy.seterr(all="ignore")  # For this thread only. Gradients may overflow.
        failure: Exception | None = None
        while (reduction := self._reductions.get()) is not None:
            if failure is None:
                try:
                    self._reduce(reduction.rounds)
                except Exception as error:
                    failure = error
                    self._links.shut_down()  # Wake the workers that wait for this one.
            reduction.end(failure)

    def _reduce(self, rounds: Iterator[Round]) -> None:
        """Advance the rounds in turn. The order depends only on their number, so it is the same on every worker."""
        in_flight = deque[tuple[Round, Any]]()

        def advance(current: Round) -> None:
            if exchange := next(current, None):
                self._links.send(exchange[0])
                in_flight.append((current, exchange[1]))

        self._links.begin()
        while True:
            while len(in_flight) < ROUNDS_IN_FLIGHT and (new := next(rounds, None)):
                advance(new)
            if not in_flight:
                break
            current, incoming = in_flight.popleft()
            self._links.receive(incoming)
            advance(current)
        self._links.flush()
