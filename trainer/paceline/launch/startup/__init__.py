"""Prepare a worker's Python: fix its hash seed, and make it load this folder's sitecustomize.py before the script."""

import os
from collections.abc import Mapping
from pathlib import Path

from paceline.launch.startup import paceline_runtime

PREFIX = "PACELINE_"  # Not imported, because a pod's copy of Paceline loads this before its dependencies.
HASH_SEED = "0"
HOOKS = PREFIX + "HOOKS"  # paceline_hooks.pth puts the folder in this variable first on Python's path.
# A file that the hooks create when torch is imported, and to which they write why they cannot measure.
PROBE_FILE = PREFIX + "PROBE_FILE"
LOOPBACK = PREFIX + "LOOPBACK"  # Set in a local run; see paceline_loopback.py.
USER_BASE = PREFIX + "USER_BASE"  # The user's own PYTHONUSERBASE, or "".


def environment(variables: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of the environment. For a worker, put this folder first on PYTHONPATH and set a hash seed.

    With one hash seed, a set of strings has the same order in every worker, attempt and resumed run. The default is
    applied here and not by the operator, because a pod's `env` would override the user's `envFrom` and image.
    """
    if variables.get(PREFIX + "ROLE") != "worker":
        return dict(variables)
    return with_hooks(variables) | {"PYTHONHASHSEED": variables.get("PYTHONHASHSEED") or HASH_SEED}


def for_measuring(variables: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of the environment in which Python finds the hooks even if the command replaces PYTHONPATH."""
    return with_hooks(variables) | {HOOKS: str(Path(__file__).parent)}


def with_hooks(variables: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of the environment with this folder first on PYTHONPATH."""
    paths = [str(Path(__file__).parent), *filter(None, [variables.get("PYTHONPATH")])]
    return {**variables, "PYTHONPATH": os.pathsep.join(paths), **_user_base(variables)}


def _user_base(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that point Python's user site to the pod's copy of Paceline.

    See images/runtime/paceline_user_site.py.
    """
    if not paceline_runtime.IS_COPY or USER_BASE in variables:
        return {}
    own = os.path.join(paceline_runtime.ROOT, "user-base")
    return {"PYTHONUSERBASE": own, USER_BASE: variables.get("PYTHONUSERBASE", "")}
