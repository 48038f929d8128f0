"""Look up torch's private APIs on first use, so that a renamed one breaks only the feature that needs it."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from operator import attrgetter
from pkgutil import resolve_name
from typing import Any

import torch

from paceline_core import versions
from paceline_core.errors import UsageError

log = logging.getLogger("paceline")


@cache
def find(name: str) -> Any:
    """Return the object with a name such as `torch._C:_current_autograd_node`, or None if this torch lacks it."""
    try:
        return resolve_name(name)
    except (ImportError, AttributeError):
        return None


# The compiler recognizes these functions by their identity. They are public from torch 2.3 on.
OLD_IS_COMPILING = "torch._utils:is_compiling"
is_compiling: Callable[[], bool] = find("torch:compiler.is_compiling") or find(OLD_IS_COMPILING)
is_dynamo_compiling: Callable[[], bool] = find("torch:compiler.is_dynamo_compiling") or is_compiling


def optional(name: str, consequence: str) -> Any:
    """Return the named object. If it is missing, warn about the `consequence` and return None."""
    found = find(name)
    if found is None:
        warn_missing(name, consequence)
    return found


def recent(name: str, consequence: str) -> Any:
    """Look up an API that only recent torch releases have, and return it or None.

    A missing one gets a warning only if this torch is newer than the tested releases.
    """
    return optional(name, consequence) if is_newer_than_tested() else find(name)


def attribute(owner: object, path: str, consequence: str, default: Any) -> Any:
    """Return a dotted attribute of one of torch's objects, or warn about the `consequence` and return `default`."""
    try:
        return attrgetter(path)(owner)
    except AttributeError:
        warn_missing(f"{type(owner).__name__}.{path}", consequence)
        return default


def is_newer_than_tested() -> bool:
    """Return True if this torch is newer than the tested releases."""
    return versions.is_newer_than_tested(torch.__version__)


@cache
def warn_missing(name: str, consequence: str) -> None:
    """Warn, once per process, that this torch lacks an API.

    A script that is only measured may use an old torch. Its missing APIs are expected, and docs/versions.md lists them,
    so they are logged only at the debug level.
    """
    is_expected = versions.is_too_old(torch.__version__) and "PACELINE_ROLE" not in os.environ
    log.log(logging.DEBUG if is_expected else logging.WARNING, "%s, so %s", _missing(name), consequence)


def required(name: str, feature: str) -> Any:
    """Return the named object, or raise UsageError if `feature` would give wrong results without it."""
    found = find(name)
    if found is None:
        raise UsageError(unsupported(name.replace(":", "."), feature))
    return found


@contextmanager
def required_layout(name: str, feature: str) -> Iterator[None]:
    """Return a context that converts AttributeError and TypeError to a UsageError about the torch object `name`.

    Those errors mean that this torch's object has other attributes or arguments than `feature` expects.
    """
    try:
        yield
    except (AttributeError, TypeError) as error:
        raise UsageError(unsupported(f"compatible {name} ({error})", feature)) from error


def first_missing(owner: object, paths: Iterable[str]) -> str | None:
    """Return the first of these dotted attribute paths that an object lacks, or None."""
    for path in paths:
        try:
            attrgetter(path)(owner)
        except AttributeError:
            return path
    return None


def unsupported(name: str, feature: str, library: str = "torch", version: str = torch.__version__) -> str:
    """Return the error message for an API that a library lacks, with advice if its version is too old or too new."""
    oldest, newest = versions.KNOWN_GOOD[library]
    good = f"{oldest} or newer" if versions.is_too_old(version, library) else newest
    upgrade = "" if versions.release(version) < versions.release(newest) else "upgrade Paceline, or "
    return f"{library} {version} has no {name}, which {feature} needs; {upgrade}install {library} {good}"


def _missing(name: str) -> str:
    return f"torch {torch.__version__} has no {name.replace(':', '.')}"
