"""The pod of a server or coordinator that has no template of its own, derived from the workers' pod."""

from collections.abc import Mapping
from typing import Any

from paceline_core.manifest.pod_template import SERVER_CONTAINER

Raw = Mapping[str, Any]
# Servers run the workers' image, so they inherit what is needed to run it, but no hardware requests.
FIELDS = ("securityContext", "serviceAccountName", "automountServiceAccountToken", "priorityClassName", "tolerations")
VARIABLES = ("AZURE_STORAGE_ACCOUNT_NAME",)  # Workload identity gives credentials, but not the account.
USER = ("runAsUser", "runAsGroup", "runAsNonRoot")  # From the container's securityContext.
NODE_SELECTORS = ("kubernetes.io/arch", "kubernetes.io/os")


def default(workers: Raw, trainer: Raw) -> dict[str, Any]:
    """Return the default pod spec of a server, given the workers' pod spec and their trainer container."""
    server = {
        "env": [variable for variable in trainer.get("env") or () if variable["name"] in VARIABLES],
        "securityContext": only(trainer.get("securityContext") or {}, USER),
    }
    nodes = only(workers.get("nodeSelector") or {}, NODE_SELECTORS)
    return {
        **only(workers, FIELDS),
        **({"nodeSelector": nodes} if nodes else {}),
        "containers": [{"name": SERVER_CONTAINER, **{field: value for field, value in server.items() if value}}],
    }


def only(source: Raw, names: tuple[str, ...]) -> dict[str, Any]:
    """Return the fields of `source` that are in `names` and are set."""
    return {name: source[name] for name in names if source.get(name) is not None}
