"""Collectives on the device: `simccl`, which behaves like NCCL, and gloo's support for device tensors."""

import atexit
import os
import resource
import sys
import time
from functools import wraps

import torch
import torch.distributed as dist

from torch_sim import module
from torch_sim.memory import CPU, DEVICE_TYPE, alias, is_on_device
from torch_sim.timeline import Stream, clock, current_stream

BACKEND = "simccl"
_open_groups = set()
_wait = dist.Work.wait  # Paceline later wraps this method, to time the script's waits.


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
        clock.advance(current_stream().submit().computed())
        return method(group, _on_host(tensors), *arguments, **options)

    return call


def _on_host(value):
    if isinstance(value, list):
        return [_on_host(each) for each in value]
    if not is_on_device(value):
        raise RuntimeError(f"No backend type associated with device type {value.device.type}")
    return alias(value)


class Collective(dist.Work):
    """One operation. It starts when the last rank's stream reaches it, and `wait` blocks a stream but not the host."""

    def __init__(self, end, tensors):
        super().__init__()
        self._end = end
        self._tensors = tensors

    def is_completed(self):
        return self._end.time is not None

    def wait(self, timeout=None):
        current_stream().submit(after=self._end)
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
    """A process group that accepts only device tensors, and runs its collectives in a stream of its own."""

    def __init__(self, store, rank, size, timeout):
        super().__init__(rank, size)
        self._gloo = dist.ProcessGroupGloo(store, rank, size, timeout)
        self._stream = Stream()
        self._seconds = timeout.total_seconds()
        self._name = ""
        _refuse_shared_devices(store, rank, size)
        _open_groups.add(id(self))

    def shutdown(self):
        self._stream.submit().computed()
        _open_groups.discard(id(self))

    def getBackendName(self):
        return BACKEND

    def getGroupName(self):
        return self._name

    def setGroupName(self, name):
        self._name = name

    def allreduce(self, tensors, options=dist.ReduceOp.SUM, timeout=None):
        return self._start(self._reduce, [tensors], getattr(options, "reduceOp", options))

    def broadcast(self, tensors, options=0):
        tensor = tensors[0] if isinstance(tensors, list) else tensors
        return self._start(self._gloo.broadcast, [tensor], getattr(options, "rootRank", options))

    def allgather(self, outputs, inputs, options=None):
        return self._start(self._gloo.allgather, [outputs, inputs])

    def all_gather_single(self, output, tensor, options=None):
        return self.all_gather_single_coalesced([output], [tensor])

    def all_gather_single_coalesced(self, outputs, tensors, options=None):
        return self._start(self._gather, [outputs, tensors])

    def reduce_scatter_single(self, output, tensor, options):
        return self.reduce_scatter_single_coalesced([output], [tensor], options)

    def reduce_scatter_single_coalesced(self, outputs, tensors, options):
        return self._start(self._reduce_scatter, [outputs, tensors], options.reduceOp)

    def all_to_all_single(self, output, tensor, receives, sends, options=None):
        return self._start(self._gloo.alltoall_base, [output, tensor], receives, sends)

    alltoall_base = all_to_all_single

    def barrier(self, opts=None):
        work = self.allreduce([torch.zeros(1, device=DEVICE_TYPE)])
        work.wait()
        current_stream().synchronize()
        return work

    def _reduce(self, tensors, operation):
        is_mean = operation == dist.ReduceOp.AVG
        _wait(self._gloo.allreduce(tensors, dist.ReduceOp.SUM if is_mean else operation))
        if is_mean:
            tensors[0].div_(self.size())

    def _gather(self, outputs, tensors):
        for output, tensor in zip(outputs, tensors, strict=True):
            _wait(self._gloo.allgather([list(output.view(self.size(), -1))], [tensor.flatten().clone()]))

    def _reduce_scatter(self, outputs, tensors, operation):
        for output, tensor in zip(outputs, tensors, strict=True):
            self._reduce([total := tensor.clone()], operation)
            output.copy_(total.view(self.size(), *output.shape)[self.rank()])

    def _start(self, operation, tensors, *options):
        arguments = (*_on_host(tensors), *options)
        end = self._stream.submit(
            lambda: self._run(operation, arguments), module.collective_seconds, current_stream().submit(), blocks=True
        )
        return Collective(end, tensors[0])

    def _run(self, operation, arguments):
        """Run a collective. If a peer is dead or late, stay silent until the timeout, and then abort the process."""
        deadline = time.monotonic() + self._seconds
        start = torch.tensor([self._stream.free_at], dtype=torch.float64, device=CPU)
        try:
            latest = self._gloo.allreduce([start], dist.ReduceOp.MAX)
            if work := operation(*arguments):
                _wait(work)
            _wait(latest)
        except RuntimeError:
            time.sleep(max(0.0, deadline - time.monotonic()))
            print(f"simccl: Watchdog caught collective operation timeout after {self._seconds} s", file=sys.stderr)
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            os.abort()
        self._stream.free_at = start.item()


def _refuse_shared_devices(store, rank, size):
    """Raise NCCL's error if two ranks of a host have one device. Without CUDA_VISIBLE_DEVICES, each process has its own."""
    own = os.environ.get("CUDA_VISIBLE_DEVICES", "").partition(",")[0]
    if own:
        store.set(f"device-{rank}", f"{os.environ.get('NCCL_HOSTID')}/{own}")
        if len({store.get(f"device-{other}") for other in range(size)}) < size:
            raise RuntimeError("NCCL error: invalid usage. Duplicate GPU detected: two ranks are on one device")
