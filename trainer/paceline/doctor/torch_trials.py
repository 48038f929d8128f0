"""The trainings of scripts that call init_process_group themselves: DDP, FSDP2, resumes, compilation and graphs."""

import os
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import paceline
from paceline.base._torch.device import collective_backend
from paceline.doctor import machine
from paceline.doctor.findings import CAPTURE, COMPILED, DDP, FSDP2, KILLED, RESUMING, SHARDED_RESUME, CheckRow, Grade
from paceline.doctor.trial import STEPS, Trial
from paceline_core.lifecycle.launch import ProcessSettings

VICTIM = 1  # The rank of the worker that is killed.
FATAL_STEP = STEPS - 3
POLL_SECONDS = 0.05
CAPTURE_SECONDS = 3.0  # Paceline's threads read the events of earlier steps within this time.
INDUCTOR_DEVICES = ("cpu", "cuda", "xpu")


def run(name: str, launch: ProcessSettings) -> CheckRow:
    """Run one of the TRIALS, and return its finding. Workers that NCCL would refuse use the CPU."""
    device = torch.device("cpu") if machine.is_refused_by_nccl(launch) else machine.own_device()
    dist.init_process_group(collective_backend(device))
    if name == CAPTURE and _graph_class(device) is None:
        return CheckRow(name, Grade.WARNING, "not tested, because it needs a GPU for each worker")
    trial = Trial(device)
    TRIALS[name](trial, launch)
    finding = trial.compare(name)
    if name == COMPILED and finding.result is Grade.OK and not _generates_code(device):
        return CheckRow(name, Grade.WARNING, f"only traced, for lack of a compiler for {device.type}; {finding.detail}")
    if name in RESUMING:
        return replace(finding, detail=f"resumed at step {paceline.completed_steps()}; {finding.detail}")
    return finding


def _train_with_ddp(trial: Trial, _: ProcessSettings) -> None:
    trial.train(DistributedDataParallel(trial.model), trial.optimizer())


def _shard(trial: Trial) -> None:
    from torch.distributed.fsdp import fully_shard  # Imported late, because that takes seconds.

    mesh = dist.device_mesh.init_device_mesh(trial.device.type, (dist.get_world_size(),))
    fully_shard(trial.model[0], mesh=mesh)
    fully_shard(trial.model, mesh=mesh)


def _train_with_fsdp(trial: Trial, _: ProcessSettings) -> None:
    _shard(trial)
    trial.train(*paceline.distribute(trial.model, trial.optimizer()))


def _train_and_kill(trial: Trial, launch: ProcessSettings) -> None:
    """Train with paceline.distribute() and kill one worker after a checkpoint, so that all workers restart.

    The default process group of torch exists beside the ring's, as it does with the integrations.
    """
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


def _shard_and_kill(trial: Trial, launch: ProcessSettings) -> None:
    _shard(trial)
    _train_and_kill(trial, launch)


def _generates_code(device: torch.device) -> bool:
    return device.type in INDUCTOR_DEVICES and machine.find_compiler() is not None


def _train_compiled(trial: Trial, _: ProcessSettings) -> None:
    backend = "inductor" if _generates_code(trial.device) else "aot_eager"
    compiled: Any = torch.compile(trial.model, backend=backend, fullgraph=True)
    trial.train(*paceline.distribute(compiled, trial.optimizer()))


def _graph_class(device: torch.device) -> Any:
    """Return the device's counterpart of torch.cuda.CUDAGraph, or None."""
    return getattr(torch.get_device_module(device), f"{device.type.upper()}Graph", None)


def _train_and_capture(trial: Trial, _: ProcessSettings) -> None:
    """Capture a graph between two steps, in torch's default mode. Its replay provides the remaining batches."""
    model, optimizer = paceline.distribute(trial.model, trial.optimizer())
    early, late = trial.data[:, paceline.rank()].to(trial.device).chunk(2)
    replayed = torch.zeros_like(late)
    trial.train(model, optimizer, early.unbind())
    graph = _graph_class(trial.device)()
    with torch.get_device_module(trial.device).graph(graph):
        replayed.add_(late)
        time.sleep(CAPTURE_SECONDS)
    graph.replay()
    trial.train(model, optimizer, replayed.unbind())


TRIALS: dict[str, Callable[[Trial, ProcessSettings], None]] = {
    DDP: _train_with_ddp,
    FSDP2: _train_with_fsdp,
    KILLED: _train_and_kill,
    SHARDED_RESUME: _shard_and_kill,
    COMPILED: _train_compiled,
    CAPTURE: _train_and_capture,
}
