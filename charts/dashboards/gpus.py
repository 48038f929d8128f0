"""The GPU row of the training dashboard, from the default counters of NVIDIA's DCGM exporter."""

from charts.dashboards.panels import Panel, lines
from charts.dashboards.queries import CHOSEN, FIXED, NAMESPACES, Presence, Target, of

REPORTED = of("paceline_worker_info", 'UUID!=""')
WORKER_PODS = 'pod=~"$training-worker-.+"'
# Each metric as the exporter calls it before its release 4.9.0, in the same unit. %s stands for the selector.
OLDER = {
    "DCGM_FI_DEV_GPU_UTIL_RATIO": "DCGM_FI_DEV_GPU_UTIL%s / 100",
    "DCGM_FI_PROF_TENSOR_UTIL_RATIO": "DCGM_FI_PROF_PIPE_TENSOR_ACTIVE%s",
    "DCGM_FI_DEV_SM_CLOCK_HERTZ": "DCGM_FI_DEV_SM_CLOCK%s * 1e6",
    "DCGM_FI_DEV_GPU_TEMP_CELSIUS": "DCGM_FI_DEV_GPU_TEMP%s",
    "DCGM_FI_DEV_XID_ERROR": "DCGM_FI_DEV_XID_ERRORS%s",
}


def _either(metric: str, selector: str = "") -> str:
    return f"({metric}{selector} or {OLDER[metric] % selector})"


def _by_worker(title: str, description: str, unit: str, metric: str) -> Panel:
    """Return a graph of a DCGM metric, in which each line names the worker that has reported its GPU's UUID.

    Workers at the levels below Detailed report none. Their GPUs are found by the name of the pod.
    Without honorLabels, Prometheus renames that label to `exported_pod`, and `pod` is the exporter's own.
    """
    ranked = f"max by (UUID) {_either(metric)} * on (UUID) group_right () group by (UUID, worker) ({REPORTED})"
    plain = _either(metric, f"{{{NAMESPACES},{WORKER_PODS}}}")
    exported = _either(metric, f"{{exported_{NAMESPACES},exported_{WORKER_PODS}}}")
    renamed = f'label_join({exported}, "pod", "", "exported_pod")'
    others = f"({plain} or {renamed}) unless on (UUID) last_over_time({REPORTED}{FIXED})"
    return lines(
        title,
        description,
        unit,
        Target(f"max by (worker) ({ranked})", "worker {{worker}}"),
        Target(f"max by (pod, gpu) ({others})", "{{pod}}, GPU {{gpu}}"),
        presence=Presence.DCGM,
    )


GPUS = (
    _by_worker(
        "GPU utilisation", "Fraction of time that the GPU was busy.", "percentunit", "DCGM_FI_DEV_GPU_UTIL_RATIO"
    ),
    _by_worker(
        "Tensor cores",
        "Fraction of time that the tensor cores were active.",
        "percentunit",
        "DCGM_FI_PROF_TENSOR_UTIL_RATIO",
    ),
    _by_worker(
        "GPU clock",
        "Clock of the multiprocessors. A GPU that is too hot or short of power runs below the others.",
        "hertz",
        "DCGM_FI_DEV_SM_CLOCK_HERTZ",
    ),
    _by_worker("GPU temperature", "Temperature of the GPU.", "celsius", "DCGM_FI_DEV_GPU_TEMP_CELSIUS"),
    _by_worker(
        "GPU errors", "XID of the last error that the driver reported; 0 means none.", "none", "DCGM_FI_DEV_XID_ERROR"
    ),
    lines(
        "Device memory of worker $worker",
        "Memory that PyTorch has allocated and reserved on the selected worker's device.",
        "bytes",
        Target(f"max by (state) ({of('paceline_worker_device_memory_bytes', CHOSEN)})", "{{state}}"),
        presence=Presence.GPU,
    ),
)
