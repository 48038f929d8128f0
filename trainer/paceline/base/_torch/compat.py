"""Look up torch's private APIs on first use, so that a renamed one breaks only the feature that needs it."""

import logging
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from operator import attrgetter
from pkgutil import resolve_name
from typing import Any

import torch

from paceline_core.errors import UsageError

# For each library, the oldest and newest releases that are known to have the private names that Paceline needs.
KNOWN_GOOD = {"torch": ("2.8", "2.16"), "transformers": ("5.3", "5.27"), "lightning": ("2.5.6", "2.6.6")}
log = logging.getLogger("paceline")


@cache
def find(name: str) -> Any:
    """Return the object with a name such as `torch._C:_current_autograd_node`, or None if this torch lacks it."""
    try:
        return resolve_name(name)
    except (ImportError, AttributeError):
        return None


def optional(name: str, consequence: str) -> Any:
    """Return the named object. If it is missing, warn about the `consequence` and return None."""
    found = find(name)
    if found is None:
        warn_missing(name, consequence)
    return found


@cache
def warn_missing(name: str, consequence: str) -> None:
    """Warn, once per process, that this torch lacks an API."""
    log.warning("%s, so %s", _missing(name), consequence)


def required(name: str, feature: str) -> Any:
    """Return the named object, or raise UsageError if `feature` would give wrong results without it."""
    found = find(name)
    if found is None:
        raise UsageError(unsupported(name.replace(":", "."), feature))
    return found


@contextmanager
def required_layout(name: str, feature: str) -> Iterator[None]:
    """Raise UsageError if the torch object that this context uses has other attributes or arguments than expected."""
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
    """Return the message that a library lacks something, with the cure for a version that is too old or too new."""
    oldest, newest = KNOWN_GOOD[library]
    good = f"{oldest} or newer" if _numbers(version) < _numbers(oldest) else newest
    upgrade = "" if _numbers(version) < _numbers(newest) else "upgrade Paceline, or "
    return f"{library} {version} has no {name}, which {feature} needs; {upgrade}install {library} {good}"


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def _missing(name: str) -> str:
    return f"torch {torch.__version__} has no {name.replace(':', '.')}"
