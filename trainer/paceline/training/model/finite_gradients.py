"""Detect non-finite gradients: those whose norm is infinite or NaN.

The check makes one pass over the memory, without a copy. A norm that overflows float32 counts as infinite even if every
element is finite, because the squares that Adam and similar optimizers keep would overflow too.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy
import torch

from paceline.base._torch.tensors import norm_each

PART = 10_000  # BLAS computes a dot product of up to this many elements without starting threads.
DOTTED = (torch.float32, torch.float64)
HALVES = (torch.float16, torch.bfloat16)  # Their norms are computed in float32.


def first_not_finite(gradients: Sequence[Any | None]) -> int | None:
    """Return the index of the first gradient whose norm is not finite, or None if there is none.

    A gradient is a tensor or a one-dimensional NumPy array. On a GPU, this synchronizes with the device.
    """
    if all_finite([g for g in gradients if g is not None]):
        return None
    return next((index for index, g in enumerate(gradients) if g is not None and not all_finite([g])), None)


def all_finite(gradients: Sequence[Any]) -> bool:
    """Return True if every norm is finite. On a GPU, this takes one call per dtype, and one transfer."""
    groups: dict[tuple[torch.device, torch.dtype], list[torch.Tensor]] = {}
    arrays: list[Any] = []
    with torch.no_grad():
        for gradient in gradients:
            if isinstance(gradient, numpy.ndarray):
                arrays.append(gradient)
                continue
            values = gradient.coalesce().values() if gradient.is_sparse else gradient
            if values.is_cpu and values.dtype in DOTTED and values.is_contiguous():
                flat = values.view(-1)
                if not math.isfinite(torch.dot(flat, flat)):  # This takes half as long as a norm.
                    return False
            else:
                groups.setdefault((values.device, values.dtype), []).append(values)
        flags = [
            torch.stack(norm_each(members, torch.float32 if dtype in HALVES else None)).isfinite().all()
            for (_, dtype), members in groups.items()
        ]
        if flags and not torch.stack([flag.to(flags[0].device) for flag in flags]).all():
            return False
    return not arrays or _arrays_finite(arrays)


def norms_by_index(gradients: Sequence[torch.Tensor | None]) -> list[tuple[int, torch.Tensor]]:
    """Return the index and norm of each gradient that exists, without waiting for a GPU. All have one dtype."""
    present = [(index, g) for index, g in enumerate(gradients) if g is not None]
    if not present:
        return []
    dtype = torch.float32 if present[0][1].dtype in HALVES else None
    norms = norm_each([g for _, g in present], dtype)
    return [(index, norm) for (index, _), norm in zip(present, norms, strict=True)]


def is_certainly_finite(values: torch.Tensor) -> bool:
    """Return True if one CPU dot product proves a 1-D tensor finite. False may mean that it was not checked."""
    return values.is_cpu and values.dtype in DOTTED and math.isfinite(torch.dot(values, values))


def _arrays_finite(arrays: Sequence[Any]) -> bool:
    """Check the arrays with NumPy's dot product, which has less call overhead than torch's."""
    with numpy.errstate(all="ignore"):
        return all(math.isfinite(_squares(array)) for array in arrays)


def _squares(array: Any) -> Any:
    """Return the sum of squares in the array's own dtype. Large arrays go to torch, which has its own threads."""
    if len(array) <= PART:
        return array.dot(array)
    values = torch.from_numpy(array)
    return torch.dot(values, values)
