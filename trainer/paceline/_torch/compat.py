"""Look up torch's private APIs on first use, so that a renamed one breaks only the feature that needs it."""

import logging
from functools import cache
from pkgutil import resolve_name
from typing import Any

import torch

from paceline_core.errors import UsageError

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
        raise UsageError(f"{_missing(name)}, which {feature} needs; install a version of torch that Paceline supports")
    return found


def _missing(name: str) -> str:
    return f"torch {torch.__version__} has no {name.replace(':', '.')}"
