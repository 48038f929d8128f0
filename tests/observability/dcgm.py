"""A stand-in for the series of NVIDIA's DCGM exporter: default counters, with the labels that its README shows."""

from tests.observability.replay import SCRAPES, Series

# Some of the counters that etc/default-counters.csv of NVIDIA/dcgm-exporter enables.
DEFAULT_COUNTERS = (
    "DCGM_FI_DEV_SM_CLOCK",
    "DCGM_FI_DEV_GPU_TEMP",
    "DCGM_FI_DEV_POWER_USAGE",
    "DCGM_FI_DEV_GPU_UTIL",
    "DCGM_FI_DEV_XID_ERRORS",
    "DCGM_FI_DEV_FB_USED",
    "DCGM_FI_PROF_PIPE_TENSOR_ACTIVE",
)


def gpu(uuid: str, index: int, namespace: str, pod: str, value: float, honor_labels: bool = False) -> list[Series]:
    """Return the series of a GPU that a pod uses, each with the same constant value."""
    labels = {"gpu": str(index), "UUID": uuid, "device": f"nvidia{index}", "modelName": "Mock GPU", "Hostname": "node"}
    user = {"namespace": namespace, "pod": pod, "container": "trainer"}
    if not honor_labels:
        exporter = {"namespace": "gpu-operator", "pod": "nvidia-dcgm-exporter-x7k2p", "container": "exporter"}
        user = exporter | {f"exported_{name}": text for name, text in user.items()}
    return [({"__name__": name} | labels | user, [value] * SCRAPES) for name in DEFAULT_COUNTERS]
