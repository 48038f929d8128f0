"""Use the dependencies in a pod's copy of Paceline. images/runtime/build.py describes the copy's layout.

Each wheel is unpacked into a folder of its own when it is first needed, so any one package can be put on the path
without the others. Paceline's own processes get all of them. A script's process gets none until it imports a part of
Paceline that needs them, and then only those that the image lacks or has in an unsuitable version. NumPy is supplied
only if it is missing, because torch was built for the image's.

This is a top-level module, so that a script that does not use Paceline does not import the package. A measured script
loads it, so it must work in Python 3.9 too.
"""

from __future__ import annotations

import importlib.util
import operator
import os
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

ROOT = os.path.abspath(os.path.join(__file__, *[os.pardir] * 5))
INDEX = os.path.join(ROOT, "paceline-runtime.json")
START = os.path.join(ROOT, "start.py")
IS_COPY = os.path.isfile(INDEX)
PYTHON = f"{sys.version_info[0]}.{sys.version_info[1]}"
NUMPY = "numpy"
PIP = "pip"
NVML = "nvidia-ml-py"
PRIVATE_NVML = "paceline_pynvml"  # The name under which the probe imports pynvml, so that the script does not see it.
# What a worker's process needs. The mere presence of other packages, such as rich, would change what libraries do.
OF_WORKERS = (
    "pydantic",
    "msgspec",
    "prometheus-client",
    "safetensors",
    "xxhash",
    "obstore",
    NVML,
    "cryptography",
)
# The probe imports none of these modules, so only the script itself can cause their import.
WORKER_MODULES = (
    "paceline.training",
    "paceline.integrations",
    "paceline.examples",
    "paceline.optim",
    "paceline_core.lifecycle.launch",
    "paceline_core.spec",
)
TOOL_MODULES = ("paceline.cli", "paceline.client", "paceline.doctor", "paceline.launch")  # These need all packages.
COMPARISONS = {">=": operator.ge, "~=": operator.ge, ">": operator.gt, "==": operator.eq, "<": operator.lt}


def own_command(module: str) -> list[str]:
    """Return the command that runs one of Paceline's programs with this Python."""
    return [sys.executable, START, module] if IS_COPY else [sys.executable, "-P", "-m", module]


@lru_cache(maxsize=1)
def index() -> dict[str, Any]:
    """Return the parsed JSON index that describes the pod's copy of Paceline."""
    import json

    with open(INDEX) as file:
        described: dict[str, Any] = json.load(file)
    return described


def use_all() -> None:
    """Put the copy's dependencies first on the path of one of Paceline's own processes."""
    sys.path[:0] = [unpacked(name) for name in _packages() if name not in (NUMPY, PIP)]
    _supply_numpy()


def prepare_script(is_worker: bool) -> None:
    """Let a script's process import the copy of Paceline. `is_worker` is False if the process is only measured."""
    sys.path.insert(0, os.path.join(ROOT, "packages"))
    if is_worker and PYTHON in index()["pythons"]:
        _supply_numpy()  # Now, because torch looks for it only once.
    sys.meta_path.insert(0, _DependencyFinder(("paceline",) if is_worker else WORKER_MODULES))


class _DependencyFinder(MetaPathFinder):
    """A watcher of imports that supplies dependencies just before the first module that needs them is loaded."""

    def __init__(self, worker_modules: Sequence[str]) -> None:
        self._needs: dict[str, Sequence[str] | None] = dict.fromkeys(TOOL_MODULES)
        self._needs.update(dict.fromkeys(worker_modules, OF_WORKERS))

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        del path, target
        if name == PRIVATE_NVML:
            return importlib.util.spec_from_file_location(name, os.path.join(unpacked(NVML), "pynvml.py"))
        if name in self._needs:
            _supply(self._needs[name] or list(index()["requires"]))
            supplied = self._needs[name]
            self._needs = {module: needs for module, needs in self._needs.items() if needs != supplied}
        return None


