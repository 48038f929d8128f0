"""Check a script that counts or starts its own processes against the workers that Paceline has started."""

import os
from multiprocessing import parent_process
from typing import Any

import torch.distributed as dist

from paceline.training.control.collectives.rendezvous_store import RendezvousStore
from paceline.training.control.collectives.store_client import StoreClient
from paceline_core.errors import UsageError
from paceline_core.lifecycle.launch import PREFIX, ProcessSettings

JOINED = PREFIX + "JOINED"
ONE_PROCESS_EACH = (
    "Paceline starts one process per rank, so remove torch.multiprocessing.spawn() and call its function directly, "
    'with the rank int(os.environ["RANK"]) and init_process_group() without an address, rank or world_size; '
    "workers.replicas and workers.processesPerReplica set the number of processes"
)
OWN_GROUP = (
    "the script's child processes form a process group at an address of their own, which the other workers do not "
    f"join. If they train the model: {ONE_PROCESS_EACH}"
)
_stores: list[RendezvousStore] = []  # torch keeps no reference to the Python part of a store.


def refuse_second_process(launch: ProcessSettings, store: StoreClient) -> None:
    """Raise UsageError if several child processes of one worker try to join.

    A single child may train on the worker's behalf.
    """
    if launch.world_size == 1 or parent_process() is None:
        return
    if store.differs_from(f"process of {launch.name}.{launch.incarnation}", str(os.getpid())) is not None:
        raise UsageError(f"{launch.name} uses spawn or fork to train in several processes; {ONE_PROCESS_EACH}")


def mark_joined() -> None:
    """Set an environment variable that tells child processes that this process has joined as the worker."""
    os.environ[JOINED] = str(os.getpid())


def store_of_helper(launch: ProcessSettings, port: str) -> Any:
    """Return the store for a process group of the workers' child processes, such as dcp.async_save starts.

    Return None unless this process is the child of a worker that has joined.
    """
    parent = parent_process()
    if parent is None or os.environ.get(JOINED) != str(parent.pid):
        return None
    _stores.append(RendezvousStore(launch, os.getpid() << 32))  # The numbers of its requests are not the worker's.
    return dist.PrefixStore(f"port-{port}", _stores[-1])  # type: ignore[attr-defined]


def miscount(launch: ProcessSettings, rank: int | None, world_size: int | None) -> str | None:
    """Describe how the arguments of init_process_group contradict the launch, or return None if they agree.

    The group gets the launch's values, so only a script that keeps using its own is wrong.
    """
    if rank in (None, launch.ordinal) and world_size in (None, launch.world_size):
        return None
    given = ", ".join(f"{name}={n}" for name, n in (("rank", rank), ("world_size", world_size)) if n is not None)
    cure = (
        ONE_PROCESS_EACH
        if parent_process() is not None
        else f"use dist.get_rank() and dist.get_world_size(), or in Lightning devices=1, num_nodes={launch.world_size}"
    )
    return (
        f"{launch.name} is rank {launch.ordinal} of {launch.world_size}, but called init_process_group() with {given}, "
        f"and reads the wrong data if it shards by these; {cure}"
    )
