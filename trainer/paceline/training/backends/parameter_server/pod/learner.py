"""Make the processes of one worker pod act as one learner: collectives inside, and a single client outside.

Each process computes on its own share of the data, and all make the same steps. The first process, the *local leader*,
exchanges with the servers and broadcasts the result. It also makes every decision that depends on the clock or on the
servers. With local steps, every process gets the pod's mean gradient; with `reduceInPod`, only the leader does.

Tensors and messages have a process group each, because a message must not queue behind a sum that has not started in
every process.
"""

from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import cached_property
from typing import Any

import torch
from torch.distributed import AllreduceOptions, AllToAllOptions, ReduceOp, ReduceOptions
from torch.distributed.distributed_c10d import PrefixStore

from paceline.base._torch.device import GLOO, collective_backend
from paceline.base._torch.process_groups import accelerator_group, gloo_group
from paceline.training.backends.all_reduce.bucket_policy import BucketPolicy
from paceline.training.backends.all_reduce.buffer_broadcast import Buffers
from paceline.training.backends.all_reduce.direct_sum import connect
from paceline.training.backends.all_reduce.process_group import RingGroup
from paceline.training.backends.all_reduce.reducer import Reducer, WaitListener
from paceline.training.backends.all_reduce.ring_optimizer import spread, with_sparse_gradients
from paceline.training.control.collectives.rendezvous_store import RendezvousStore
from paceline_core.lifecycle.launch import ProcessSettings

HERE = "127.0.0.1"  # The processes of a pod share its network.
LONG = timedelta(days=365)  # For waits on the leader. If it is lost, its connections close.
CPU = torch.device("cpu")
SPREAD_BYTES = 64 << 20  # Tensors are broadcast in batches of this size, because a batch may have to be copied.
REQUESTS_PER_GROUP = 1 << 20  # Far more than the store requests with which one group connects.


