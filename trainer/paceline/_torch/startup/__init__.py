"""Make a worker's Python load this folder's sitecustomize.py, which runs before the script."""

import os
from collections.abc import Mapping
from pathlib import Path

from paceline_core.launch import PREFIX


def environment(variables: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of the environment, with this folder prepended to PYTHONPATH if it is a worker's."""
    if variables.get(PREFIX + "ROLE") != "worker":
        return dict(variables)
    paths = [str(Path(__file__).parent), *filter(None, [variables.get("PYTHONPATH")])]
    return {**variables, "PYTHONPATH": os.pathsep.join(paths)}
