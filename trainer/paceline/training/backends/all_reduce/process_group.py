"""Create the process groups of a ring, and replace them when it is rebuilt."""

import os
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore

from paceline.base._torch import device as devices
from paceline.base._torch import recorded_groups
from paceline.base._torch.device import GLOO
from paceline.base._torch.process_groups import (
    DefaultGroup,
    accelerator_group,
    first_timeout,
    lazy_connections,
    set_timeout,
    unregistered_group,
)
from paceline.training._torch.gloo_sockets import connections_since, sockets
from paceline.training._torch.gloo_work import PeerTransfer, RingWork
from paceline.training.backends.all_reduce import stream_ring
from paceline.training.backends.all_reduce.collective_sums import (
    BFloat16Sum,
    QuantizedSum,
    SideStreamSum,
    collective_mean,
)
from paceline.training.backends.all_reduce.direct_sum import Star, connect, is_small
from paceline.training.backends.all_reduce.ring_links import connect_links
from paceline.training.backends.all_reduce.ring_rounds import Summand
from paceline.training.backends.all_reduce.stream_ring import StreamRing
from paceline.training.control.collectives.rendezvous_store import RendezvousStore
from paceline_core.errors import PacelineError
from paceline_core.knobs import Encoding
from paceline_core.lifecycle.launch import ProcessSettings

# The timeout for connecting during a rebuild: a base, and an amount per worker.
CONNECT_SECONDS = 7.5
CONNECT_SECONDS_EACH = 0.05
FIRST_CONNECT = timedelta(seconds=60)  # For the direct-sum connections, when all processes have just started.
# An environment variable of gloo, and its value for TLS.
TRANSPORT = "GLOO_DEVICE_TRANSPORT"
ENCRYPTED = "TCP_TLS"
PIECE_BYTES = 64 << 20  # The chunk size for sending state to a replacement.
GLOO_CONNECTS = 5  # gloo waits this many times its timeout for a connection.


