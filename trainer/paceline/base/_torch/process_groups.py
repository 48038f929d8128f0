"""Private APIs and patches of torch.distributed, for rebuilding a ring and for the processes within a pod."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from paceline.base._torch import compat
from paceline.base._torch import device as devices
from paceline_core.errors import UsageError

C10D = "torch.distributed.distributed_c10d"
GROUP_COUNT = f"{C10D}:_world.group_count"
REBUILD_APIS = (GROUP_COUNT, f"{C10D}:_world.pg_map", f"{C10D}:ProcessGroup._get_sequence_number_for_group")
SET_TIMEOUT = "torch.distributed:set_timeout"
DEFAULT_TIMEOUT = f"{C10D}:_get_default_timeout"  # The start-up hooks replace it.
NCCL2 = f"{C10D}:ProcessGroupNCCL2"
LAZY_INIT = "TORCH_GLOO_LAZY_INIT"


def can_rebuild() -> bool:
    """Return True if this torch lets a ring be rebuilt in place, and warn once if it does not."""
    return all(compat.optional(name, "a lost worker restarts the whole training") is not None for name in REBUILD_APIS)


def check_default_timeout() -> None:
    """Warn once if the start-up hooks could not raise torch's default timeouts above the stall limit."""
    compat.optional(DEFAULT_TIMEOUT, "a collective may time out before the worker that hangs is named")


def group_count() -> int:
    """Return the number of process groups, including the default group."""
    return len(dist.distributed_c10d._world.pg_map)


def default_group_was_used() -> bool:
    """Return True if a collective has run on the default group. Paceline's own collectives use other groups."""
    group: Any = dist.group.WORLD
    return bool(group._get_sequence_number_for_group())


def first_timeout(connect_timeout: timedelta, timeout: timedelta) -> timedelta:
    """Return the timeout to create a group with, which is `connect_timeout` only if it can be raised afterwards.

    In torch 2.8, gloo's collectives keep the timeout that their group was created with, whatever is set later.
    """
    setter = compat.recent(SET_TIMEOUT, "a worker that dies while a ring is rebuilt holds up the others for longer")
    return timeout if setter is None else connect_timeout


def set_timeout(timeout: timedelta, group: Any = None) -> None:
    """Set the timeout of a group that was created with `first_timeout`, unless it has that timeout already."""
    if (setter := compat.find(SET_TIMEOUT)) is not None:
        setter(timeout, group)


class DefaultGroup:
    """torch's default process group, which is initialized again for each generation of a ring."""

    def __init__(self) -> None:
        self._torch_excepthook: Any = None
        self._previous_excepthook: Any = None

    def initialize(
        self, backend: str, store: Any, rank: int, size: int, timeout: timedelta, device: torch.device
    ) -> None:
        """Call init_process_group, after resetting the state that earlier calls have left in torch."""
        if compat.find(GROUP_COUNT) is not None:
            dist.distributed_c10d._world.group_count = 0  # It is part of the store keys, and counts failed attempts.
        if sys.excepthook is self._torch_excepthook:  # Each call wraps the hook, so undo the previous one.
            sys.excepthook = self._previous_excepthook
        self._previous_excepthook = sys.excepthook
        # NCCL would otherwise bind the group to the GPU of the local rank, which need not be the model's.
        bound = device if backend == "nccl" else None
        dist.init_process_group(backend, store=store, rank=rank, world_size=size, timeout=timeout, device_id=bound)
        self._torch_excepthook = sys.excepthook


@contextmanager
def lazy_connections() -> Iterator[None]:
    """Make gloo groups that are created in this context connect only when they first send."""
    previous = os.environ.get(LAZY_INIT)
    os.environ[LAZY_INIT] = "1"
    try:
        yield
    finally:
        if previous is None:
            del os.environ[LAZY_INIT]
        else:
            os.environ[LAZY_INIT] = previous


def gloo_group(store: Any, rank: int, size: int, host: str, connect_timeout: timedelta, timeout: timedelta) -> Any:
    """Create a gloo group that listens on `host` and is not registered with torch.distributed."""
    feature = "averaging gradients within a pod"
    options = compat.required(f"{C10D}:ProcessGroupGloo._Options", feature)()
    gloo: Any = dist.distributed_c10d.ProcessGroupGloo
    with compat.required_layout("ProcessGroupGloo", feature):
        options._devices = [gloo.create_device(hostname=host)]
        options._timeout = first_timeout(connect_timeout, timeout)
        group = gloo(store, rank, size, options)
        group._set_default_timeout(timeout)
    return group


def unregistered_group(store: Any, rank: int, size: int, connect_timeout: timedelta, timeout: timedelta) -> Any:
    """Create a gloo group that does not depend on torch's default group."""
    group: Any = dist.distributed_c10d.ProcessGroupGloo(store, rank, size, first_timeout(connect_timeout, timeout))
    with compat.required_layout("ProcessGroupGloo", "all-reduce"):
        group._set_default_timeout(timeout)
    return group


def accelerator_group(backend: str, store: Any, rank: int, size: int, timeout: timedelta, device: torch.device) -> Any:
    """Create a group of an accelerator's backend, such as NCCL, that is not registered with torch.distributed."""
    with devices.module(device).device(device):
        built_in = getattr(dist, f"ProcessGroup{backend.upper()}", None)
        if built_in is not None:
            options = built_in.Options()
            with compat.required_layout("process group options", f"the backend {backend}"):
                options._timeout = timeout
            # This implementation ignores the current device, and by default takes the GPU with the rank's index.
            binding = {"device_id": device} if built_in is compat.find(NCCL2) else {}
            return built_in(store, rank, size, options, **binding)
        plugin = compat.required(f"{C10D}:Backend._plugins", f"the backend {backend}").get(backend.upper())
        if plugin is None or plugin.extended_api:
            raise UsageError(
                f"Paceline cannot create a process group of the backend {backend} beside the default group"
            )
        return plugin.creator_fn(store, rank, size, timeout)
