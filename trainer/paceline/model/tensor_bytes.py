"""Zero-copy byte views of tensors, for sending and receiving them."""

from collections.abc import Sequence
from typing import Any

import torch

from paceline.model.signature import TensorInfo
from paceline_core.buckets import Bucket


def memory(tensor: torch.Tensor) -> memoryview:
    """Return a view of a contiguous CPU tensor's bytes."""
    if not tensor.numel():
        return memoryview(b"")
    return memory_of(tensor.detach().view(-1).view(torch.uint8).numpy())


def memory_of(array: Any) -> memoryview:
    """Return a view of a contiguous array's bytes."""
    return memoryview(array).cast("B")


def storable(tensor: torch.Tensor) -> torch.Tensor:
    """Return the tensor in a dtype that safetensors supports.

    complex128 becomes pairs of float64, which `torch.view_as_complex` converts back.
    """
    return torch.view_as_real(tensor.resolve_conj()) if tensor.dtype is torch.complex128 else tensor


class Bytes:
    """The buffer of one bucket, with views of the whole and of each slice."""

    def __init__(self, bucket: Bucket, infos: Sequence[TensorInfo]) -> None:
        self.raw = torch.zeros(bucket.nbytes, dtype=torch.uint8, device="cpu")
        self.view = memory(self.raw)
        self.slices = []
        for cut in bucket.slices:
            dtype = getattr(torch, infos[cut.parameter].dtype)
            end = cut.offset + (cut.stop - cut.start) * dtype.itemsize
            self.slices.append(self.raw[cut.offset : end].view(dtype))
        dtypes = {piece.dtype for piece in self.slices}
        # `values` is a typed view of the whole buffer, or None if the slices have different dtypes.
        self.values = self.raw.view(*dtypes) if len(dtypes) == 1 else None