@dataclass(eq=False)
class RingGroup:
    """A proxy for one optimizer's current process group.

    `recover` is called with an error of the group. It either raises, or returns once a new group exists, and the caller
    then checks what became of its operation. `limit` is the timeout for point-to-point transfers.
    """

    made: Any
    recover: Callable[[RuntimeError], None]
    limit: timedelta
    has_ended: Callable[[], bool] | None = None  # True if a connection has closed; None if the library reports that.
    settings_checksum: Callable[[], int | None] = lambda: None  # It is compared between the workers in each reduction.
    verify_rejoin: Callable[[], None] = lambda: None  # It is called before a reduction ends, and may raise PeerLost.
    star: Star | None = None  # The connections for small sums, if there are any.
    stream: StreamRing | None = None  # Those for large and encoded ones.
    _side_stream: Any = None  # An accelerator's stream for encoded sums.
    _refusal: PacelineError | None = None  # If set, every collective raises this.

    def use(self, made: Any, star: Star | None) -> None:
        """Switch to the process group `made`, and to `star`, its direct connections for small sums."""
        self.made = made
        self.star = star

    def use_stream(self, stream: StreamRing) -> None:
        """Use a new streaming ring."""
        self.stream = stream

    def refuse(self, error: PacelineError | None) -> None:
        """Make every collective raise `error`. Passing None makes collectives work again."""
        self._refusal = error

    @property
    def uses_gloo(self) -> bool:
        """Return True if the collectives run on the host."""
        return bool(self.made.name() == GLOO)

    def size(self) -> int:
        """Return the number of workers."""
        return int(self.made.size())

    def rank(self) -> int:
        """Return this worker's rank in the group."""
        return int(self.made.rank())

    def allreduce(self, tensors: list[torch.Tensor], *how: Any) -> Any:
        """Start reducing tensors over all workers."""
        self._check_ready()
        return self._guarded(self.made.allreduce(tensors, *how))

    def sum(self, tensor: torch.Tensor) -> Any:
        """Start summing a tensor. It may complete only within `wait`, which all workers must call at the same point."""
        if self.star is None or not is_small(tensor, self.star.workers):
            return self.allreduce([tensor])
        self._check_ready()
        return self.star.sum(tensor)

    def mean(self, summands: Sequence[Summand], divisor: int) -> Any:
        """Start summing tensors on the CPU, and dividing them."""
        self._check_ready()
        return collective_mean(self, summands, divisor) if self.stream is None else self.stream.mean(summands, divisor)

    def encoded_sum(self, values: torch.Tensor, residual: torch.Tensor, encoding: Encoding) -> Any:
        """Start summing float32 values in place. `residual` carries rounding errors from one sum to the next."""
        self._check_ready()
        if self.stream is not None and values.is_cpu:
            return self.stream.encoded_sum(values, residual, encoding)
        if encoding is Encoding.BFLOAT16:
            return BFloat16Sum(self, values, residual)
        start = partial(QuantizedSum, self, values, residual, encoding)
        if self.has_ended is not None or not devices.has_streams(values.device):  # gloo's waits block the host.
            return start()
        if self._side_stream is None:
            self._side_stream = devices.module(values.device).Stream(values.device)
        return SideStreamSum(self._side_stream, values.device, start)

    def all_to_all(self, into: torch.Tensor, rows: torch.Tensor) -> Any:
        """Start sending one row to each worker."""
        self._check_ready()
        return self._guarded(self.made.alltoall_base(into, rows, [], []))

    def end(self) -> None:
        """Drop the group and close its direct connections."""
        self.made = None
        if self.star is not None:
            self.star.close()
        self.star = None
        self.end_stream()

    def end_stream(self) -> None:
        """End the streaming ring and its thread."""
        if self.stream is not None:
            self.stream.close()
        self.stream = None

    def broadcast(self, tensor: torch.Tensor, root: int) -> Any:
        """Start broadcasting a tensor from `root`."""
        self._check_ready()
        return self._guarded(self.made.broadcast(tensor, root))

    def send(self, data: bytes, rank: int) -> None:
        """Send bytes to one worker."""
        length = torch.tensor([len(data)], dtype=torch.int64, device="cpu")
        self._transferred(self.made.send([length], rank, 0))
        for begin in range(0, len(data), PIECE_BYTES):  # Each chunk is copied.
            piece = torch.frombuffer(bytearray(data[begin : begin + PIECE_BYTES]), dtype=torch.uint8)
            self._transferred(self.made.send([piece], rank, 0))

    def receive(self, rank: int) -> bytes:
        """Receive bytes from one worker."""
        length = torch.zeros(1, dtype=torch.int64, device="cpu")
        self._transferred(self.made.recv([length], rank, 0))
        data = torch.empty(int(length.item()), dtype=torch.uint8, device="cpu")
        for piece in data.split(PIECE_BYTES):
            self._transferred(self.made.recv([piece], rank, 0))
        return data.numpy().tobytes()

    def _guarded(self, work: Any) -> Any:
        return work if self.has_ended is None else RingWork(work, self.made, self.has_ended)

    def _transferred(self, work: Any) -> None:
        self._guarded(work if self.has_ended is None else PeerTransfer(work, self.limit)).wait()

    def _check_ready(self) -> None:
        if self._refusal is not None:
            raise self._refusal


