"""The oldest release whose images and operator work with this one, and the refusal of earlier ones.

Every release rejects a spec with a field that it does not know. So the specs that pods receive, and those with which
the client checks a cluster, always have a field that the oldest supported release has introduced.
"""

import re
from collections.abc import Mapping
from typing import Any

VERSION = "0.6.0"
# An earlier trainer's error for that field, in Paceline's words or in pydantic's.
REJECTED = re.compile(r"too old for .*runPolicy\.keepProgress|runPolicy\.keepProgress\s+Extra inputs")
OLD_IMAGE = (
    f"the Paceline in its image is older than {VERSION}; rebuild the image with the current version, or set "
    "`spec.injectPaceline: Always`, and create the training again"
)
OLD_OPERATOR = f"the cluster's Paceline is older than {VERSION}; upgrade its chart with `helm upgrade`"


def required_by(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return a spec with the same meaning, which earlier releases reject."""
    return {**spec, "runPolicy": {"keepProgress": False, **(spec.get("runPolicy") or {})}}
