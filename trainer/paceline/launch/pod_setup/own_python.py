"""Support running on the Python that is bundled with a pod's copy of Paceline.

images/runtime/own_python.py builds that Python. This module imports only the standard library.
"""

import os
import sys
from collections.abc import MutableMapping

HIDDEN = "PACELINE_HIDDEN_"  # images/runtime/python.c puts this before the names of variables that it hides.
_LIBRARY = os.path.dirname(sys.executable)


def is_running() -> bool:
    """Return True if this process runs on the bundled Python."""
    return os.path.isfile(os.path.join(_LIBRARY, "stdlib.zip"))


def restore(variables: MutableMapping[str, str]) -> None:
    """Restore the container's environment variables that the bundled Python's launcher has hidden.

    Also point `sys.executable` to that launcher.
    """
    del variables["LC_ALL"]
    for name in [name for name in variables if name.startswith(HIDDEN)]:
        variables[name.removeprefix(HIDDEN)] = variables.pop(name)
    sys.executable = os.path.join(os.path.dirname(_LIBRARY), "bin/python")
