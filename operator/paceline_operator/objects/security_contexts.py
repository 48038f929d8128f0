"""The security settings that a pod gets where its template has none: those of Pod Security *restricted*. Pure."""

from collections.abc import Mapping
from typing import Any

Raw = Mapping[str, Any]
ROOT = 0  # The user ID.


def added_to(pod: Raw) -> dict[str, Any]:
    """Return a pod's spec with the defaults in its own security context, and in those of its containers."""
    context = pod.get("securityContext", {})
    kinds = [kind for kind in ("containers", "initContainers") if kind in pod]
    containers = {kind: [_confined(container, context) for container in pod[kind]] for kind in kinds}
    users = [each["securityContext"].get("runAsUser") for kind in kinds for each in containers[kind]]
    # The kubelet would refuse to start a root container.
    not_root = {} if ROOT in (context.get("runAsUser"), *users) else {"runAsNonRoot": True}
    return {
        **pod,
        **containers,
        "securityContext": {**not_root, "seccompProfile": {"type": "RuntimeDefault"}, **context},
    }


def _confined(container: Raw, of_pod: Raw) -> dict[str, Any]:
    context = container.get("securityContext", {})
    # Root is asked for in order to use its capabilities, as for chown or apt-get.
    defaults: dict[str, Any] = {} if _asks_for_root({**of_pod, **context}) else {"capabilities": {"drop": ["ALL"]}}
    if not (context.get("privileged") or "CAP_SYS_ADMIN" in context.get("capabilities", {}).get("add", ())):
        defaults["allowPrivilegeEscalation"] = False  # The API server rejects this together with either of those.
    return {**container, "securityContext": {**defaults, **context}}


def _asks_for_root(context: Raw) -> bool:
    """Return True if a container names root, or names no user and allows its image's to be root."""
    return bool(context["runAsUser"] == ROOT) if "runAsUser" in context else context.get("runAsNonRoot") is False
