"""Find the machine's GPUs, and divide them among the workers of a local run."""

import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from paceline_core.lifecycle.devices import CUDA_DEVICES, NCCL_HOST

SHARED_DEVICE_FILES = ("dxg", "kfd")  # WSL2 and AMD's driver have one file in /dev for all GPUs.
COUNT_SECONDS = 60  # For importing torch and counting its GPUs.


def gpus(environment: Mapping[str, str], devices: Path = Path("/dev")) -> list[str]:
    """Return the CUDA device IDs of the GPUs that this run may use."""
    allowed = environment.get(CUDA_DEVICES)
    if allowed is not None:
        return [name.strip() for name in allowed.split(",") if name.strip()]
    count = len(list(devices.glob("nvidia[0-9]*")))
    if not count and any((devices / name).exists() for name in SHARED_DEVICE_FILES):
        count = _count_with_torch(environment)
    return [str(number) for number in range(count)]


def gpus_of(worker: int, workers: int, available: Sequence[str]) -> Sequence[str]:
    """Return the GPUs visible to one worker, as if it had its own pod. Workers share GPUs if there are too few."""
    if per_worker := len(available) // workers:
        return available[worker * per_worker : (worker + 1) * per_worker]
    return [available[worker % len(available)]] if available else ()


def own_nccl_host(worker: int) -> dict[str, str]:
    """Return the default variables that let a worker use NCCL on a GPU that other workers use too.

    NCCL refuses two ranks on one GPU only if they are on the same host. So each worker is a host of its own, as a pod
    is in a cluster, and the workers connect through sockets on the loopback interface.
    """
    return {NCCL_HOST: f"worker-{worker}", "NCCL_NET": "Socket"}


def _count_with_torch(environment: Mapping[str, str]) -> int:
    """Return the number of GPUs that PyTorch sees. Another process asks, so that this one never loads a driver."""
    command = [sys.executable, "-P", "-c", "import torch; print(torch.accelerator.device_count())"]
    try:
        return int(subprocess.check_output(command, env=environment, stderr=subprocess.DEVNULL, timeout=COUNT_SECONDS))
    except (subprocess.SubprocessError, ValueError):
        return 0
