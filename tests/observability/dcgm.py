"""A stand-in for the series of NVIDIA's DCGM exporter: default counters, with the labels that its README shows."""

from pathlib import Path

import yaml

from tests.observability.replay import SCRAPES, Series

COUNTERS: dict[str, list[str]] = yaml.safe_load(Path(__file__).with_name("dcgm_counters.yaml").read_text())
NEWEST = list(COUNTERS)[-1]
DEFAULT_COUNTERS = {name for names in COUNTERS.values() for name in names}
# The older releases report percent and megahertz. These turn a value into the same reading in the newer units.
SCALES = {"DCGM_FI_DEV_GPU_UTIL_RATIO": 0.01, "DCGM_FI_DEV_SM_CLOCK_HERTZ": 1e6}


def gpu(
    uuid: str, index: int, namespace: str, pod: str, value: float, honor_labels: bool = False, release: str = NEWEST
) -> list[Series]:
    """Return the series of a GPU that a pod uses, each with the same constant value."""
    labels = {"gpu": str(index), "UUID": uuid, "device": f"nvidia{index}", "modelName": "Mock GPU", "Hostname": "node"}
    user = {"namespace": namespace, "pod": pod, "container": "trainer"}
    if not honor_labels:
        exporter = {"namespace": "gpu-operator", "pod": "nvidia-dcgm-exporter-x7k2p", "container": "exporter"}
        user = exporter | {f"exported_{name}": text for name, text in user.items()}
    return [({"__name__": name} | labels | user, [value * SCALES.get(name, 1)] * SCRAPES) for name in COUNTERS[release]]
