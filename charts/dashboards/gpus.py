"""The GPU row of the training dashboard, from the default counters of NVIDIA's DCGM exporter."""

from charts.dashboards.panels import Panel, lines
from charts.dashboards.queries import CHOSEN, FIXED, NAMESPACES, Presence, Target, of

REPORTED = of("paceline_worker_info", 'UUID!=""')
WORKER_PODS = 'pod=~"$training-worker-.+"'


def _by_worker(title: str, description: str, unit: str, metric: str, scale: str = "") -> Panel:
    """Return a graph of a DCGM metric, in which each line names the worker that has reported its GPU's UUID.

    Workers at the levels below Detailed report none. Their GPUs are found by the name of the pod.
    Without honorLabels, Prometheus renames that label to `exported_pod`, and `pod` is the exporter's own.
    """
    ranked = f"max by (UUID) ({metric}) * on (UUID) group_right () group by (UUID, worker) ({REPORTED})"
    plain = f"{metric}{{{NAMESPACES},{WORKER_PODS}}}"
    renamed = f'label_join({metric}{{exported_{NAMESPACES},exported_{WORKER_PODS}}}, "pod", "", "exported_pod")'
    others = f"({plain} or {renamed}) unless on (UUID) last_over_time({REPORTED}{FIXED})"
    return lines(
        title,
        description,
        unit,
        Target(f"max by (worker) ({ranked}){scale}", "worker {{worker}}"),
        Target(f"max by (pod, gpu) ({others}){scale}", "{{pod}}, GPU {{gpu}}"),
        presence=Presence.DCGM,
    )


GPUS = (
    _by_worker(
        "GPU utilisation", "Fraction of time that the GPU was busy.", "percentunit", "DCGM_FI_DEV_GPU_UTIL", " / 100"
    ),
    _by_worker(
        "Tensor cores",
        "Fraction of time that the tensor cores were active.",
        "percentunit",
        "DCGM_FI_PROF_PIPE_TENSOR_ACTIVE",
    ),
    _by_worker(
        "GPU clock",
        "Clock of the multiprocessors. A GPU that is too hot or short of power runs below the others.",
        "hertz",
        "DCGM_FI_DEV_SM_CLOCK",
        " * 1e6",
    ),
    _by_worker("GPU temperature", "Temperature of the GPU.", "celsius", "DCGM_FI_DEV_GPU_TEMP"),
    _by_worker(
        "GPU errors", "XID of the last error that the driver reported; 0 means none.", "none", "DCGM_FI_DEV_XID_ERRORS"
    ),
    lines(
        "Device memory of worker $worker",
        "Memory that PyTorch has allocated and reserved on the selected worker's device.",
        "bytes",
        Target(f"max by (state) ({of('paceline_worker_device_memory_bytes', CHOSEN)})", "{{state}}"),
        presence=Presence.GPU,
    ),
)