class Learner:
    """One process's connection to the other processes of its learner, for one optimizer group.

    If another process is lost, it raises PeerLost or torch.distributed's RuntimeError.
    """

    def __init__(
        self, launch: ProcessSettings, model: torch.nn.Module, parameters: Sequence[torch.Tensor], group: int = 0
    ) -> None:
        self.size = launch.spec.knobs.learner
        self.ranks = launch.spec.knobs.learner_ranks(launch.ordinal)
        self._rank = self.ranks.index(launch.ordinal)
        self._launch = launch
        self.is_leader = self._rank == 0
        self._limit = timedelta(seconds=launch.step_limit)
        self._connect_timeout = timedelta(seconds=launch.start_limit)
        # torch does not keep a Python store alive. The server takes a write for a retry if it has the number of this
        # worker's previous one, so each optimizer group has its own numbers.
        self._keys = RendezvousStore(launch, last_number=group * REQUESTS_PER_GROUP)
        self._store = PrefixStore(f"learner-{self.ranks[0]}/{group}/{launch.incarnation}", self._keys)
        self._group = gloo_group(self._store, self._rank, self.size, HERE, self._connect_timeout, LONG)
        self._model = model
        self._parameters = parameters
        self._sparse = with_sparse_gradients(model)
        device = parameters[0].device
        backend = collective_backend(device)
        is_own_device = not launch.shares_gpu and all(parameter.device == device for parameter in parameters)
        self.device = device if is_own_device and not self._sparse and backend != GLOO else CPU  # Of the collectives.
        store = PrefixStore("gradients", self._store)
        if self.device == CPU:
            self._tensor_group = gloo_group(store, self._rank, self.size, HERE, self._connect_timeout, LONG)
        else:
            self._tensor_group = accelerator_group(backend, store, self._rank, self.size, self._limit, device)

    @cached_property
    def _gradients(self) -> "_Gradients":
        """Return the process group for averaging gradients within the pod. The first call connects the processes."""
        gradients = _Gradients(self._tensor_group, _give_up, self._limit)
        if self.device == CPU:
            star = connect(self._rank, self.size, HERE, self._store, "first", self._connect_timeout, self._limit)
            gradients.use(self._tensor_group, star)
        return gradients

    def reducer(self, names: Sequence[str], waits: WaitListener) -> Reducer:
        """Create the reducer that averages the gradients."""
        gradients = self._launch.spec.gradients
        policy = BucketPolicy(gradients.bucket_bytes)
        return Reducer(self._parameters, names, self._sparse, self._gradients, waits, policy, gradients.overlap)

    def buffers(self) -> Buffers:
        """Create the `Buffers` object that broadcasts the leader's buffers."""
        return Buffers(self._model, self._gradients, self._parameters[0].device)

    def sum_to_leader(self, tensor: torch.Tensor) -> Any:
        """Start adding up `tensor` over the pod's processes, with the result in the leader's tensor.

        The tensor must be on `device`. Its contents become undefined in the other processes.
        """
        options = ReduceOptions()
        options.rootRank = 0
        options.timeout = self._limit
        return self._tensor_group.reduce([tensor], options)

    def gather_bytes(self, data: bytes) -> list[bytes]:
        """All-gather one byte string from each process. A process that misses the step timeout counts as lost."""
        lengths = [int(length) for length in self._gather(torch.tensor([len(data)], dtype=torch.int64, device=CPU))]
        padded = self._gather(torch.frombuffer(bytearray(data.ljust(max(lengths))), dtype=torch.uint8))
        return [row.numpy().tobytes()[:length] for row, length in zip(padded, lengths, strict=True)]

    def _gather(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return every process's tensor as a row. Unlike gloo's all-gather, this takes a single hop."""
        options = AllToAllOptions()
        options.timeout = self._limit
        rows = tensor.new_empty(self.size, len(tensor))
        self._group.alltoall_base(rows, tensor.repeat(self.size, 1), [], [], options).wait()
        return rows

    def announce_end(self) -> None:
        """Record that this process's script has ended, without waiting for the others."""
        self._store.set(f"ended-{self._launch.ordinal}", "")

    def ended(self) -> list[int]:
        """Return the ranks that have called `announce_end`."""
        return [rank for rank in self.ranks if self._store.check([f"ended-{rank}"])]

    def decide(self, ask: Callable[[], int]) -> int:
        """Call `ask` in the leader only, and return its result in every process."""
        tensor = torch.tensor([ask() if self.is_leader else 0], dtype=torch.int64, device=CPU)
        self._group.broadcast(tensor, 0).wait()
        return int(tensor.item())

    def broadcast_bytes(self, data: bytes) -> bytes:
        """Return the leader's bytes in every process."""
        tensor = torch.frombuffer(bytearray(data), dtype=torch.uint8) if self.is_leader and data else None
        length = self.decide(lambda: len(data))
        if not length:
            return b""
        buffer = torch.empty(length, dtype=torch.uint8, device=CPU) if tensor is None else tensor
        self._group.broadcast(buffer, 0).wait()
        return buffer.numpy().tobytes()

    def spread(self, tensors: Sequence[torch.Tensor]) -> None:
        """Set tensors to the leader's values."""
        for batch in batches(tensors, SPREAD_BYTES):
            spread([tensors[index] for index in batch], self._tensor_group, self.device)

    def close(self) -> None:
        """Shut down the accelerator's group, whose threads would otherwise use the store while Python exits."""
        if self.device != CPU:
            self._tensor_group.shutdown()

    def total(self, value: float) -> float:
        """Return the sum of a value over all processes."""
        total = torch.tensor([value], dtype=torch.float64, device=CPU)
        self._group.allreduce([total]).wait()
        return float(total.item())


class _Gradients(RingGroup):
    """The group for gradients. As in a ring, a process that misses the step timeout counts as lost."""

    def allreduce(self, tensors: list[torch.Tensor], *how: Any) -> Any:
        """Start reducing tensors over all processes."""
        options = AllreduceOptions()  # PyTorch 2.8 takes a timeout in no other form.
        options.reduceOp = how[0] if how else ReduceOp.SUM
        options.timeout = self.limit
        return super().allreduce(tensors, options)


def batches(tensors: Sequence[torch.Tensor], nbytes: int) -> list[range]:
    """Divide the tensors' indices into ranges, each of which ends once it has `nbytes`."""
    ranges = []
    start = 0
    filled = 0
    for stop, tensor in enumerate(tensors, 1):
        filled += tensor.nbytes
        if filled >= nbytes or stop == len(tensors):
            ranges.append(range(start, stop))
            start = stop
            filled = 0
    return ranges


def _give_up(error: RuntimeError) -> None:
    """Raise the error instead of recovering, because a learner is replaced as a whole."""
    raise error
