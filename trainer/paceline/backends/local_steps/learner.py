"""The processes of one worker pod as one learner: a ring inside, one voice outside.

Each process computes with its own share of the data, and their gradients are averaged before each step, so that all
make the same. The first of them, the *voice*, exchanges with the servers what these steps changed, and tells the others
what came of it. What depends on the clock, or on what servers have said, is decided by the voice for all.
"""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import ReduceOp
from torch.distributed.distributed_c10d import PrefixStore

from paceline._torch.process_groups import gloo_group, nccl_group
from paceline._torch.tensor_watcher import Changed
from paceline.backends.all_reduce.buffer_broadcast import Buffers
from paceline.backends.all_reduce.direct_sum import connect
from paceline.backends.all_reduce.reducer import Reducer, Waits
from paceline.backends.all_reduce.ring_optimizer import spread, with_sparse_gradients
from paceline.backends.parameter_server.client.exchange import BegunPush, Exchange
from paceline.backends.parameter_server.client.untrained_changes import UntrainedChanges
from paceline.control.collectives.rendezvous_store import RendezvousStore
from paceline.recovery.ring.process_group import RingGroup
from paceline.telemetry.worker.step_metrics import LastStep
from paceline_core.launch import Launch

HERE = "127.0.0.1"  # the processes of a pod share its network
LONG = timedelta(days=365)  # for what the voice may have to wait for; when it is lost its connections end
CPU = torch.device("cpu")
TOLD = ("number", "version", "reached", "local_steps", "save_asked", "save_last", "begins_anew")  # of an exchange


class Learner:
    """One process's place among them. Raises PeerLost, and RuntimeError of torch.distributed, when another is lost."""

    def __init__(self, launch: Launch, model: torch.nn.Module, parameters: Sequence[torch.Tensor]) -> None:
        number, self._rank = divmod(launch.ordinal, launch.spec.knobs.learner)
        self._launch, self.is_voice, self._limit = launch, self._rank == 0, timedelta(seconds=launch.step_limit)
        self._keys = RendezvousStore(launch)  # held here, for torch does not hold what is of Python in it
        self._store = PrefixStore(f"learner-{number}/{launch.incarnation}", self._keys)
        size = launch.spec.knobs.learner
        connect_timeout = timedelta(seconds=launch.start_limit)
        self._group = gloo_group(self._store, self._rank, size, HERE, connect_timeout, LONG)
        self._model, self._parameters, self._sparse = model, parameters, with_sparse_gradients(model)
        devices = {parameter.device for parameter in parameters}
        by_nccl = not launch.shares_gpu and not self._sparse and [it.type for it in devices] == ["cuda"]
        if by_nccl:
            group = nccl_group(PrefixStore("gradients", self._store), self._rank, size, self._limit)
            self._gradients = _Gradients(group, _give_up, self._limit)
        else:
            self._gradients = _Gradients(self._group, _give_up, self._limit)
            self._gradients.star = connect(self._rank, size, HERE, self._store, "first", connect_timeout, self._limit)

    def reducer(self, names: Sequence[str], waits: Waits) -> Reducer:
        """What averages the gradients."""
        gradients, most_bytes = self._launch.spec.gradients, int(self._launch.spec.gradients.bucket_mib * (1 << 20))
        return Reducer(self._parameters, names, self._sparse, self._gradients, waits, most_bytes, gradients.overlap)

    def buffers(self) -> Buffers:
        """What gives every process the voice's buffers."""
        return Buffers(self._model, self._gradients, self._parameters[0].device)

    def decide(self, ask: Callable[[], int]) -> int:
        """A number that the voice gives for all."""
        told = torch.tensor([ask() if self.is_voice else 0], dtype=torch.int64, device=CPU)
        self._group.broadcast(told, 0).wait()
        return int(told.item())

    def tell(self, data: bytes) -> bytes:
        """Bytes that the voice has, for all."""
        told = torch.frombuffer(bytearray(data), dtype=torch.uint8) if self.is_voice and data else None
        length = self.decide(lambda: len(data))
        if not length:
            return b""
        room = torch.empty(length, dtype=torch.uint8, device=CPU) if told is None else told
        self._group.broadcast(room, 0).wait()
        return room.numpy().tobytes()

    def spread(self, tensors: Sequence[torch.Tensor]) -> None:
        """Give every process the values that the voice has."""
        spread(tensors, self._group, CPU)

    def total(self, value: float) -> float:
        """The sum of what each process gives."""
        total = torch.tensor([value], dtype=torch.float64, device=CPU)
        self._group.allreduce([total]).wait()
        return float(total.item())


