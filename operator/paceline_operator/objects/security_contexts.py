"""The security settings that a pod gets where its template has none: those of Pod Security *restricted*. Pure."""

from collections.abc import Mapping
from typing import Any

Raw = Mapping[str, Any]
ROOT = 0  # The user ID.


def names_user(pod: Raw, container: Raw) -> bool:
    """Return True if `runAsUser` or `runAsNonRoot` is set in the security context of the container or of its pod."""
    context = {**pod.get("securityContext", {}), **container.get("securityContext", {})}
    return "runAsUser" in context or "runAsNonRoot" in context


def added_to(pod: Raw, allows_root: bool = False) -> dict[str, Any]:
    """Return the pod spec with the default settings added to the pod's and the containers' security contexts."""
    context = pod.get("securityContext", {})
    inherited = {"runAsNonRoot": False, **context} if allows_root else context
    kinds = [kind for kind in ("containers", "initContainers") if kind in pod]
    containers = {kind: [_confined(container, inherited) for container in pod[kind]] for kind in kinds}
    users = [each["securityContext"].get("runAsUser") for kind in kinds for each in containers[kind]]
    # The kubelet would refuse to start a root container.
    not_root = {} if allows_root or ROOT in (context.get("runAsUser"), *users) else {"runAsNonRoot": True}
    return {
        **pod,
        **containers,
        "securityContext": {**not_root, "seccompProfile": {"type": "RuntimeDefault"}, **context},
    }


def _confined(container: Raw, of_pod: Raw) -> dict[str, Any]:
    context = dict(container.get("securityContext", {}))
    capabilities = context.get("capabilities", {})
    # Root is asked for in order to use its capabilities, as for chown or apt-get.
    if not (_asks_for_root({**of_pod, **context}) or "ALL" in capabilities.get("add", ())):
        dropped = dict.fromkeys(["ALL", *capabilities.get("drop", ())])
        context["capabilities"] = {**capabilities, "drop": list(dropped)}
    if not (context.get("privileged") or "CAP_SYS_ADMIN" in capabilities.get("add", ())):
        context.setdefault("allowPrivilegeEscalation", False)  # The API server rejects it with either of those.
    return {**container, "securityContext": context}


def _asks_for_root(context: Raw) -> bool:
    """Return True if a security context sets `runAsUser: 0`, or sets `runAsNonRoot: false` and no user."""
    return bool(context["runAsUser"] == ROOT) if "runAsUser" in context else context.get("runAsNonRoot") is False
