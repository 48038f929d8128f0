"""Labels and names of objects: made here, and nowhere else."""

import re
from collections.abc import Mapping
from typing import Any

from paceline_core.launch import Role

GROUP, VERSION, PLURAL, KIND = "paceline.dev", "v1alpha1", "distributedtrainings", "DistributedTraining"
MANAGER = f"{GROUP}/operator"  # field manager, component of events, and default of runPolicy.managedBy
TRAINING, ROLE, ORDINAL, ATTEMPT = (f"{GROUP}/{name}" for name in ("training", "role", "ordinal", "attempt"))
# Annotations of pods: what belongs to one replica is kept there, so that a status does not grow with their number.
INCARNATION, FAILURES = f"{GROUP}/incarnation", f"{GROUP}/failures"  # the latter: in a row, of those before it
SCALINGS = f"{GROUP}/scalings"  # of a Secret: how often the number of workers had changed when it was made
SCRAPED = {f"{GROUP}/scrape": "true"}  # what the PodMonitor selects
OPERATOR = {"app.kubernetes.io/name": "paceline-operator"}  # the operator's own pods
NAME, NOBODY = re.compile(r"[a-z]([-a-z0-9]{0,61}[a-z0-9])?"), "0"  # of a training; and one that none can have


def pod_name(training: str, role: Role, ordinal: int) -> str:
    """For example digits-worker-3."""
    return f"{training}-{role}-{ordinal}"


def replica_name(role: Role, ordinal: int) -> str:
    """For example worker-3."""
    return f"{role}-{ordinal}"


def secret_name(training: str, uid: str) -> str:
    """The Secret of one training; a later one of the same name has another."""
    return f"{training}-tls-{uid[:8]}"


def of_training(training: str) -> dict[str, str]:
    """The labels that every object of a training has."""
    return {TRAINING: training, "app.kubernetes.io/managed-by": "paceline"}


def of_pod(training: str, role: Role, ordinal: int, attempt: int) -> dict[str, str]:
    """The labels of a pod."""
    return of_training(training) | {ROLE: str(role), ORDINAL: str(ordinal), ATTEMPT: str(attempt)}


def training_of(metadata: Mapping[str, Any]) -> str:
    """The name of the training that a pod with a training's label belongs to: people can change the label.

    And an owner's name may be any text, as `../../pods`, which must not come into the path of a call.
    """
    owners = (str(it["name"]) for it in metadata.get("ownerReferences", ()) if it["kind"] == KIND)
    name = next(owners, str(metadata["labels"][TRAINING]))
    return name if NAME.fullmatch(name) else NOBODY


def selector(training: str) -> str:
    """Selects the pods of a training."""
    return f"{TRAINING}={training}"
