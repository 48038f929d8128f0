"""Check whether a command can be forked safely, and list the modules to import before the fork.

A script may set variables or install hooks before it imports torch. It is therefore forked only if it reaches that
import through other imports that are known to do neither.
"""

import ast
import importlib.util
import os
import shutil
import sys
import sysconfig
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.machinery import PathFinder
from pathlib import Path

SERVER = ("-P", "-m", "paceline.server")
SERVER_MODULES = ("torch", "paceline.backends.parameter_server.server.service")
SHARED = frozenset({"numpy", "pandas", "scipy", "sklearn"})  # Slow to import, and safe to fork afterwards.
HARMLESS = SHARED | sys.stdlib_module_names | {"paceline", "torch", "matplotlib", "PIL", "tqdm", "yaml"}
NEED_NEW_INTERPRETER = ("PYTHONSAFEPATH", "PYTHONINSPECT", "COVERAGE_PROCESS_START", "COVERAGE_PROCESS_CONFIG")
MAX_SOURCE_BYTES = 1 << 20


@dataclass(frozen=True)
class Program:
    """A Python command that can be forked."""

    executable: str
    arguments: Sequence[str]  # A script or `-m` and a module, then their own arguments.
    first_path: str | None  # The folder that Python puts first on sys.path.
    modules: Sequence[str]  # To import before the fork.


def forkable(command: Sequence[str], environment: Mapping[str, str], folder: Path) -> Program | None:
    """Return the program of a command that runs in `folder`, or None if it needs a new interpreter."""
    try:
        return _program(command, environment, folder)
    except (OSError, ValueError, SyntaxError, ImportError, RecursionError, MemoryError):
        return None  # A new interpreter reports the problem in the usual words.


def _program(command: Sequence[str], environment: Mapping[str, str], folder: Path) -> Program | None:
    executable = _this_python(command[0], environment, folder)
    path = [str(folder / entry) for entry in environment.get("PYTHONPATH", "").split(os.pathsep) if entry]
    if executable is None or any(map(environment.get, NEED_NEW_INTERPRETER)) or _is_customized([*path, *sys.path]):
        return None
    arguments = command[1:]
    if tuple(arguments) == SERVER:
        is_coordinator = environment.get("PACELINE_ROLE") == "coordinator"  # It does not import torch.
        return None if is_coordinator else Program(executable, arguments[1:], None, SERVER_MODULES)
    if environment.get("PYTHONUNBUFFERED") == "1" and list(arguments[:1]) == ["-u"]:
        arguments = arguments[1:]
    match arguments:
        case ["-m", module, *_]:
            first_path = folder.resolve()
            sources = _sources(module, [str(first_path), *path])
        case [script, *_] if script.endswith(".py") and not script.startswith("-"):
            sources = [(folder / script).resolve()]
            first_path = sources[0].parent
        case _:
            return None
    modules = shared_modules([statement for source in sources for statement in _statements(source)])
    return Program(executable, arguments, str(first_path), modules) if modules else None


def _this_python(name: str, environment: Mapping[str, str], folder: Path) -> str | None:
    """Return the path of a command's program if it is this interpreter, in the same virtual environment."""
    found = shutil.which(str(folder / name) if os.sep in name else name, path=environment.get("PATH", os.defpath))
    is_ours = found and Path(found).parent == Path(sys.executable).parent and Path(found).samefile(sys.executable)
    return found if is_ours else None


def _is_customized(path: Sequence[str]) -> bool:
    """Return True if the user has code that each interpreter runs at its start. Debian's own does not count."""
    specs = (PathFinder.find_spec(name, path) for name in ("sitecustomize", "usercustomize"))
    return any(spec and os.path.dirname(spec.origin or "") != sysconfig.get_path("stdlib") for spec in specs)


def _sources(module: str, path: Sequence[str]) -> list[Path]:
    """Return the files that `python -m` runs, in order, without importing anything. Raises ImportError."""
    top, *inner = module.split(".")
    spec = PathFinder.find_spec(top, path) or importlib.util.find_spec(top)
    sources = []
    for name in (*inner, "__main__"):
        if spec is None or spec.submodule_search_locations is None:
            break
        if spec.origin and top != "paceline":
            sources.append(Path(spec.origin))
        spec = PathFinder.find_spec(name, list(spec.submodule_search_locations))
    if spec is None or spec.origin is None:
        raise ImportError(module)
    return [*sources, Path(spec.origin)]


def _statements(source: Path) -> list[ast.stmt]:
    if not source.is_file() or source.stat().st_size > MAX_SOURCE_BYTES:  # A pipe could be read only once.
        raise ImportError(source)
    with warnings.catch_warnings(action="ignore"):  # The workers print them.
        return ast.parse(source.read_bytes()).body


def shared_modules(statements: Sequence[ast.stmt]) -> list[str]:
    """Return the modules to import in advance for a script, or none if other code could run before `import torch`."""
    imported = list(_leading_imports(statements))
    packages = [name.partition(".")[0] for name in imported]
    harmless = next((number for number, package in enumerate(packages) if package not in HARMLESS), len(packages))
    if "torch" not in packages[:harmless]:
        return []
    shared = [name for name, package in zip(imported[:harmless], packages, strict=False) if package in SHARED]
    # The hooks in sitecustomize treat a script differently once it has imported Paceline.
    ours = ["paceline.worker.training"] if "paceline" in packages else ["paceline_core.launch", "prometheus_client"]
    return ["torch", *ours, *shared]


def _leading_imports(statements: Sequence[ast.stmt]) -> Iterator[str]:
    """Yield the modules that are imported before the first statement of another kind, apart from docstrings."""
    for statement in statements:
        match statement:
            case ast.Import(names=names):
                yield from (alias.name for alias in names)
            case ast.ImportFrom(module=module, level=level):
                yield "." * level + (module or "")
            case ast.Expr(value=ast.Constant()):
                pass
            case _:
                return
