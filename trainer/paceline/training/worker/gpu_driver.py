"""Inspect NVIDIA's driver and PyTorch's build, to explain why PyTorch sees no GPU, or why NCCL refuses it."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pynvml
import torch

from paceline_core.errors import UsageError
from paceline_core.failures.launcher_hints import USE_COMMAND
from paceline_core.lifecycle.devices import CUDA_DEVICES

MOUNTED_LIBRARIES = "/usr/local/nvidia/lib64"  # GKE mounts the driver here, and leaves the search path to the image.


@dataclass(frozen=True)
class Driver:
    """The visible state of NVIDIA's driver, and the CUDA version of PyTorch's build."""

    torch_cuda: str | None = None  # For example 13.2; None for a build without CUDA.
    version: str | None = None  # None if the driver's library cannot be loaded.
    cuda: int = 0  # The newest major version of CUDA that the driver supports.
    gpus: int = 0  # The GPUs that the driver lists.
    has_device_files: bool = False
    is_mounted: bool = False  # The driver's libraries are in MOUNTED_LIBRARIES.


def inspect() -> Driver:
    """Query the driver, without initializing CUDA."""
    version = None
    cuda = 0
    gpus = 0
    with suppress(pynvml.NVMLError):
        pynvml.nvmlInit()
        try:
            version = str(pynvml.nvmlSystemGetDriverVersion())
            cuda = pynvml.nvmlSystemGetCudaDriverVersion() // 1000
            gpus = pynvml.nvmlDeviceGetCount()
        finally:
            pynvml.nvmlShutdown()
    has_device_files = any(Path("/dev").glob("nvidia[0-9]*"))
    is_mounted = any(Path(MOUNTED_LIBRARIES).glob("libcuda.so*"))
    return Driver(torch.version.cuda, version, cuda, gpus, has_device_files, is_mounted)


def explain_symmetric_memory(error: BaseException) -> UsageError | None:
    """Return the error to report if symmetric memory has refused workers with one device index, and otherwise None."""
    if "detected allocations from overlapping devices" not in str(error):
        return None
    explained = UsageError(
        "symmetric memory, which asynchronous tensor parallelism uses, needs a different device index on each worker, "
        "but by default each sees only its own GPU, as device 0; give each worker a whole GPU, start the pod's command "
        "with `torchrun --nproc-per-node=N`, and select the GPU that LOCAL_RANK names"
    )
    explained.__cause__ = error
    return explained


def explain_hidden_gpu(error: BaseException, environment: Mapping[str, str]) -> UsageError | None:
    """Return the error to report if a worker with one visible GPU has selected another, and otherwise None."""
    visible = environment.get(CUDA_DEVICES)
    if "invalid device ordinal" not in str(error) or not visible or "," in visible:
        return None
    explained = UsageError(
        "the script selects a GPU that this worker does not see (invalid device ordinal), because each worker sees "
        "only its own, as device 0; select it with LOCAL_RANK or Accelerate's local_process_index, not with the rank. "
        f"{USE_COMMAND}"
    )
    explained.__cause__ = error
    return explained.with_traceback(error.__traceback__)  # The failure names the line of the script.


def likely_cause(driver: Driver, environment: Mapping[str, str], resource: str = "nvidia.com/gpu") -> str:
    """Return why PyTorch sees no GPU of this Kubernetes resource, and what to do about it."""
    if not resource.startswith("nvidia.com/"):
        return f"check that torch {torch.__version__} is a build for that device, and that the image has its runtime"
    if driver.torch_cuda is None:
        return f"torch {torch.__version__} is built without CUDA; install a CUDA build in the image"
    if driver.version is None:
        if driver.is_mounted and MOUNTED_LIBRARIES not in environment.get("LD_LIBRARY_PATH", "").split(":"):
            return f"the driver is in {MOUNTED_LIBRARIES}; add that folder to LD_LIBRARY_PATH"
        if driver.has_device_files:
            return "the driver's libraries cannot be loaded; check that nvidia-smi works here and on the node"
        return (
            "the container has neither the driver nor /dev/nvidia*; set the pod's runtimeClassName (usually nvidia), "
            "or install the NVIDIA Container Toolkit on the node"
        )
    if driver.cuda < int(driver.torch_cuda.partition(".")[0]):
        return (
            f"driver {driver.version} supports CUDA {driver.cuda}, but torch {torch.__version__} needs CUDA "
            f"{driver.torch_cuda}; install a build of PyTorch for CUDA {driver.cuda}, or upgrade the driver"
        )
    if driver.gpus and CUDA_DEVICES in environment:
        return (
            f"{CUDA_DEVICES} is {environment[CUDA_DEVICES]!r}, and the driver's GPU count is {driver.gpus}; check that "
            "variable and workers.processesPerReplica"
        )
    return f"driver {driver.version} is loaded, but CUDA does not start; check the node with nvidia-smi and dmesg"
