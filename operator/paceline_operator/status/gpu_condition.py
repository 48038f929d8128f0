"""Compute the GpuUnused condition, which exists only once a worker has reported it. Pure."""

from collections.abc import Mapping
from typing import Any

from paceline_operator.inputs.training_answer import TrainingProgress

TYPE = "GpuUnused"
REASON = "TrainingOnCpu"


def decide(progress: TrainingProgress | None, before: Mapping[str, Any]) -> tuple[bool, str, str] | None:
    """Return the GpuUnused condition's value, reason and message, or None.

    Once set, the condition is kept, because a replaced coordinator does not get the report again.
    """
    known = message(before)
    if known is not None:
        return True, REASON, known
    if progress is None or progress.gpu_unused is None:
        return None
    advice = "move the model to the GPU in the script, or remove the GPU from spec.workers.template"
    return True, REASON, f"{progress.gpu_unused} trains on the CPU, although its pod was given a GPU: {advice}"


def message(status: Mapping[str, Any]) -> str | None:
    """Return the GpuUnused condition's message from a status, or None unless the condition is True."""
    return next(
        (c["message"] for c in status.get("conditions", ()) if (c["type"], c["status"]) == (TYPE, "True")), None
    )
