"""The process group of one model and its optimizer: another takes its place when the ring is made anew."""

import os
from collections.abc import Callable
from contextlib import nullcontext
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore

from paceline._torch.gloo_sockets import connections_since, sockets
from paceline._torch.gloo_work import RingWork, Transfer
from paceline._torch.process_groups import DefaultGroup, lazy_connections
from paceline.backends.all_reduce.direct_sum import Star, connect, is_small
from paceline.control.collectives.rendezvous_store import RendezvousStore
from paceline_core.errors import PacelineError
from paceline_core.launch import Launch

GLOO = "gloo"
CONNECT_SECONDS, CONNECT_SECONDS_EACH = 7.5, 0.05  # among workers that are all there; for each of them
FIRST_CONNECT = timedelta(seconds=60)  # for small sums, when all processes have just begun
TRANSPORT, ENCRYPTED = "GLOO_DEVICE_TRANSPORT", "TCP_TLS"  # the same
PIECE_BYTES = 64 << 20  # of what a newcomer is given, that are sent at a time
GLOO_CONNECTS = 5  # times the time-out that it is given


class RingGroup:
    """Hands on to the group that there is. `recover` is called with an error of it, and raises that or another.

    When it returns, there is a new group, and whoever waited asks what has become of that. `limit`: how long one waits
    for what another gives it.
    """

    def __init__(
        self,
        made: Any,
        recover: Callable[[RuntimeError], None],
        limit: timedelta,
        has_ended: Callable[[], bool] | None = None,
        settings_checksum: Callable[[], int | None] = lambda: None,
        verify_rejoin: Callable[[], None] = lambda: None,
    ) -> None:
        self.settings_checksum = settings_checksum  # It is compared between the workers in each reduction.
        self.verify_rejoin = verify_rejoin  # It is called before a reduction ends, and may raise PeerLost.
        self.made, self.recover, self.limit = made, recover, limit
        self.star: Star | None = None  # for small sums, where there is one
        self._has_ended = has_ended  # whether a connection has; None where the library always tells
        self.refuses: PacelineError | None = None  # to reduce, and why

    def size(self) -> int:
        """How many workers there are."""
        return int(self.made.size())

    def rank(self) -> int:
        """This worker's number."""
        return int(self.made.rank())

    def allreduce(self, tensors: list[torch.Tensor], *how: Any) -> Any:
        """Begin to reduce them over all workers."""
        self._demand_ready()
        return self._guarded(self.made.allreduce(tensors, *how))

    def sum(self, tensor: torch.Tensor) -> Any:
        """Begin to sum it over all workers. It may end only while this worker waits for it, as all do at one place."""
        if self.star is None or not is_small(tensor, self.star.workers):
            return self.allreduce([tensor])
        self._demand_ready()
        return self.star.sum(tensor)

    def end(self) -> None:
        """There is none any more."""
        self.made = None
        if self.star is not None:
            self.star.close()
        self.star = None

    def broadcast(self, tensor: torch.Tensor, root: int) -> Any:
        """Begin to send a worker's tensor to all."""
        self._demand_ready()
        return self._guarded(self.made.broadcast(tensor, root))

    def send(self, data: bytes, rank: int) -> None:
        """Give one of them these bytes."""
        length = torch.tensor([len(data)], dtype=torch.int64, device="cpu")
        self._transferred(self.made.send([length], rank, 0))
        for begin in range(0, len(data), PIECE_BYTES):  # each is copied
            piece = torch.frombuffer(bytearray(data[begin : begin + PIECE_BYTES]), dtype=torch.uint8)
            self._transferred(self.made.send([piece], rank, 0))

    def receive(self, rank: int) -> bytes:
        """What one of them sends."""
        length = torch.zeros(1, dtype=torch.int64, device="cpu")
        self._transferred(self.made.recv([length], rank, 0))
        data = torch.empty(int(length.item()), dtype=torch.uint8, device="cpu")
        for piece in data.split(PIECE_BYTES):
            self._transferred(self.made.recv([piece], rank, 0))
        return data.numpy().tobytes()

    def _guarded(self, work: Any) -> Any:
        return work if self._has_ended is None else RingWork(work, self.made, self._has_ended)

    def _transferred(self, work: Any) -> None:
        self._guarded(work if self._has_ended is None else Transfer(work, self.limit)).wait()

    def _demand_ready(self) -> None:
        if self.refuses is not None:
            raise self.refuses


class GroupMaker:
    """Makes torch's process groups, those of one generation after those of the one before.

    gloo waits for a worker that dies while it connects five times as long as for gradients, and cannot be woken: so
    workers that have met just now get less time to connect. `limit`: how long they may wait for each other then.
    """

    def __init__(self, launch: Launch, store: RendezvousStore, backend: str, limit: timedelta) -> None:
        self._launch, self._store, self._backend, self._limit = launch, store, backend, limit
        self.generation = 0
        self.members = list(range(launch.world_size))  # in the order of their ranks
        self._host: str | None = None  # gloo's own address here, where that is known
        self._default = DefaultGroup()
        store.least_wait = limit.total_seconds()  # for keys: that ends by itself when another ring is to be made

    def make_default(self) -> set[int]:
        """torch's default group; gives the descriptors of its connections."""
        before = sockets()
        # After a rebuild, the script has not used the default group, and may never need its connections.
        with lazy_connections() if self.generation else nullcontext():
            self._default.initialize(
                self._backend,
                PrefixStore(f"generation-{self.generation}", self._store),
                self.members.index(self._launch.ordinal),
                len(self.members),
                self._limit / GLOO_CONNECTS if self.generation else self._limit,
            )
        dist.set_timeout(self._limit)
        return set() if self.generation else self._connections("default", before)

    def make(self, number: int) -> tuple[Any, Star | None, set[int]]:
        """The group of a pair, lines for its small sums, and the connections of both.

        The first all make without having come from their scripts.
        """
        before = sockets()
        made: Any = dist.new_group(timeout=self._limit if number else self._connects())
        dist.set_timeout(self._limit, made)
        connections, star = self._connections(str(number), before), None
        if self._backend == GLOO and len(self.members) > 1:
            rank, key = self.members.index(self._launch.ordinal), f"generation-{self.generation}/first/{number}"
            connects = min(self._limit, self._connects() * GLOO_CONNECTS if self.generation else FIRST_CONNECT)
            star = connect(rank, len(self.members), self._host, self._store, key, connects, self._limit)
        return made, star, connections | (star.descriptors() if star is not None else set())

    def _connections(self, group: str, before: set[tuple[int, str]]) -> set[int]:
        """Those since then of which one end is where a worker listens for the others: each tells where it does.

        The rest is the script's, or a scrape of this process's metrics.
        """
        found = connections_since(before)
        if self._backend != GLOO:
            return {*found}
        key = f"generation-{self.generation}/listens/{group}/"
        self._store.set(f"{key}{self._launch.ordinal}", "\n".join(it.here for it in found.values() if it.there is None))
        told = self._store.multi_get([f"{key}{worker}" for worker in self.members])
        places = {place for each in told for place in each.decode().splitlines()}
        kept = {number: it for number, it in found.items() if it.there is not None and not places.isdisjoint(it)}
        hosts = [it.here.partition(" ")[0] for it in kept.values()]
        self._host = hosts[0] if hosts and os.environ.get(TRANSPORT) != ENCRYPTED else None
        return {*kept}

    def _connects(self) -> timedelta:
        if not self.generation:
            return self._limit
        seconds = CONNECT_SECONDS + CONNECT_SECONDS_EACH * len(self.members)
        return min(self._limit, timedelta(seconds=seconds / GLOO_CONNECTS))
