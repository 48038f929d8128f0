"""Detect from an error message that a file next to the script shadows a standard or installed module."""

import re
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import PathFinder
from pathlib import Path

# The errors that Python raises when it has imported the wrong module.
ERRORS = re.compile(
    r"cannot import name '[^']*' from (?:partially initialized module )?'([\w.]+)'"
    r"|module '([\w.]+)' has no attribute"
    r"|No module named '([\w.]+)'; '[\w.]+' is not a package"
    r"|__path__ attribute not found on '([\w.]+)'"
)


def hint(error: str, folder: Path, command: Sequence[str]) -> str | None:
    """Return advice if a shadowing file explains `error`, or None. `folder` is the command's working directory."""
    match = ERRORS.search(error)
    if match is None:
        return None
    name = next(filter(None, match.groups())).partition(".")[0]
    directories = [folder, *(folder.joinpath(word).parent for word in command if word.endswith(".py"))]
    for file in _files(name, directories):
        if name in sys.stdlib_module_names or _is_elsewhere(name, directories):
            return f"{file} shadows the module {name!r}: rename it"
    return None


def _files(name: str, directories: Sequence[Path]) -> Iterator[Path]:
    for directory in directories:
        yield from (file for file in (directory / f"{name}.py", directory / name / "__init__.py") if file.is_file())


def _is_elsewhere(name: str, directories: Sequence[Path]) -> bool:
    """Return True if a module of this name is installed outside `directories`."""
    own = {directory.resolve() for directory in directories}
    return PathFinder.find_spec(name, [p for p in sys.path if Path(p).resolve() not in own]) is not None