class GroupMaker:
    """A factory for torch's process groups, which creates new ones for each generation of the ring.

    If a worker dies while connecting, gloo waits for five times the timeout and cannot be woken. Workers that have just
    met therefore get a shorter timeout for connecting, and `limit` afterwards.

    A default group that already exists belongs to the script or to an integration. It is left alone, and the ring's
    groups are then not registered with torch.distributed.
    """

    def __init__(
        self, launch: ProcessSettings, store: RendezvousStore, backend: str, device: torch.device, limit: timedelta
    ) -> None:
        self._device = device
        self._launch = launch
        self._store = store
        self._backend = backend
        self._limit = limit
        self.generation = 0
        self.members = list(range(launch.world_size))  # In rank order.
        self._host: str | None = None  # gloo's local address, once it is known.
        self._default = DefaultGroup()
        self.owns_default = not dist.is_initialized()
        self._accelerator_groups: list[Any] = []  # Those that are not registered, which torch does not shut down.

    def start_generation(self, generation: int, members: Sequence[int]) -> None:
        """Set the ring generation and the members for which the next groups are created."""
        self.generation = generation
        self.members = sorted(members)

    def make_default(self) -> set[int]:
        """Create torch's default group, and return the descriptors of its connections."""
        if not self.owns_default:
            return set()
        before = sockets()
        # After a rebuild, the script has not used the default group, and may never need its connections.
        with lazy_connections() if self.generation else nullcontext():
            self._default.initialize(
                self._backend,
                PrefixStore(f"generation-{self.generation}", self._store),
                self.members.index(self._launch.ordinal),
                len(self.members),
                first_timeout(self._limit / GLOO_CONNECTS, self._limit) if self.generation else self._limit,
                self._device,
            )
        set_timeout(self._limit)
        return set() if self.generation else self._connections("default", before)

    def make(self, number: int) -> tuple[Any, Star | None, set[int]]:
        """Create an optimizer's group and its direct-sum connections, and return them with all their descriptors.

        All workers create the first group right after the rendezvous; later ones depend on their scripts' timing.
        """
        before = sockets()
        rank = self.members.index(self._launch.ordinal)
        timeout = self._limit if number else self._connects()
        if self.owns_default:
            group: Any = dist.new_group(timeout=first_timeout(timeout, self._limit))
            set_timeout(self._limit, group)
        else:
            name = f"generation-{self.generation}/group-{number}"
            store = PrefixStore(name, self._store)
            if self._backend == GLOO:
                group = unregistered_group(store, rank, len(self.members), timeout, self._limit)
            else:
                group = accelerator_group(self._backend, store, rank, len(self.members), self._limit, self._device)
                self._accelerator_groups.append(group)
            group = recorded_groups.record(group, self._backend, name, store, self.members, self._device)
        connections = self._connections(str(number), before)
        star = None
        if self._backend == GLOO and len(self.members) > 1:
            key = f"generation-{self.generation}/first/{number}"
            star = connect(rank, len(self.members), self._host, self._store, key, self._direct_connects(), self._limit)
        return group, star, connections | (star.descriptors() if star is not None else set())

    def make_stream(self, number: int) -> StreamRing | None:
        """Connect an optimizer's streaming ring, or return None if its reductions are left to the library."""
        workers = len(self.members)
        if self._backend != GLOO or not 1 < workers <= stream_ring.MAX_WORKERS:
            return None
        rank = self.members.index(self._launch.ordinal)
        key = f"generation-{self.generation}/stream/{number}"
        links = connect_links(rank, workers, self._host, self._store, key, self._direct_connects(), self._limit)
        return None if links is None else StreamRing(links, rank, workers)

    def close(self) -> None:
        """Shut down the accelerator's unregistered groups, whose threads would use the store while Python exits."""
        recorded_groups.stop()
        while self._accelerator_groups:
            self._accelerator_groups.pop().shutdown()

    def _direct_connects(self) -> timedelta:
        return min(self._limit, self._connects() * GLOO_CONNECTS if self.generation else FIRST_CONNECT)

    def _connections(self, group: str, before: set[tuple[int, str]]) -> set[int]:
        """Return the file descriptors of the connections that the new process group opened.

        With gloo, each worker publishes its listening addresses, and only connections to or from those count. Other new
        connections belong to the script, or to a scrape of this process's metrics.
        """
        if self._backend != GLOO:  # NCCL's new sockets only carry its bootstrap.
            return set()
        found = connections_since(before)
        key = f"generation-{self.generation}/listens/{group}/"
        self._store.set(
            f"{key}{self._launch.ordinal}", "\n".join(ends.here for ends in found.values() if ends.there is None)
        )
        published = self._store.multi_get([f"{key}{worker}" for worker in self.members])
        listeners = {address for each in published for address in each.decode().splitlines()}
        kept = {
            number: ends for number, ends in found.items() if ends.there is not None and not listeners.isdisjoint(ends)
        }
        hosts = [ends.here.partition(" ")[0] for ends in kept.values()]
        self._host = hosts[0] if hosts and os.environ.get(TRANSPORT) != ENCRYPTED else None
        return {*kept}

    def _connects(self) -> timedelta:
        if not self.generation:
            return self._limit
        seconds = CONNECT_SECONDS + CONNECT_SECONDS_EACH * len(self.members)
        return min(self._limit, timedelta(seconds=seconds / GLOO_CONNECTS))
