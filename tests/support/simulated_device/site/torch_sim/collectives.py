"""Collectives on the device: `simccl`, which behaves like NCCL, and gloo's support for device tensors."""

import atexit
import sys
import threading
from functools import wraps

import torch
import torch.distributed as dist

from torch_sim import module
from torch_sim.memory import CPU, DEVICE_TYPE, alias, is_on_device
from torch_sim.timeline import clock, current_stream

BACKEND = "simccl"
_open_groups = set()


def register():
    atexit.register(_warn_about_open_groups)
    dist.Backend.register_backend(BACKEND, Group, devices=[DEVICE_TYPE])
    for owner in (dist.ProcessGroup, torch._C._distributed_c10d.Backend):
        for name in ("allreduce", "broadcast"):
            setattr(owner, name, _through_host(getattr(owner, name)))


def _warn_about_open_groups():
    if _open_groups:
        print("WARNING: a simccl group was not shut down before program exit", file=sys.stderr)


def _through_host(method):
    """Let gloo take device tensors, for which it waits, as it does with CUDA's."""

    @wraps(method)
    def call(group, tensors, *arguments, **options):
        if not is_on_device(tensors[0] if isinstance(tensors, list) else tensors):
            return method(group, tensors, *arguments, **options)
        clock.advance(current_stream().run())
        return method(group, _on_host(tensors, keep=True), *arguments, **options)

    return call


def _on_host(value, keep=False):
    if isinstance(value, list):
        return [_on_host(each, keep) for each in value]
    if not is_on_device(value):
        raise RuntimeError(f"No backend type associated with device type {value.device.type}")
    host = alias(value)
    if keep:
        host.untyped_storage().owner = value
    return host


class Collective(dist.Work):
    """One operation. It starts when the last rank's stream reaches it, and `wait` blocks a stream but not the host."""

    def __init__(self, group, tensors, start):
        super().__init__()
        self._group = group
        self._tensors = tensors
        self._start = torch.tensor([current_stream().run()], dtype=torch.float64, device=CPU)
        self._works = [start(), group.gloo.allreduce([self._start], dist.ReduceOp.MAX)]
        self._previous = group.last
        self._end = None
        group.last = self

    def finish(self):
        """Block until all ranks have started it, and return its end on the virtual clock."""
        for work in self._works:
            work.wait()
        previous = self._previous
        after = previous.finish() if previous else 0.0
        with self._group.lock:
            if self._end is None:
                self._end = max(self._start.item(), after) + module.collective_seconds
                self._previous = self._tensors = None
        return self._end

    def is_completed(self):
        return all(work.is_completed() for work in self._works)

    def wait(self, timeout=None):
        current_stream().blocked_by += (self,)
        return True

    def get_future(self):
        """Return a completed future, as NCCL does. DDP waits for it when the backward pass ends."""
        future = torch.futures.Future()
        future.set_result(self._tensors)
        if torch._C._current_graph_task_id() < 0:
            self.wait()
        else:
            torch.autograd.Variable._execution_engine.queue_callback(self.wait)
        return future


class Group(dist.ProcessGroup):
    """A process group that accepts only device tensors."""

    def __init__(self, store, rank, size, timeout):
        super().__init__(rank, size)
        self.gloo = dist.ProcessGroupGloo(store, rank, size, timeout)
        self.lock = threading.Lock()
        self.last = None
        self._name = ""
        _open_groups.add(id(self))

    def shutdown(self):
        _open_groups.discard(id(self))

    def getBackendName(self):
        return BACKEND

    def getGroupName(self):
        return self._name

    def setGroupName(self, name):
        self._name = name

    def allreduce(self, tensors, options=dist.ReduceOp.SUM, timeout=None):
        return self._start("allreduce", [tensors], getattr(options, "reduceOp", options))

    def broadcast(self, tensors, options=0):
        tensor = tensors[0] if isinstance(tensors, list) else tensors
        return self._start("broadcast", [tensor], getattr(options, "rootRank", options))

    def allgather(self, outputs, inputs, options=None):
        return self._start("allgather", [outputs, inputs])

    def barrier(self, opts=None):
        self.gloo.barrier().wait()
        return self.allreduce([torch.zeros(1, device=DEVICE_TYPE)])

    def _start(self, name, tensors, *options):
        return Collective(self, tensors[0], lambda: getattr(self.gloo, name)(*_on_host(tensors, keep=True), *options))
