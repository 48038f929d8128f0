"""A ring of workers in threads of this process, over real gloo on the loopback interface."""

import copy
import os
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from paceline.base.parameters import trained_parameters
from paceline.diagnosis.probe.injected_delay import InjectedDelay
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.probe.phase_hooks import PhaseHooks
from paceline.diagnosis.probe.wait_time import Waiting
from paceline.training.backends.all_reduce.bucket_policy import BucketPolicy
from paceline.training.backends.all_reduce.direct_sum import connect
from paceline.training.backends.all_reduce.process_group import RingGroup
from paceline.training.backends.all_reduce.ring_links import connect_links
from paceline.training.backends.all_reduce.ring_optimizer import RingOptimizer
from paceline.training.backends.all_reduce.stream_ring import StreamRing
from paceline.training.model.description import describe
from paceline_core.spec import Gradients

LIMIT_SECONDS = 20.0
_seeding = threading.Lock()


def seeded(seed: int, build: Callable[[], Any]) -> Any:
    """Call `build` with this seed, under a lock because all threads share the generator."""
    with _seeding:
        torch.manual_seed(seed)
        return build()


class Worker:
    """A ring worker whose `distribute` mirrors paceline.distribute() with topology AllReduce."""

    def __init__(self, rank: int, group: Any, gradients: Gradients) -> None:
        self.rank, self.group, self._gradients = rank, group, gradients
        self.pairs: list[RingOptimizer] = []
        self.updates = 0
        self._known: dict[torch.Tensor, Any] = {}
        self.clock = PhaseClock()

    def distribute(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> RingOptimizer:
        names = [info.name for info in describe(model, optimizer).parameters]
        phase_hooks = PhaseHooks(
            model, trained_parameters(optimizer)[0].device, self.clock, InjectedDelay(None), self._begins(model)
        )
        policy = BucketPolicy.of(self._gradients, self.group.size())
        ring_optimizer = RingOptimizer(
            model, optimizer, names, self._known, self.group, self._gradients, policy, self, Waiting(phase_hooks)
        )
        self.pairs.append(ring_optimizer)
        return ring_optimizer

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        reducers = [r for pair in self.pairs for r in pair.reducers]
        for each in reducers:
            each.pause(True)
        yield
        for each in reducers:
            each.pause(False)

    def before_update(self, pair: RingOptimizer) -> None:
        pass

    def not_finite(self, pair: RingOptimizer, name: str, own: str | None) -> None:
        """Skip the update."""

    def after_update(self, pair: RingOptimizer, skipped: bool) -> None:
        self.updates += 1

    def _begins(self, model: torch.nn.Module) -> Callable[[], None]:
        def begins() -> None:
            for reducer in (r for pair in self.pairs if pair.model is model for r in pair.reducers):
                reducer.expect()

        return begins


def together(
    work: Callable[[Worker], Any],
    folder: Path,
    workers: int = 2,
    bucket_mib: float = 0.001,
    streams: bool = True,
    **gradients: Any,
) -> list[Any]:
    """Run `work` on each worker and return the results; buckets are small so that there are several."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    file = str(folder / uuid.uuid4().hex)
    found: list[Any] = [None] * workers
    errors: list[BaseException] = []

    def one(rank: int) -> None:
        try:
            store, limit = dist.FileStore(file, workers), timedelta(seconds=LIMIT_SECONDS)
            group = dist.ProcessGroupGloo(store, rank, workers, limit)
            ring = RingGroup(group, _raised, limit, lambda: False)
            ring.star = connect(rank, workers, "127.0.0.1", store, "first", limit, limit)
            if streams and workers > 1:
                links = connect_links(rank, workers, "127.0.0.1", store, "stream", limit, limit)
                ring.stream = StreamRing(links, rank, workers)
            try:
                found[rank] = work(Worker(rank, ring, Gradients(bucketMib=bucket_mib, **gradients)))
            finally:
                ring.end_stream()
                ring.star.close()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=one, args=(rank,)) for rank in range(workers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(6 * LIMIT_SECONDS)  # The whole work; each collective has LIMIT_SECONDS.
    if errors:
        raise errors[0]
    assert not any(thread.is_alive() for thread in threads), "a worker hangs"
    return found


def _raised(error: RuntimeError) -> None:
    raise error


def weights(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {name: tensor.detach().clone() for name, tensor in model.state_dict().items()}


def by_one(make: Callable[[], Any], step: Callable[..., None], steps: int, workers: int) -> dict[str, torch.Tensor]:
    """Return reference weights from one process that averages the gradients of `step(model, rank, number)`.

    Each worker's forward pass runs on its own copy of the model, and worker 0's buffers are kept.
    """
    model, optimizer = make()
    for number in range(steps):
        copies = [copy.deepcopy(model) for _ in range(workers)]
        for rank, each in enumerate(copies):
            each.zero_grad()
            step(each, rank, number)
        for index, parameter in enumerate(model.parameters()):
            gradients = [list(c.parameters())[index].grad for c in copies]
            known = [g for g in gradients if g is not None]
            parameter.grad = None
            if known:
                total = known[0].clone()
                for each in known[1:]:
                    total = total + each
                parameter.grad = total / workers
        for buffer, new in zip(model.buffers(), copies[0].buffers(), strict=True):
            buffer.copy_(new)
        optimizer.step()
    return weights(model)
