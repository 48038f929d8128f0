"""Stream tensors on any device to and from safetensors files, a few megabytes at a time."""

from collections.abc import Callable, Iterator, Mapping

import numpy
import torch

from paceline.base.files.content import PIECE, Content, PieceReader
from paceline.training.model import safetensors_files
from paceline.training.model.signature import TensorInfo
from paceline.training.model.tensor_bytes import memory, storable


def content(
    tensors: Mapping[str, torch.Tensor],
    metadata: Mapping[str, str] | None = None,
    read: Callable[[str], Iterator[memoryview]] | None = None,
) -> Content:
    """Return a file with these tensors, which are read while it is written. Tied ones are each stored in full.

    `read` replaces the function that yields the bytes of the named tensor.
    """
    stored = {name: storable(tensor.detach()) for name, tensor in tensors.items()}
    infos = [TensorInfo(name, tuple(each.shape), _dtype(each)) for name, each in stored.items()]
    return safetensors_files.encode(infos, read or (lambda name: _pieces(stored[name])), metadata)


def raw(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's bytes on its device. They are a view if it is contiguous."""
    dense = tensor.contiguous()
    # A single element counts as contiguous with any stride, but a view of another dtype needs a stride of 1.
    return dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)


def empty(info: TensorInfo) -> torch.Tensor:
    """Allocate a stored tensor on the CPU."""
    return torch.empty(info.shape, dtype=getattr(torch, info.dtype), device="cpu")


class TensorReader:
    """A reader that passes over a file's tensors once, in their stored order. It raises ValueError if malformed."""

    def __init__(self, source: PieceReader) -> None:
        self._source = source
        self.infos = safetensors_files.read_header(source.read, source.nbytes)[0]
        self._buffer = torch.empty(min(PIECE, source.nbytes), dtype=torch.uint8, device="cpu")

    def __iter__(self) -> Iterator[TensorInfo]:
        """Yield each tensor's description. Any of a tensor's data that the caller does not read is skipped."""
        for info in self.infos:
            self._end = self._source.position + info.nbytes
            yield info
            self._source.skip_to(self._end)

    def fill(self, tensor: torch.Tensor) -> None:
        """Read the current tensor, or its next rows, into a tensor of the same dtype."""
        target = storable(tensor.detach())
        if self._source.position + target.nbytes > self._end:
            raise ValueError("a tensor is smaller than expected")
        dense = target.contiguous()
        for part in raw(dense).split(PIECE):
            self._source.read_into(memory(self._buffer[: len(part)]))
            part.copy_(self._buffer[: len(part)])
        if dense is not target:
            target.copy_(dense)

    def load(self, info: TensorInfo) -> torch.Tensor:
        """Return the current tensor, or its next rows, on the CPU."""
        self.fill(tensor := empty(info))
        return tensor


def _dtype(tensor: torch.Tensor) -> str:
    """Return the stored dtype. A packed one, such as two float4 in a byte, is stored as bytes."""
    name = str(tensor.dtype).removeprefix("torch.")
    return "uint8" if name not in safetensors_files.DTYPES and tensor.element_size() == 1 else name


def _pieces(tensor: torch.Tensor) -> Iterator[memoryview]:
    for part in raw(tensor).split(PIECE) if tensor.numel() else ():
        yield numpy.from_dlpack(part.cpu()).data  # Unlike `numpy()`, this leaves the script's tensor resizable.
