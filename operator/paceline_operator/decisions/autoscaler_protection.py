"""Let autoscalers evict a training's pods only while it would save first. Pure."""

from collections.abc import Mapping
from typing import Any

from paceline_core.manifest import role_templates
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.pod_view import Pod
from paceline_operator.objects.node_preferences import DO_NOT_EVICT


def changes(observed: Observed, raw_spec: Mapping[str, Any]) -> list[tuple[Pod, Mapping[str, str | None]]]:
    """Return the pods whose protection must change, each with its new annotations. None removes an annotation."""
    spec = observed.spec
    is_kept = observed.saves_before_stop
    is_default = spec.run_policy.protect_from_autoscalers is None and not spec.requires_checkpoints
    if not is_default or is_kept is None or observed.state.broken:
        return []
    pods = [pod for pod in observed.current if pod.runs and pod.terminating is None]
    wanted = {}
    for role in {pod.role for pod in pods}:
        own = role_templates.of_role(spec, raw_spec, role).get("metadata", {}).get("annotations", {})
        wanted[role] = {name: None if is_kept else value for name, value in DO_NOT_EVICT.items() if name not in own}
    return [
        (pod, wanted[pod.role])
        for pod in pods
        if any((name in pod.eviction_marks) is is_kept for name in wanted[pod.role])
    ]
