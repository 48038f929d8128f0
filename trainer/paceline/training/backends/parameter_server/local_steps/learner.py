"""Make the processes of one worker pod act as one learner: a ring inside, and a single connection outside.

Each process computes on its own share of the data, and their gradients are averaged before each step, so all make the
same steps. The first process, the *local leader*, exchanges with the servers and broadcasts the result. It also makes
every decision that depends on the clock or on the servers.
"""

import json
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import AllreduceOptions, ReduceOp
from torch.distributed.distributed_c10d import PrefixStore

from paceline.base._torch.device import GLOO, collective_backend
from paceline.base._torch.process_groups import accelerator_group, gloo_group
from paceline.diagnosis.probe.step_rows import LastStep
from paceline.training._torch.tensor_watcher import Changed
from paceline.training.backends.all_reduce.bucket_policy import BucketPolicy
from paceline.training.backends.all_reduce.buffer_broadcast import Buffers
from paceline.training.backends.all_reduce.direct_sum import connect
from paceline.training.backends.all_reduce.process_group import RingGroup
from paceline.training.backends.all_reduce.reducer import Reducer, Waits
from paceline.training.backends.all_reduce.ring_optimizer import spread, with_sparse_gradients
from paceline.training.backends.parameter_server.client.exchange import Exchange, LocalRound, PendingPush
from paceline.training.backends.parameter_server.client.untrained_changes import UntrainedChanges
from paceline.training.control.collectives.rendezvous_store import RendezvousStore
from paceline_core.lifecycle.launch import Launch

HERE = "127.0.0.1"  # The processes of a pod share its network.
LONG = timedelta(days=365)  # For waits on the leader. If it is lost, its connections close.
CPU = torch.device("cpu")
SPREAD_BYTES = 64 << 20  # Tensors are broadcast in batches of this size, because a batch may have to be copied.
# The attributes of an Exchange that the leader broadcasts.
BROADCAST_ATTRIBUTES = (
    "number",
    "version",
    "reached",
    "local_steps",
    "save_requested",
    "save_last",
    "is_restarted_replacement",
)


class Learner:
    """One process of a learner. If another is lost, it raises PeerLost or torch.distributed's RuntimeError."""

    def __init__(self, launch: Launch, model: torch.nn.Module, parameters: Sequence[torch.Tensor]) -> None:
        number, self._rank = divmod(launch.ordinal, launch.spec.knobs.learner)
        self._launch = launch
        self.is_leader = self._rank == 0
        self._limit = timedelta(seconds=launch.step_limit)
        self._keys = RendezvousStore(launch)  # torch does not keep a Python store alive.
        self._store = PrefixStore(f"learner-{number}/{launch.incarnation}", self._keys)
        size = launch.spec.knobs.learner
        connect_timeout = timedelta(seconds=launch.start_limit)
        self._group = gloo_group(self._store, self._rank, size, HERE, connect_timeout, LONG)
        self._model = model
        self._parameters = parameters
        self._sparse = with_sparse_gradients(model)
        device = parameters[0].device
        backend = collective_backend(device)
        is_own_device = not launch.shares_gpu and all(parameter.device == device for parameter in parameters)
        self._device = device if is_own_device and not self._sparse and backend != GLOO else CPU  # Of the collectives.
        self._tensor_group = self._group
        if self._device != CPU:
            store = PrefixStore("gradients", self._store)
            self._tensor_group = accelerator_group(backend, store, self._rank, size, self._limit, device)
            self._gradients = _Gradients(self._tensor_group, _give_up, self._limit)
        else:
            self._gradients = _Gradients(self._group, _give_up, self._limit)
            star = connect(self._rank, size, HERE, self._store, "first", connect_timeout, self._limit)
            self._gradients.use(self._group, star)

    def reducer(self, names: Sequence[str], waits: Waits) -> Reducer:
        """Create the reducer that averages the gradients."""
        gradients = self._launch.spec.gradients
        policy = BucketPolicy(gradients.bucket_bytes)
        return Reducer(self._parameters, names, self._sparse, self._gradients, waits, policy, gradients.overlap)

    def buffers(self) -> Buffers:
        """Create the broadcast of the leader's buffers."""
        return Buffers(self._model, self._gradients, self._parameters[0].device)

    def decide(self, ask: Callable[[], int]) -> int:
        """Return, in every process, the number that the leader computes."""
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
        batch = []
        nbytes = 0
        for tensor in tensors:
            batch.append(tensor)
            nbytes += tensor.nbytes
            if nbytes >= SPREAD_BYTES:
                spread(batch, self._tensor_group, self._device)
                batch = []
                nbytes = 0
        spread(batch, self._tensor_group, self._device)

    def close(self) -> None:
        """Shut down the accelerator's group, whose threads would otherwise use the store while Python exits."""
        if self._tensor_group is not self._group:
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


