"""Install the hooks of paceline_hooks.py if this Python supports them, and run the sitecustomize that this one shadows.

Any Python that a command starts loads this file, so it must work in Python 2.7 too.
"""

import os
import sys

import paceline_probe_file  # type: ignore[import-not-found]  # It is next to this file.

FOLDER = os.path.join("paceline", "launch", "startup")
IS_OBSERVED = "PACELINE_OBSERVE" in os.environ and "PACELINE_ROLE" not in os.environ


def _install_hooks():
    # type: () -> str
    """Install the hooks, and return "". If they cannot be installed, return the reason."""
    name = sys.implementation.name if hasattr(sys, "implementation") else "cpython"
    if name != "cpython" or sys.version_info < (3, 9):
        kind = "Python" if name == "cpython" else name
        return "it is {} {}.{}; use CPython 3.9 or newer".format(kind, *sys.version_info[:2])
    try:
        __import__("paceline_hooks")
    except Exception as error:
        if not IS_OBSERVED:  # A worker needs its hooks.
            raise
        return str(paceline_probe_file.BROKEN.format(error))
    return ""


def _run_the_hidden_one():
    # type: () -> None
    """Run the next sitecustomize on the path, if any. Skip other copies of Paceline's, because they would recurse."""
    here = os.path.dirname(os.path.abspath(__file__))
    paths = [path for path in sys.path if os.path.abspath(path) != here and not os.path.abspath(path).endswith(FOLDER)]
    if sys.version_info[0] == 2:
        import imp

        try:
            found = imp.find_module("sitecustomize", paths)
        except ImportError:
            return
        imp.load_module("paceline_hidden_sitecustomize", *found)
        return
    from importlib.machinery import PathFinder
    from importlib.util import module_from_spec

    spec = PathFinder.find_spec("sitecustomize", paths)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


_problem = _install_hooks()
if _problem and IS_OBSERVED:
    sys.meta_path.insert(0, paceline_probe_file.ReportOnImport(_problem))
_run_the_hidden_one()
