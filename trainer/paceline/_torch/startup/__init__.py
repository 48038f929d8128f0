"""Make a worker's Python load this folder's sitecustomize.py, which runs before the script."""

import os
from collections.abc import Mapping
from pathlib import Path

from paceline_core.launch import PREFIX

FOLDER = Path(__file__).parent


def environment(variables: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of the environment, with this folder prepended to PYTHONPATH if it is a worker's."""
    if variables.get(PREFIX + "ROLE") != "worker":
        return dict(variables)
    paths = [str(FOLDER), *filter(None, [variables.get("PYTHONPATH")])]
    return {**variables, "PYTHONPATH": os.pathsep.join(paths)}


def without_hooks(variables: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of the environment without what `environment` has added."""
    first, _, others = variables.get("PYTHONPATH", "").partition(os.pathsep)
    if first != str(FOLDER):
        return dict(variables)
    rest = {name: value for name, value in variables.items() if name != "PYTHONPATH"}
    return rest | ({"PYTHONPATH": others} if others else {})
