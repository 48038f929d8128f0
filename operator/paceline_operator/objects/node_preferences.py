"""Add node avoidance and protection from autoscalers to a pod template. Pure."""

from collections.abc import Mapping, Sequence
from typing import Any

from paceline_core.spec import TrainingSpec
from paceline_operator.objects import labels, node_markers

# These do not block `kubectl drain` or node upgrades, as a PodDisruptionBudget would for as long as a training runs.
DO_NOT_EVICT = {"karpenter.sh/do-not-disrupt": "true", "cluster-autoscaler.kubernetes.io/safe-to-evict": "false"}
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
UNREACHABLE = "node.kubernetes.io/unreachable"
HIGHEST_WEIGHT = 100


def added_to(template: Mapping[str, Any], spec: TrainingSpec, avoided: Sequence[str]) -> Mapping[str, Any]:
    """Return the template with an anti-affinity preference for the `avoided` nodes, and autoscaler annotations.

    The annotations protect the pod from eviction if the run policy calls for that. The template's own values win.
    By default, they are removed again while the training shows that it can save.
    """
    metadata = template.get("metadata", {})
    protects = spec.run_policy.protect_from_autoscalers
    if protects is None:  # Karpenter sends a protected pod no SIGTERM on a spot node's warning, so it would not save.
        protects = not spec.requires_checkpoints
    protection = DO_NOT_EVICT if protects else {}
    annotations = {**protection, **metadata.get("annotations", {})}
    pod = template["spec"]
    if avoided:
        annotations[labels.AVOIDED_NODES] = ",".join(avoided)
        pod = {**pod, "affinity": _avoiding(pod.get("affinity", {}), avoided)}
    return {**template, "metadata": {**metadata, "annotations": annotations}, "spec": pod}


def excluding(
    template: Mapping[str, Any], nodes: Sequence[str], markers: Mapping[str, str] | None = None
) -> Mapping[str, Any]:
    """Return the template with a required affinity that excludes these nodes, by name or by their markers' labels.

    If the pod then cannot be scheduled, the operator recreates it once the exclusion ends.
    """
    if not nodes:
        return template
    affinity = template["spec"].get("affinity", {})
    affinity = node_markers.repelled(affinity, markers) if markers else _without(affinity, nodes)
    metadata = template.get("metadata", {})
    annotations = {**metadata.get("annotations", {}), labels.EXCLUDED_NODES: ",".join(nodes)}
    return {"metadata": {**metadata, "annotations": annotations}, "spec": {**template["spec"], "affinity": affinity}}


def tolerates_unreachable(template: Mapping[str, Any]) -> bool:
    """Return True if a template explicitly tolerates the taint of an unreachable node.

    A toleration of all taints does not count.
    """
    tolerations = template["spec"].get("tolerations", ())
    return any(each.get("key") == UNREACHABLE and each.get("effect") in (None, "", "NoExecute") for each in tolerations)


def _without(affinity: Mapping[str, Any], nodes: Sequence[str]) -> Mapping[str, Any]:
    own = affinity.get("nodeAffinity", {})
    # A node must match any one of the terms, so each of them gets the requirement. An empty one matches no node.
    terms = [term for term in own.get(REQUIRED, {}).get("nodeSelectorTerms", ()) if any(term.values())] or [{}]
    narrowed = [{**term, "matchFields": [*term.get("matchFields", ()), *_other_than(nodes)]} for term in terms]
    return {**affinity, "nodeAffinity": {**own, REQUIRED: {"nodeSelectorTerms": narrowed}}}


def _other_than(nodes: Sequence[str]) -> list[Mapping[str, Any]]:
    # A field requirement takes a single value, and the label kubernetes.io/hostname can differ from the node's name.
    return [{"key": "metadata.name", "operator": "NotIn", "values": [node]} for node in nodes]


def _avoiding(affinity: Mapping[str, Any], nodes: Sequence[str]) -> Mapping[str, Any]:
    """Return the affinity with a preference against these nodes.

    A requirement would block the training forever if no other node fits.
    """
    own = affinity.get("nodeAffinity", {})
    preferred = [*own.get(PREFERRED, ()), {"weight": HIGHEST_WEIGHT, "preference": {"matchFields": _other_than(nodes)}}]
    return {**affinity, "nodeAffinity": {**own, PREFERRED: preferred}}
