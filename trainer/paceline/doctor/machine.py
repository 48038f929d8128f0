"""The checks that each worker runs by itself: software, driver, device and performance libraries."""

import ctypes
import os
import platform
import resource
import shutil
from collections.abc import Mapping
from pathlib import Path

import torch

import paceline
from paceline.base._torch.device import name as device_name
from paceline.doctor.findings import CheckRow, Grade, verdict
from paceline.training.worker import gpu_driver
from paceline_core.lifecycle.devices import CUDA_DEVICES, NCCL_HOST
from paceline_core.lifecycle.launch import PREFIX, ProcessSettings
from paceline_core.manifest.secret_values import HIDDEN, has_secret_name, looks_secret

SETTINGS = ("NCCL_", "TORCH_NCCL_", "GLOO_", "FI_")  # The prefixes of variables that affect collectives.
RDMA_DEVICES = Path("/dev/infiniband")
LEAST_LOCKED_BYTES = 1 << 30
TOLERANCE = 1e-2  # Relative. TensorFloat-32, which some images turn on, keeps three digits.


def own_device() -> torch.device:
    """Return this worker's accelerator, or else the CPU. Apple's MPS is not used, because it has no collectives."""
    device = torch.accelerator.current_accelerator(check_available=True)
    if device is None or device.type == "mps":
        return torch.device("cpu")
    return torch.device(device.type, torch.accelerator.current_device_index())


def is_refused_by_nccl(launch: ProcessSettings) -> bool:
    """Return True if this worker shares its GPU with another that NCCL takes to be on the same host."""
    return launch.shares_gpu and NCCL_HOST not in os.environ


def synchronize(device: torch.device) -> None:
    """Wait until the device has finished its queued work."""
    torch.get_device_module(device).synchronize(device)


def check(device: torch.device) -> list[CheckRow]:
    """Run the checks on this worker's machine and device, and return the findings."""
    versions = (
        f"Paceline {paceline.__version__}, torch {torch.__version__}, Python {platform.python_version()}, "
        f"{platform.system()} {platform.machine()}"
    )
    findings = [
        CheckRow("software", Grade.OK, versions),
        check_driver(device, gpu_driver.inspect(), os.environ),
        _check_device(device),
        _check_compiler(),
    ]
    if any(RDMA_DEVICES.glob("uverbs*")):
        findings.append(check_rdma(_can_load("libibverbs.so.1"), resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]))
    shown = {
        name: HIDDEN if has_secret_name(name) or looks_secret(name, value) else value
        for name, value in os.environ.items()
    }
    if settings := sorted(f"{name}={value}" for name, value in shown.items() if name.startswith(SETTINGS)):
        findings.append(CheckRow("settings", Grade.OK, " ".join(settings)))
    return findings


def check_driver(device: torch.device, driver: gpu_driver.Driver, environment: Mapping[str, str]) -> CheckRow:
    """Check the GPU driver. The finding is a failure if the machine or the pod has a GPU that PyTorch does not see."""
    if device.type != "cpu":
        versions = f"NVIDIA {driver.version} for CUDA {driver.cuda}; torch is built for CUDA {driver.torch_cuda}"
        return CheckRow("driver", Grade.OK, versions if driver.version else f"{device.type} is available")
    if environment.get(CUDA_DEVICES) == "":
        return CheckRow("driver", Grade.OK, f"not used, because {CUDA_DEVICES} is empty")
    if driver.gpus or driver.has_device_files or PREFIX + "GPUS" in environment:
        return verdict("driver", False, f"PyTorch sees no GPU: {gpu_driver.likely_cause(driver, environment)}")
    return CheckRow("driver", Grade.OK, "no GPU found; the checks use the CPU")


def check_rdma(has_library: bool, locked_bytes: int) -> CheckRow:
    """Warn if a worker that has an RDMA device cannot use it."""
    if not has_library:
        return CheckRow("RDMA", Grade.WARNING, "the image lacks libibverbs, so NCCL uses TCP; install libibverbs1")
    if locked_bytes != resource.RLIM_INFINITY and locked_bytes < LEAST_LOCKED_BYTES:
        detail = f"only {locked_bytes >> 20} MiB can be locked; set LimitMEMLOCK=infinity for the container runtime"
        return CheckRow("RDMA", Grade.WARNING, detail)
    return CheckRow("RDMA", Grade.OK, "a device, libibverbs and locked memory are available")


def _check_device(device: torch.device) -> CheckRow:
    """Multiply matrices, which fails if this build of PyTorch has no kernels for the device."""
    matrix = torch.rand(128, 128, generator=torch.Generator().manual_seed(0), dtype=torch.float32, device="cpu")
    try:
        name = device_name(device)
        product = (matrix.to(device) @ matrix.to(device)).cpu()
    except RuntimeError as error:
        return verdict("device", False, f"{device} cannot compute: {error}")
    is_right = torch.allclose(product, matrix @ matrix, rtol=TOLERANCE)
    return verdict("device", is_right, f"{name} multiplies matrices {'correctly' if is_right else 'wrongly'}")


def find_compiler() -> str | None:
    """Return the path of the C++ compiler, if there is one."""
    return shutil.which(os.environ["CXX"]) if "CXX" in os.environ else shutil.which("g++") or shutil.which("clang++")


def _check_compiler() -> CheckRow:
    compiler = find_compiler()
    if compiler is None:
        return CheckRow("compiler", Grade.WARNING, "there is no C++ compiler, which torch.compile needs; install g++")
    return CheckRow("compiler", Grade.OK, f"{Path(compiler).name} is available for torch.compile")


def _can_load(library: str) -> bool:
    try:
        ctypes.CDLL(library)
    except OSError:
        return False
    return True
