"""Show torch's flight recorder the collectives of groups that are not registered with torch.distributed.

torch attaches the recorder in `_new_process_group_helper`, which a group beside the script's own default group never
passes through. The hook needs a ProcessGroup, so the bare backend is wrapped in one, as torch does in
https://github.com/pytorch/pytorch/blob/main/torch/distributed/distributed_c10d.py.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from paceline.base._torch import compat
from paceline.base._torch.device import GLOO

HOOK = "torch._C._distributed_c10d:FlightRecorderHook"
LOSS = "a hang is explained without the ring's latest collectives"


class RecordedGroup(NamedTuple):
    """A process group with its backend's name, its ranks, and the hook that records its collectives."""

    group: Any
    backend: str
    ranks: Sequence[int]
    hook: Any


_recorded: list[RecordedGroup] = []


def record(made: Any, backend: str, name: str, store: Any, ranks: Sequence[int], device: torch.device) -> Any:
    """Return a recorded group that uses the backend object `made`, or `made` itself if this torch cannot record it."""
    hook = compat.recent(HOOK, LOSS)
    if hook is None or isinstance(made, dist.ProcessGroup):  # torch does not record a plugin's own ProcessGroup either.
        return made
    try:
        group: Any = dist.ProcessGroup(store, made.rank(), made.size())
        kind = dist.Backend.backend_type_map.get(backend, dist.ProcessGroup.BackendType.CUSTOM)
        group._set_default_backend(kind)
        group.bound_device_id = made.bound_device_id  # Registering would otherwise unbind the backend.
        for device_type in {device.type, "cpu"} if backend == GLOO else {device.type}:
            group._register_backend(torch.device(device_type), kind, made)
        group._set_group_name(name)
        _recorded.append(RecordedGroup(group, backend, ranks, hook.attach(group, ranks)))
    except (AttributeError, TypeError):
        compat.warn_missing(f"usable {HOOK}", LOSS)
        return made
    return group


def current() -> list[RecordedGroup]:
    """Return the process groups whose collectives are being recorded. Any thread may call this."""
    return list(_recorded)


def stop() -> None:
    """Stop recording, and release the groups."""
    while _recorded:
        _recorded.pop().hook.remove()  # A hook that is only dropped may be destroyed in the backend's own thread.
