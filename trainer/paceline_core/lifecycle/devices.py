"""How the processes of a worker pod divide its GPUs.

Each process sees only its own GPU, as device 0, and its LOCAL_RANK is 0. That is the one layout in which `.cuda()`,
`"cuda:0"` and `set_device(LOCAL_RANK)` all select that GPU. A script whose launcher asks for several processes per node
gets torchrun's layout instead: it sees all of the pod's GPUs, and selects one by LOCAL_RANK.
"""

from collections.abc import Mapping

from paceline_core.spec import Workers

CUDA_DEVICES = "CUDA_VISIBLE_DEVICES"  # AMD's runtime reads it too.
INTEL_DEVICES = "ZE_AFFINITY_MASK"
NCCL_HOST = "NCCL_HOSTID"  # It replaces the host's name in NCCL.
POD_DEVICES = "PACELINE_POD_DEVICES"  # The GPU of each process of this pod, in order.


def of_processes(environment: Mapping[str, str], count: int) -> list[str]:
    """Return the GPU of each of a pod's processes: its index in the container, or the UUID of a MIG instance.

    CUDA counts the MIG instances of one GPU as one device (NVIDIA's MIG user guide, *CUDA Device Enumeration*). The
    device plugin lists the UUIDs in NVIDIA_VISIBLE_DEVICES, where time slices of one GPU have the same UUID.
    """
    given = _listed(environment.get("NVIDIA_VISIBLE_DEVICES", ""))
    devices = _listed(environment.get(CUDA_DEVICES, ""))
    if not devices and given and all(name.startswith("MIG-") for name in given):
        devices = given
    if not devices:
        has_uuids = given and all(name.startswith("GPU-") for name in given)
        devices = [str(index) for index in range(len(set(given)) if has_uuids else count)]
    return [devices[index % len(devices)] for index in range(count)]


def visibility(workers: Workers | None, devices: str) -> dict[str, str]:
    """Return the variables that limit a process to these comma-separated GPUs."""
    is_intel = workers is not None and any(name.startswith("gpu.intel.com/") for name in workers.gpu_resources)
    return dict.fromkeys((CUDA_DEVICES, INTEL_DEVICES) if is_intel else (CUDA_DEVICES,), devices)


def torchrun_layout(environment: Mapping[str, str], workers: Workers, rank: int) -> dict[str, str]:
    """Return the environment variables that show a process all of its pod's GPUs, as torchrun does.

    Return an empty dict unless the pod has exactly one GPU per process and none of them is a MIG slice.
    """
    devices = _listed(environment.get(POD_DEVICES, ""))
    if len(set(devices)) != workers.processes or any(name.startswith("MIG-") for name in devices):
        return {}
    pod, local_rank = divmod(rank, workers.processes)
    ring = {"LOCAL_WORLD_SIZE": str(workers.processes), "GROUP_RANK": str(pod)} if "RANK" in environment else {}
    return visibility(workers, ",".join(devices)) | {"LOCAL_RANK": str(local_rank)} | ring


def are_shared(workers: Workers) -> bool:
    """Return True if the processes of a pod may share a physical GPU, which NCCL does not allow."""
    if not workers.has_devices or workers.processes == 1:
        return False
    chosen = set(_listed(workers.variable(CUDA_DEVICES) or ""))
    return 0 < len(chosen) < workers.processes or any(name.endswith(".shared") for name in workers.gpu_resources)


def problem(workers: Workers) -> str | None:
    """Return why a pod's processes do not fit its GPUs, or None. A template may assign the GPUs itself."""
    if not 0 < workers.gpus < workers.processes or workers.variable(CUDA_DEVICES) is not None:
        return None
    return (
        f"spec.workers.processesPerReplica: is {workers.processes}, but the GPU limit of container `trainer` is "
        f"{workers.gpus}, so some processes would see no GPU: set it to Auto or raise the limit; to share the GPUs "
        f"instead, list them in the container's {CUDA_DEVICES}"
    )


def _listed(text: str) -> list[str]:
    return [name.strip() for name in text.split(",") if name.strip()]