class _Gradients(RingGroup):
    """Who computes no gradient for as long as others wait for one is taken for lost, as in a ring."""

    def allreduce(self, tensors: list[torch.Tensor], *how: Any) -> Any:
        """Begin to reduce them over all processes."""
        return super().allreduce(tensors, *(how or (ReduceOp.SUM,)), self.limit)


class LearnerGradients:
    """The gradients of one model, averaged over a learner's processes; none while it is `paused`, or `repeats`.

    With them travel the voice's buffers.
    """

    def __init__(self, reducer: Reducer, buffers: Buffers) -> None:
        self._reducer, self._seen, self._buffers = reducer, reducer.passes, buffers
        self._paused = self._repeats = False

    @property
    def paused(self) -> bool:
        """Whether gradients are accumulated."""
        return self._paused

    @paused.setter
    def paused(self, paused: bool) -> None:
        self._paused = paused
        self._reducer.paused = paused or self._repeats

    @property
    def repeats(self) -> bool:
        """Whether the steps that are made do not count."""
        return self._repeats

    @repeats.setter
    def repeats(self, repeats: bool) -> None:
        if self._repeats and not repeats:
            self._reducer.forget()
        self._repeats = repeats
        self._reducer.paused = repeats or self._paused

    def expect(self) -> None:
        """A backward pass has begun."""
        self._reducer.expect()

    def settle(self) -> None:
        """Before a step: average what is not averaged."""
        if self._repeats:
            return
        self._seen = self._reducer.settle(self._seen)
        if self._buffers:
            self._buffers.begin()
            self._buffers.end()


class LearnerExchange:
    """Stands where an Exchange does, in every process of a learner: the voice has one, and tells what comes of it.

    `merged` are the tensors that it exchanges; `make` makes the exchange.
    """

    version: int
    reached: int
    local_steps: int
    save_asked: int
    save_last: bool
    begins_anew: bool

    def __init__(
        self,
        learner: Learner,
        merged: Sequence[torch.Tensor],
        make: Callable[[], Exchange],
        untrained: UntrainedChanges,
    ) -> None:
        self._learner, self._merged = learner, merged
        self._own = make() if learner.is_voice else None
        self.untrained = untrained if self._own is None else self._own.untrained
        self._take_what_came()

    @property
    def number(self) -> int:
        """Of the last exchange."""
        return self._number

    @number.setter
    def number(self, number: int) -> None:
        self._number = number
        if self._own is not None:
            self._own.number = number

    @property
    def traffic(self) -> tuple[int, int]:
        """Payload bytes that this process has exchanged with the servers."""
        return (0, 0) if self._own is None else self._own.traffic

    def step(self, said: Mapping[str, Any], changed: Changed) -> LastStep:
        """Exchange, and take over what came of it."""
        return self._take_what_came(None if self._own is None else self._own.step(said, changed))

    def push(self, said: Mapping[str, Any]) -> BegunPush:
        """Begin an exchange, in which the samples of all processes count."""
        weight = self._learner.total(said["weight"])
        if self._own is None:
            return BegunPush((), Changed([], []), time.perf_counter())
        return self._own.push({**said, "weight": weight})

    def take(self, push: BegunPush) -> LastStep:
        """Take over what came of it."""
        return self._take_what_came(None if self._own is None else self._own.take(push))

    def takes_place(self, number: int, reached: int) -> None:
        """This learner goes on where another was."""
        if self._own is not None:
            self._own.takes_place(number, reached)
        self._take_what_came()

    def take_anew(self) -> None:
        """Take parameters and buffers as they are on the servers."""
        if self._own is not None:
            self._own.take_anew()
        self._take_what_came()

    def leave(self, changed: Changed | None = None) -> None:
        """Leave the servers."""
        if self._own is not None:
            self._own.leave(changed)

    def _take_what_came(self, last: LastStep | None = None) -> LastStep:
        own, told = self._own, b""
        if own is not None:
            state = {name: getattr(own, name) for name in TOLD}
            told = json.dumps([state, last or LastStep(own.version, 0, True, "")]).encode()
        state, came = json.loads(self._learner.tell(told))
        for name, value in state.items():
            setattr(self, name, value)
        self._learner.spread(self._merged)
        return LastStep(*came)


def _give_up(error: RuntimeError) -> None:
    """A learner is lost as a whole."""
    raise error