def unsuitable(names: Iterable[str]) -> dict[str, str | None]:
    """Return the packages, among `names` and their dependencies, that must come from Paceline's copy.

    Each is mapped to its unsuitable version in the image, or to None if the image lacks it.
    """
    pending = [(name, index()["requires"][name]) for name in names]
    found: dict[str, str | None] = {}
    while pending:
        name, bounds = pending.pop()
        if name == NUMPY or name in found:
            continue
        version = _installed(name)
        if version is None or not _is_within(version, bounds):
            found[name] = version
            pending.extend(_packages()[name]["requires"].items())
    return found


def _supply(names: Iterable[str]) -> None:
    """Put the copy's version of each missing or unsuitable package first on `sys.path`, and print which ones."""
    packages = _packages()
    replaced = unsuitable(names)
    sys.path[:0] = [unpacked(name) for name in replaced]
    _supply_numpy()
    # Whoever has already imported the image's version keeps its reference to it.
    modules = {module for name in replaced for module in packages[name]["modules"]}
    for loaded in [name for name in sys.modules.copy() if name.partition(".")[0] in modules]:
        del sys.modules[loaded]
    if NUMPY in packages and _folder(NUMPY) in sys.path and replaced:
        replaced[NUMPY] = None
    if replaced:
        _say_once(_describe(replaced, packages))


def _describe(replaced: Mapping[str, str | None], packages: Mapping[str, Any]) -> str:
    parts = []
    for name, version in sorted(replaced.items()):
        instead = f" (instead of {version})" if version else ""
        parts.append(f"{name} {packages[name]['version']}{instead}")
    return f"paceline: the image lacks these packages, so the script gets Paceline's: {', '.join(parts)}"


def _say_once(line: str) -> None:
    """Print a line to standard error, unless another process of this pod has already printed it."""
    import zlib

    with suppress(OSError), open(os.path.join(ROOT, f"said-{zlib.crc32(line.encode()):x}"), "x"):
        print(line, file=sys.stderr, flush=True)


def _supply_numpy() -> None:
    if NUMPY not in sys.modules and importlib.util.find_spec(NUMPY) is None:
        sys.path.append(unpacked(NUMPY))


def _installed(name: str) -> str | None:
    from importlib import metadata

    try:
        return metadata.version(name)
    except metadata.PackageNotFoundError:
        return None


def _is_within(version: str, bounds: Iterable[Sequence[str]]) -> bool:
    from paceline_core.versions import release

    comparable = [(COMPARISONS[name], bound) for name, bound in bounds if name in COMPARISONS]
    return all(compare(release(version), release(bound)) for compare, bound in comparable)


def _packages() -> dict[str, Any]:
    pythons = index()["pythons"]
    if PYTHON not in pythons:
        raise ImportError(f"{sys.executable} is Python {PYTHON}, but Paceline needs one of {', '.join(pythons)}")
    packages: dict[str, Any] = pythons[PYTHON]
    return packages


def _package(name: str) -> dict[str, Any]:
    # NVML's binding is pure Python, so it also serves a measured script whose Python the copy has no wheels for.
    packages = next(iter(index()["pythons"].values())) if name == NVML else _packages()
    return dict(packages[name])


def _folder(name: str) -> str:
    return os.path.join(ROOT, _package(name)["wheel"].removesuffix(".whl"))


def unpacked(name: str) -> str:
    """Return the folder with one of the copy's packages, after unpacking it if no other process has."""
    folder = _folder(name)
    if not os.path.isdir(folder):
        import shutil
        import zipfile

        partial = f"{folder}.{os.urandom(4).hex()}"
        try:
            for archive in filter(None, map(_package(name).get, ("wheel", "shares"))):
                with zipfile.ZipFile(os.path.join(ROOT, "wheels", archive)) as files:
                    files.extractall(partial)
            os.rename(partial, folder)
        except OSError:
            shutil.rmtree(partial, ignore_errors=True)
            if not os.path.isdir(folder):
                raise
    return folder
