"""Assign certificates to a training's pods: one per pod or, in a very large training, one per group of workers.

All of a training's certificates are in one Secret, created by one write, and a Secret holds at most 1 MiB.
"""

import base64
import math
import secrets
from collections.abc import Mapping
from typing import Any

from paceline_core.lifecycle import signatures
from paceline_core.lifecycle.launch import Role
from paceline_core.spec import TrainingSpec
from paceline_credentials import AUTHORITY, CERTIFICATE, FILES
from paceline_credentials.rotation import RotationChange
from paceline_operator.objects import labels

Object = dict[str, Any]

# Bounds on the seconds allowed for every kubelet to deliver new files. A kubelet syncs about once a minute.
LEAST_SPREAD = 120.0
MAX_SPREAD = 600.0
MAX_CERTIFICATES = 1000  # Limit on worker certificates, which take 0.8 kB each.


def servers(spec: TrainingSpec) -> list[str]:
    """Return the certificate names of the servers or the coordinator."""
    if spec.ring:
        return [labels.replica_name(Role.COORDINATOR, 0)]
    return [labels.replica_name(Role.SERVER, ordinal) for ordinal in range(spec.server.replicas)]


def workers(spec: TrainingSpec) -> dict[str, range]:
    """Map each worker certificate's name to the ranks in the pods that use it."""
    pods = spec.workers.replicas
    size = _pods_of_one(spec)
    processes = spec.workers.processes
    return {
        labels.replica_name(Role.WORKER, first): range(first * processes, min(first + size, pods) * processes)
        for first in range(0, pods, size)
    }


def name_of(spec: TrainingSpec, role: Role, ordinal: int) -> str:
    """Return the name of a pod's certificate."""
    return labels.replica_name(role, ordinal - ordinal % _pods_of_one(spec) if role is Role.WORKER else ordinal)


def secret_data(issued: Mapping[str, Mapping[str, bytes]]) -> dict[str, str]:
    """Return the Secret's data for these certificates. The CA certificate is stored once."""
    data = {_key(name, file): text for name, files in issued.items() for file, text in files.items()}
    return {name: base64.b64encode(text).decode() for name, text in data.items()}


def with_signing_key(secret: Object, earlier: Object | None) -> Object:
    """Return the Secret with a signing key. That of an earlier version is kept, because it has signed stored files."""
    key = signing_key(earlier) or secrets.token_hex(32)
    return {**secret, "data": {**secret["data"], signatures.SECRET_ITEM: base64.b64encode(key.encode()).decode()}}


def signing_key(secret: Object | None) -> str:
    """Return the key in a training's Secret, or "" if there is none."""
    return base64.b64decode((secret or {}).get("data", {}).get(signatures.SECRET_ITEM, "")).decode(errors="replace")


def public(spec: TrainingSpec, secret: Object) -> tuple[bytes, bytes]:
    """Return the trusted CAs and the first server's certificate. Raises KeyError, TypeError or ValueError."""
    data = secret["data"]
    return base64.b64decode(data[AUTHORITY]), base64.b64decode(data[_key(servers(spec)[0], CERTIFICATE)])


def changed(secret: Object, change: RotationChange) -> Object:
    """Return the Secret with one rotation step applied."""
    authorities = {AUTHORITY: base64.b64encode(change.authorities).decode()}
    return {**secret, "data": {**secret["data"], **secret_data(change.issued), **authorities}}


def spread(spec: TrainingSpec) -> float:
    """Return the seconds to wait between publishing a new CA and relying on it."""
    return min(MAX_SPREAD, max(LEAST_SPREAD, spec.security.certificate_seconds / 12))


def items(spec: TrainingSpec, role: Role, ordinal: int) -> list[dict[str, str]]:
    """Return the Secret's items that a pod mounts."""
    name = name_of(spec, role, ordinal)
    return [{"key": _key(name, file), "path": file} for file in FILES]


def _key(name: str, file: str) -> str:
    return file if file == AUTHORITY else f"{name}.{file}"


def _pods_of_one(spec: TrainingSpec) -> int:
    return math.ceil(spec.workers.replicas / MAX_CERTIFICATES)
