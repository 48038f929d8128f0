"""The trainings of scripts that call init_process_group themselves: DDP, FSDP2, and one that loses a worker."""

import os
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import paceline
from paceline._torch.device import collective_backend
from paceline.doctor import machine
from paceline.doctor.findings import DDP, FSDP2, KILLED, Finding
from paceline.doctor.trial import STEPS, Trial
from paceline_core.launch import Launch

VICTIM = 1  # The rank of the worker that is killed.
FATAL_STEP = STEPS - 3
POLL_SECONDS = 0.05


def run(name: str, launch: Launch) -> Finding:
    """Make one of the TRIALS. Workers that share a GPU make it on the CPU, because NCCL refuses them."""
    device = torch.device("cpu") if launch.shares_gpu else machine.own_device()
    dist.init_process_group(collective_backend(device))
    trial = Trial(device)
    TRIALS[name](trial, launch)
    finding = trial.compare(name)
    if name == KILLED:
        return replace(finding, detail=f"resumed at step {paceline.completed_steps()}; {finding.detail}")
    return finding


def _train_with_ddp(trial: Trial, _: Launch) -> None:
    trial.train(DistributedDataParallel(trial.model), trial.optimizer())


def _train_with_fsdp(trial: Trial, _: Launch) -> None:
    from torch.distributed.fsdp import fully_shard  # Imported late, because that takes seconds.

    mesh = dist.device_mesh.init_device_mesh(next(trial.model.parameters()).device.type, (dist.get_world_size(),))
    fully_shard(trial.model[0], mesh=mesh)
    fully_shard(trial.model, mesh=mesh)
    trial.train(*paceline.distribute(trial.model, trial.optimizer()))


def _train_and_kill(trial: Trial, launch: Launch) -> None:
    """Train in a ring beside torch's default group, as the integrations do. All workers restart after the kill."""
    model, optimizer = paceline.distribute(trial.model, trial.optimizer())
    loader = paceline.shard(DataLoader(trial.data.flatten(0, 1)))  # type: ignore[arg-type]
    is_victim = launch.ordinal == VICTIM and not paceline.completed_steps()

    def batches() -> Iterator[torch.Tensor]:
        for step, batch in paceline.steps(loader, STEPS):
            if is_victim and step == FATAL_STEP:
                # If no checkpoint appears, the other workers' timeout ends this wait.
                while not any(Path(launch.output or "").glob("checkpoints/step-*")):
                    time.sleep(POLL_SECONDS)
                os.kill(os.getpid(), signal.SIGKILL)
            yield batch

    trial.train(model, optimizer, batches())


TRIALS: dict[str, Callable[[Trial, Launch], None]] = {
    DDP: _train_with_ddp,
    FSDP2: _train_with_fsdp,
    KILLED: _train_and_kill,
}
