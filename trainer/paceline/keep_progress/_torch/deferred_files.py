"""Copy the tensors of a framework's large files into buffers on the host, so that a thread can write the files later.

The buffers serve every save, because writing a file into memory would cost a serialization and new pages each time.
A file whose contents are not plain tensors and values, such as a DTensor's, is written at once.
"""

from __future__ import annotations

import copy
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch

from paceline.base._torch import device as devices
from paceline.keep_progress._torch.replaced import replaced
from paceline.keep_progress.fingerprints import MAX_DEPTH, SCALARS

LEAST_BYTES = 1 << 20  # A smaller file takes no time.
Writer = tuple[Any, str]  # An object, and the name of its function that takes a state and a path.


class DeferredFile(NamedTuple):
    """One file that has yet to be written. `name` is its path within the save."""

    name: Path
    state: Any
    write: Callable[[str], object]


class DeferredFiles:
    """The buffers of one rank, and the files of its latest save."""

    def __init__(self) -> None:
        self.files: list[DeferredFile] = []
        self.allocating_seconds = 0.0  # In the latest save. Later ones do not need them again.
        self._buffers: list[torch.Tensor] = []
        self._used = 0

    @property
    def nbytes(self) -> int:
        """Return the size of the buffers."""
        return sum(each.numel() * each.element_size() for each in self._buffers)

    @contextmanager
    def deferring(self, folder: Path, writers: Iterable[Writer]) -> Iterator[None]:
        """Defer the files that these functions write into a folder. The files of the save before become invalid."""
        self.files = []
        self.allocating_seconds = 0.0
        self._used = 0
        with ExitStack() as stack:
            for owner, name in writers:
                if (original := getattr(owner, name, None)) is not None:
                    stack.enter_context(replaced(owner, **{name: partial(self._write, folder, original)}))
            yield
        del self._buffers[self._used :]

    def _write(self, folder: Path, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        if len(arguments) < 2 or not isinstance(arguments[1], (str, os.PathLike)):
            return original(*arguments, **keywords)
        state, path, *rest = arguments
        if not Path(path).is_relative_to(folder) or (_plain_bytes(state, MAX_DEPTH) or 0) < LEAST_BYTES:
            return original(*arguments, **keywords)
        state = self._copied(state, {})
        name = Path(path).relative_to(folder)
        self.files.append(DeferredFile(name, state, lambda target: original(state, target, *rest, **keywords)))
        return None

    def _copied(self, value: Any, copies: dict[object, torch.Tensor]) -> Any:
        if isinstance(value, torch.Tensor):
            key = value.device, value.data_ptr(), value.dtype, value.shape, value.stride()  # Tied weights stay tied.
            if key not in copies:
                copies[key] = self._next_buffer(value).copy_(value.detach())
            return copies[key]
        if isinstance(value, dict):
            copied = copy.copy(value)  # A state dict has attributes.
            for name, each in value.items():
                copied[name] = self._copied(each, copies)
            return copied
        return value if type(value) in SCALARS else type(value)(self._copied(each, copies) for each in value)

    def _next_buffer(self, like: torch.Tensor) -> torch.Tensor:
        index = self._used
        self._used += 1
        # A fused optimizer needs its state in the memory format of the weights, such as channels_last.
        wanted = torch.empty_like(like, device="meta", dtype=like.dtype)
        if [_layout(each) for each in self._buffers[index : index + 1]] != [_layout(wanted)]:
            began = time.monotonic()
            flat = devices.host_buffer(like.numel(), like.dtype, like.device).zero_()
            self._buffers[index : index + 1] = [flat.as_strided(wanted.shape, wanted.stride())]
            self.allocating_seconds += time.monotonic() - began
        return self._buffers[index]


def _layout(tensor: torch.Tensor) -> object:
    return tensor.shape, tensor.dtype, tensor.stride()


def _plain_bytes(value: Any, depth: int) -> int | None:
    """Return the size of a value's tensors, or None unless it has only ordinary ones, scalars and containers."""
    if type(value) in SCALARS:
        return 0
    if type(value) in (torch.Tensor, torch.nn.Parameter):
        is_ordinary = value.layout is torch.strided and not (value.is_meta or value.is_quantized)
        return int(value.numel() * value.element_size()) if is_ordinary else None
    if not depth or not (isinstance(value, dict) or type(value) in (list, tuple)):
        return None
    sizes = [_plain_bytes(each, depth - 1) for each in (value.values() if isinstance(value, dict) else value)]
    return None if None in sizes else sum(filter(None, sizes))
