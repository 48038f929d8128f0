"""Make a worker look to a framework like one process of a torch.distributed job, in every topology."""

import os
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from paceline import _launch, _training, local_rank
from paceline.base._torch.device import GLOO, collective_backend
from paceline.training.backends.sharded.setup import NEEDS_RING
from paceline.training.control.collectives import store_group
from paceline.training.data.sampling import length_of
from paceline.training.model.embeddings import sparse_embeddings
from paceline_core.errors import UsageError
from paceline_core.lifecycle.devices import CUDA_DEVICES, POD_DEVICES

if TYPE_CHECKING:
    from paceline.training.worker.training import WorkerTraining

PLAIN_LOOP = "train it in a plain loop with paceline.distribute()"
LOOPBACK = "127.0.0.1"


def is_worker() -> bool:
    """Return True if Paceline has started this script, and False in a standalone run."""
    return _launch() is not None


def training() -> "WorkerTraining":
    """Return this worker's `WorkerTraining` object."""
    found = _training()
    assert found is not None, "only a worker asks for it"
    return found


def alone(is_alone: bool = True) -> AbstractContextManager[None]:
    """Return a context in which collectives involve no other worker, and use this worker's value for every rank."""
    return training().store_client.alone(is_alone)


def record_loop(budget: str, dataset: Any, batch_size: int | None) -> None:
    """Record the settings of a framework's training loop, so that a resume can detect changes to them.

    `batch_size` is one worker's samples per step.
    """
    training().script.run.set_loop(budget=budget, samples=length_of(dataset), batch_size=batch_size)


def selected_gpu() -> int | None:
    """Return the index of this worker's GPU if it sees all of its pod's, as under torchrun, and otherwise None."""
    pod = os.environ.get(POD_DEVICES)
    return int(os.environ["LOCAL_RANK"]) if pod is not None and pod == os.environ.get(CUDA_DEVICES) else None


def node_rank() -> int:
    """Return the number of this worker's pod, or 0 if all workers are on one machine."""
    launch = _launch()
    return launch.ordinal // launch.workers_per_node if launch is not None else 0


def initialize_process_group() -> None:
    """Create torch's default process group, unless this is a standalone run or the script has created one."""
    launch = _launch()
    if launch is not None and not dist.is_initialized():
        store_group.initialize(launch.ordinal, launch.world_size, lambda: training().store_client)


def connect_workers() -> None:
    """Replace Paceline's default process group with one of torch's own, over which FSDP2 can send the model.

    Raises UsageError with parameter servers.
    """
    if not store_group.is_default():
        return
    if not training().launch.spec.ring:
        raise UsageError(NEEDS_RING)
    device = torch.accelerator.current_accelerator(check_available=True)
    on_device = "" if device is None or device.type == "mps" else f",{device.type}:{collective_backend(device)}"
    dist.destroy_process_group()
    dist.init_process_group(f"cpu:{GLOO}{on_device}")  # Offloading and whole state dicts also send CPU tensors.


def prepare_for_accelerate() -> None:
    """Create the process group, and set the variables from which Accelerate learns that it is distributed."""
    launch = _launch()
    if launch is None:
        return
    initialize_process_group()
    devices = torch.accelerator.device_count()
    local = local_rank() % devices if devices else local_rank()  # Scripts use it as the index of a visible device.
    os.environ.update(RANK=str(launch.ordinal), WORLD_SIZE=str(launch.world_size), LOCAL_RANK=str(local))
    os.environ.setdefault("MASTER_ADDR", LOOPBACK)  # Accelerate requires it, but nothing connects to it.
    if not devices:
        os.environ["ACCELERATE_USE_CPU"] = "true"  # Otherwise Accelerate trains alone on a CPU.


def check_movable(model: torch.nn.Module) -> None:
    """Raise UsageError if a sparse embedding table is on the meta device, because the framework could not move it."""
    for name, module in sparse_embeddings(model).items():
        if type(module.weight) is torch.nn.Parameter and module.weight.is_meta:
            raise UsageError(
                f"{name} is on the meta device, but the framework moves and saves whole models; create the table with "
                f"values, or {PLAIN_LOOP}"
            )


def only_on_local_main(owner: type, *names: str) -> None:
    """Make a framework's boolean properties False on all but the first worker of each pod.

    The frameworks derive them from LOCAL_RANK, which is 0 in every worker that sees only its own GPU.
    """
    if local_rank() != 0:
        for name in names:
            getattr(owner, name)  # This fails if the framework has renamed it.
            setattr(owner, name, False)
