"""The single source of object names and labels."""

import hashlib
import json
import re
from collections.abc import Mapping
from typing import Any

from paceline_core.lifecycle.injection import Injection
from paceline_core.lifecycle.launch import Role
from paceline_core.reporting import status_fields

GROUP = "paceline.dev"
VERSION = "v1alpha1"
PLURAL = "distributedtrainings"
KIND = "DistributedTraining"
WORKLOAD_KIND = "Workload"  # Kueue's. It is the second owner of the pods of a queued training.
MANAGER = f"{GROUP}/operator"  # Field manager, event source and default of runPolicy.managedBy.
TRAINING, ROLE, ORDINAL, ATTEMPT = (f"{GROUP}/{name}" for name in ("training", "role", "ordinal", "attempt"))
# Pod annotations. Per-replica state is kept on the pods, so that the status does not grow with their number.
INCARNATION = f"{GROUP}/incarnation"
FAILURES = f"{GROUP}/failures"  # Consecutive failures of the replica's earlier pods.
AVOIDED_NODES = f"{GROUP}/avoided-nodes"  # The nodes that the pod was asked to avoid, separated by commas.
KEEPS_OFF = f"{GROUP}/keeps-off"  # On a marker pod; see node_markers.py.
KARPENTER_POOL = "karpenter.sh/nodepool"  # On a Node.
EXCLUDED_NODES = f"{GROUP}/excluded-nodes"  # Those that it may not use, in the same form.
ORDER = f"{GROUP}/order"  # The latest order to the entrypoint of a pod that can restart in place.
INJECTION = f"{GROUP}/injection"  # A hash of the settings with which the pod got its copy of Paceline.
SCALINGS = f"{GROUP}/scalings"  # On a Secret: the training's `scalings` count when its certificates were issued.
# A pod label. The chart's admission policy keeps a pod that has succeeded until the operator removes this label.
UNRECORDED = f"{GROUP}/unrecorded"
SCRAPED = {f"{GROUP}/scrape": "true"}  # Selected by the PodMonitor.
AMBIENT = "ambient.istio.io/redirection"  # Istio sets this annotation to "enabled" on the pods of its ambient mesh.
MANAGED_BY = "app.kubernetes.io/managed-by"
OPERATOR = {"app.kubernetes.io/name": "paceline-operator"}  # Selects the operator's own pods.
NAME = re.compile(r"[a-z]([-a-z0-9]{0,61}[a-z0-9])?")  # A valid training name.
NOBODY = "0"  # A name that no training can have.


def pod_name(training: str, role: Role, ordinal: int) -> str:
    """Return a pod's name, for example digits-worker-3."""
    return f"{training}-{role}-{ordinal}"


def replica_name(role: Role, ordinal: int) -> str:
    """Return a replica's name, for example worker-3."""
    return f"{role}-{ordinal}"


def of_training(training: str) -> dict[str, str]:
    """Return the labels shared by all objects of a training."""
    return {TRAINING: training, MANAGED_BY: "paceline"}


def of_pod(training: str, role: Role, ordinal: int, attempt: int) -> dict[str, str]:
    """Return a pod's labels."""
    return of_training(training) | {ROLE: str(role), ORDINAL: str(ordinal), ATTEMPT: str(attempt)}


def merged(of_template: Mapping[str, str], own: Mapping[str, str]) -> dict[str, str]:
    """Merge the template's labels with the operator's labels (`own`).

    The operator's labels win, except for MANAGED_BY, which Helm charts set in templates.
    """
    return {**of_template, **own} | {name: value for name, value in of_template.items() if name == MANAGED_BY}


def of_injection(injection: Injection) -> str:
    """Return the value of the annotation INJECTION."""
    return hashlib.sha256(json.dumps(status_fields.write(injection)).encode()).hexdigest()[:16]


def training_of(metadata: Mapping[str, Any]) -> str:
    """Return the name of the training that a pod belongs to, from its owner reference or else from its label.

    The owner reference takes precedence, because users can edit the label. An invalid name, such as `../../pods`, must
    not reach a request path, so NOBODY is returned for it.
    """
    owners = (str(owner["name"]) for owner in metadata.get("ownerReferences", ()) if owner["kind"] == KIND)
    name = next(owners, str(metadata["labels"][TRAINING]))
    return name if NAME.fullmatch(name) else NOBODY


def selector(training: str) -> str:
    """Return the label selector for a training's pods."""
    return f"{TRAINING}={training}"
