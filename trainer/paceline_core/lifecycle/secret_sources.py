"""Tell a pod which of its variables and files come from Secrets, so that it can mask their values."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

VARIABLE = "PACELINE_MASKED"  # A JSON list of the names of variables, and of absolute paths.
COPY_PREFIX = "PACELINE_SECRET_"


def named_in(container: dict[str, Any], volumes: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the container with VARIABLE first in its `env`, if it takes anything from a Secret."""
    secret_volumes = {
        volume.get("name")
        for volume in volumes
        if any("secret" in source for source in (volume, *volume.get("projected", {}).get("sources", ())))
    }
    sources = [each["name"] for each in container["env"] if "secretKeyRef" in each.get("valueFrom", {})]
    mounts = [each for each in container.get("volumeMounts", ()) if each.get("name") in secret_volumes]
    sources += ["/" + each.get("mountPath", "").lstrip("/") for each in mounts]
    whole = [each for each in container.get("envFrom", ()) if "secretRef" in each]
    copies = [{**each, "prefix": COPY_PREFIX + each.get("prefix", "")} for each in whole]
    if not (sources or copies):
        return container
    named = {**container, "env": [{"name": VARIABLE, "value": json.dumps(sources)}, *container["env"]]}
    return {**named, "envFrom": [*container["envFrom"], *copies]} if copies else named