class LearnerGradients:
    """One model's gradients, averaged over a learner's processes unless they are paused or replayed.

    The leader's buffers are broadcast along with them.
    """

    def __init__(self, reducer: Reducer, buffers: Buffers) -> None:
        self._reducer = reducer
        self._seen = reducer.passes
        self._buffers = buffers
        self._is_paused = False
        self.is_replaying = False

    def pause(self, is_paused: bool) -> None:
        """Start or stop accumulating gradients locally."""
        self._is_paused = is_paused
        self._reducer.pause(is_paused or self.is_replaying)

    def set_replaying(self, is_replaying: bool) -> None:
        """Start or stop a stretch of steps that do not count."""
        if self.is_replaying and not is_replaying:
            self._reducer.forget()
        self.is_replaying = is_replaying
        self._reducer.pause(is_replaying or self._is_paused)

    def expect(self) -> None:
        """Handle the start of a backward pass."""
        self._reducer.expect()

    def settle(self) -> None:
        """Finish averaging before a step."""
        if self.is_replaying:
            return
        self._seen = self._reducer.settle(self._seen)
        if self._buffers:
            self._buffers.begin()
            self._buffers.end()


class LearnerExchange:
    """The counterpart of Exchange in every process of a learner. Only the leader has a real one.

    `make` creates it. The outcome of each exchange is broadcast, but not the parameters.
    """

    number: int
    version: int
    reached: int
    local_steps: int
    save_requested: int
    save_last: bool
    is_restarted_replacement: bool

    def __init__(self, learner: Learner, make: Callable[[], Exchange], untrained: UntrainedChanges) -> None:
        self._learner = learner
        self._own = make() if learner.is_leader else None
        self.untrained = untrained if self._own is None else self._own.untrained
        self._broadcast_result()

    def resume_after(self, number: int) -> None:
        """Continue the count of exchanges from a snapshot."""
        self.number = number
        if self._own is not None:
            self._own.resume_after(number)

    @property
    def traffic(self) -> tuple[int, int]:
        """Return the payload bytes that this process has exchanged with the servers."""
        return (0, 0) if self._own is None else self._own.traffic

    def step(self, local: LocalRound, changed: Changed) -> LastStep:
        """Exchange, and install the result."""
        return self._broadcast_result(None if self._own is None else self._own.step(local, changed))

    def push(self, local: LocalRound) -> PendingPush:
        """Start an exchange that is weighted by the samples of all processes."""
        weight = self._learner.total(local.weight)
        if self._own is None:
            return PendingPush((), Changed([], []), time.perf_counter())
        return self._own.push(local._replace(weight=weight))

    def take(self, push: PendingPush) -> LastStep:
        """Wait for the result and install it."""
        return self._broadcast_result(None if self._own is None else self._own.take(push))

    def replace_lost_worker(self, number: int, reached: int) -> None:
        """Replace a lost learner."""
        if self._own is not None:
            self._own.replace_lost_worker(number, reached)
        self._broadcast_result()

    def refetch(self) -> None:
        """Fetch parameters and buffers from the servers."""
        if self._own is not None:
            self._own.refetch()
        self._broadcast_result()

    def leave(self, changed: Changed | None = None) -> None:
        """Disconnect from the servers."""
        if self._own is not None:
            self._own.leave(changed)

    def _broadcast_result(self, last: LastStep | None = None) -> LastStep:
        own = self._own
        message = b""
        if own is not None:
            state = {name: getattr(own, name) for name in BROADCAST_ATTRIBUTES}
            message = json.dumps([state, last or LastStep(own.version, 0, True, "")]).encode()
        state, outcome = json.loads(self._learner.broadcast_bytes(message))
        for name, value in state.items():
            setattr(self, name, value)
        return LastStep(*outcome)


def _give_up(error: RuntimeError) -> None:
    """Do not recover, because a learner is replaced as a whole."""
    raise error
