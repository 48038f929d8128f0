"""Intercept torch's functions that clip gradients, however the script has imported them.

A script or a library may hold such a function before Paceline is imported. Each is a decorator's wrapper, so the
function inside its closure is replaced, and the public one stays the same object.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from paceline.base._torch import compat


def intercept(name: str, replacement: Callable[..., Any]) -> None:
    """Make `torch.nn.utils.NAME(...)` call `replacement(original, ...)` without gradients. Call this once per name."""
    wrapper = getattr(torch.nn.utils, name)
    cell = dict(zip(wrapper.__code__.co_freevars, wrapper.__closure__ or (), strict=True)).get("func")
    if cell is None:
        compat.warn_missing(f"nn.utils.{name}.func", "each worker clips its own gradient; use gradients.maxNorm")
    else:
        cell.cell_contents = partial(replacement, cell.cell_contents)
