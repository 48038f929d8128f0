"""Zero-copy byte views of tensors, for sending and receiving them."""

from collections.abc import Hashable, Mapping, Sequence
from functools import cached_property
from typing import Any

import torch

from paceline.base._torch.device import has_streams
from paceline.base._torch.tensors import is_wrapper, plain, stored, unwrapped
from paceline.training.model.signature import TensorInfo
from paceline_core.updates.buckets import Bucket

Data = bytes | memoryview  # A tensor's bytes. A view keeps the frame that carried them alive.


def memory(tensor: torch.Tensor) -> memoryview:
    """Return a view of a contiguous CPU tensor's bytes."""
    if not tensor.numel():
        return memoryview(b"")
    return memory_of(plain(tensor.detach().view(-1)).view(torch.uint8).numpy())


def memory_of(array: Any) -> memoryview:
    """Return a view of a contiguous array's bytes."""
    return memoryview(array).cast("B")


def identity(tensor: torch.Tensor) -> Hashable:
    """Return a value that is equal for live tensors that view the same memory in the same way, as tied weights do."""
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout is torch.strided
    if not is_plain or tensor.is_meta or not tensor.numel():
        return id(tensor)
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride(), tensor.is_conj()


def storable(tensor: torch.Tensor) -> torch.Tensor:
    """Return the tensor unwrapped, in a dtype that safetensors supports. Raises TypeError for a quantized wrapper.

    complex128 becomes pairs of float64, which `torch.view_as_complex` converts back.
    """
    tensor = plain(tensor)
    return torch.view_as_real(tensor.resolve_conj()) if tensor.dtype is torch.complex128 else tensor


def readable_tensors(state: Mapping[str, object]) -> dict[str, torch.Tensor]:
    """Return a state dict's tensors. Wrappers are replaced by their inner tensors, or left out if they hide them."""
    tensors = stored((name, each) for name, each in state.items() if isinstance(each, torch.Tensor))
    return {name: inner for name, each in tensors.items() if not is_wrapper(inner := unwrapped(each))}


class Bytes:
    """The buffer of one bucket, with views of the whole and of each slice. `raw` is its memory, as uint8."""

    def __init__(self, bucket: Bucket, infos: Sequence[TensorInfo], raw: torch.Tensor) -> None:
        self._bucket = bucket
        self._infos = infos
        self.raw = raw
        self.slices = []
        for cut in bucket.slices:
            dtype = getattr(torch, infos[cut.parameter].dtype)
            end = cut.offset + (cut.stop - cut.start) * dtype.itemsize
            self.slices.append(self.raw[cut.offset : end].view(dtype))
        dtypes = {piece.dtype for piece in self.slices}
        # `values` is a typed view of the whole buffer, or None if the slices have different dtypes.
        self.values = self.raw.view(*dtypes) if len(dtypes) == 1 else None

    @cached_property
    def view(self) -> memoryview:
        """Return the bytes of a buffer on the CPU."""
        return memory(self.raw)

    def to(self, device: torch.device) -> "Bytes":
        """Return this buffer if it is on the device, and otherwise a copy, which is queued in the current stream."""
        if self.raw.device == device:
            return self
        return Bytes(self._bucket, self._infos, self.raw.to(device, non_blocking=has_streams(device)))
