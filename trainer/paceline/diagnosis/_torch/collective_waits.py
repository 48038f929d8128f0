"""Observe where a script blocks on a collective, and whether it communicates at all.

A process group's public hooks report when a collective is issued, but not how long the caller then blocks. The methods
through which Python code blocks are therefore wrapped, as is the one through which FSDP2 makes a stream wait.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any

import torch
import torch.distributed as dist

from paceline.base._torch import compat
from paceline.base._torch.fail_safe import fail_safe
from paceline.base._torch.module_hooks import outside_compiler, skip_frames
from paceline.base._torch.process_groups import C10D
from paceline.base._torch.sharding import COLLECTIVE_COUNT

# The blocking functions. FSDP2 and plain collectives use the first. DTensor and other functional collectives
# use the operator, also in backward passes and compiled graphs; no graph depends on its `_op`.
WAITS = (
    "torch.distributed:Work.wait",
    "torch:ops._c10d_functional.wait_tensor._op",
    "torch:ops._c10d_functional.wait_tensor.default._op",
)
NEWER_WAITS = ("torch:ops._c10d_functional.wait_tensors._op", "torch:ops._c10d_functional.wait_tensors.default._op")
SYNC_BUFFERS = "torch.nn.parallel:DistributedDataParallel._sync_buffers"  # It precedes each forward pass.
COLLECTIVE = re.compile("_?(all_?(reduce|gather|to)|reduce|broadcast|gather|scatter|barrier|end_coalescing)")
ON_DEVICE = ("nccl", "xccl")
GROUPS = f"{C10D}:_world"
UNCOUNTED = "collectives are not counted, and a hang may be explained wrongly"


@fail_safe("waits for collectives")
def observe(begin: Callable[[Any], bool | None], end: Callable[..., None]) -> None:
    """Call `begin(arguments)` before each wait for a collective, and `end` after it if `begin` returned True.

    For DDP's own wait, `end` gets the argument False.
    """
    if (method := compat.optional(SYNC_BUFFERS, "waits for DDP's buffers are not measured")) is not None:
        wrapper: Any = torch.nn.parallel.DistributedDataParallel
        wrapper._sync_buffers = _observed(method, begin, lambda: end(False))
    for name in (*WAITS, *NEWER_WAITS):
        look_up = compat.optional if name in WAITS else compat.recent
        if (method := look_up(name, "waits in FSDP and tensor parallelism are not measured")) is not None:
            owner, _, attribute = name.rpartition(".")
            setattr(compat.find(owner), attribute, _observed(method, begin, end))


@fail_safe("waits of streams")
def observe_streams(stream_class: Any, begin: Callable[[Any], bool | None], end: Callable[[], None]) -> None:
    """Call `begin((stream, ...))` before each `wait_event` of a stream, and `end` after it if `begin` returned True."""
    with suppress(TypeError):  # The class of another vendor may be closed to changes.
        stream_class.wait_event = _observed(stream_class.wait_event, begin, end)


def _observed(
    method: Callable[..., Any], begin: Callable[[Any], bool | None], end: Callable[[], None]
) -> Callable[..., Any]:
    begin = outside_compiler(begin)
    end = outside_compiler(end)

    @wraps(method)
    def wait(*arguments: Any, **keywords: Any) -> Any:
        if compat.is_compiling():
            return method(*arguments, **keywords)
        is_timed = begin(arguments)
        try:
            return method(*arguments, **keywords)
        except BaseException as error:
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next  # As it is without this frame.
            raise
        finally:
            if is_timed:
                end()

    skip_frames(wait)
    return wait


@fail_safe("the number of collectives")
def operation_count() -> int | None:
    """Return the number of operations that all process groups have issued, or None if a group does not count them."""
    if all(compat.optional(name, UNCOUNTED) is not None for name in (f"{GROUPS}.pg_map", COLLECTIVE_COUNT)):
        with suppress(AttributeError, RuntimeError):
            return sum(int(group._get_sequence_number_for_group()) for group in groups())
    return None


def is_on_device(backends: str) -> bool:
    """Return True if a group with these backends runs collectives on a device, where any read may wait for them."""
    return any(name in backends for name in ON_DEVICE)


def has_group_on_device() -> bool:
    """Return True if any of the script's process groups runs its collectives on a device."""
    with suppress(KeyError, RuntimeError, ValueError):  # One has just been destroyed.
        return any(is_on_device(str(dist.get_backend_config(group))) for group in groups())
    return False


def timeout_seconds() -> float | None:
    """Return the timeout of the default group's collectives, which may be torch's default, or None if unknown."""
    with suppress(AttributeError, RuntimeError, ValueError):  # There is no group, or its backend has no options.
        group: Any = dist.group.WORLD
        # torch 2.0 does not list a group's devices, but the group itself has the timeout.
        owner = group._get_backend(group._device_types[0]) if hasattr(group, "_device_types") else group
        return float(owner.options._timeout.total_seconds())
    return None


def group_name(group: Any) -> str:
    """Return the name that a group has on all its ranks. Old releases of torch keep it in a table."""
    return str(group.group_name if hasattr(group, "group_name") else compat.find(GROUPS).pg_names[group])


def groups() -> list[Any]:
    """Return this process's groups."""
    return list(getattr(compat.find(GROUPS), "pg_map", ()))
