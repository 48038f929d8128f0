"""Decide which threads of an idle rank show work by their CPU time, as opposed to spinning while they wait."""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress

from paceline.diagnosis._torch.thread_stacks import Frame
from paceline.diagnosis.stalls import own_stacks
from paceline.diagnosis.stalls.activity import Threads

# The modules in which a thread blocks on a connection.
NETWORK_CALLS = ("/socket.py", "/ssl.py", "/http/client.py", "/selectors.py", "/httpcore/_backends/sync.py")
FUTURES = "/concurrent/futures/_base.py"


def of_this_process(frames: Mapping[int, Sequence[Frame]], training: int, waits: bool, uses_device: bool) -> Threads:
    """Return this process's threads, given their stacks by Python's identifiers.

    `waits` means that the training thread waits for a collective or the device, or may do so. With a device, only
    Python's threads count, because NCCL's own spin while any collective is unfinished.
    """
    ids = {each.ident: each.native_id for each in threading.enumerate() if each.ident and each.native_id}
    ids[threading.main_thread().ident or 0] = os.getpid()  # In a fork, Python may still have the parent's ID.
    is_transferring = any(file.endswith(NETWORK_CALLS) for file, _, _ in frames.get(training, ())[:1])
    awaits_pool = any(file.endswith(FUTURES) for file, _, _ in frames.get(training, ())[:3])
    if waits:
        return Threads(ids.get(training), (), is_transferring)
    computing = set(ids.values())
    with suppress(OSError):
        computing |= set() if uses_device else set(map(int, os.listdir("/proc/self/task")))
    own = (thread for thread, stack in frames.items() if thread != training and own_stacks.is_paceline(stack))
    return Threads(ids.get(training), computing - {ids.get(thread) for thread in own}, is_transferring, awaits_pool)


def of_frozen_process(pid: int, frames: Sequence[Frame]) -> Threads:
    """Return the threads of another process, whose main thread holds the GIL in a call with these frames."""
    return Threads(pid, (pid,) if own_stacks.is_waiting(frames, has_hidden_waits=True) is False else ())
