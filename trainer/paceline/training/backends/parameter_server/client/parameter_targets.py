"""The memory that receives parameters: their own if it is contiguous and on the CPU, and otherwise a staging copy."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from paceline.base._torch import device as devices
from paceline.training.model.tensor_bytes import memory
from paceline_core.updates.buckets import Bucket


class Targets:
    """A flat CPU tensor for each parameter.

    Copies to and from an accelerator do not block. Whoever reads or writes the tensors first waits for `transfers`.
    """

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self._parameters = parameters
        self._flat = _flat(dict(enumerate(parameters)))
        self._addresses = [p.data_ptr() for p in parameters]
        self.transfers: Sequence[Any] = ()  # The device events that end the latest copies.

    def refresh(self) -> None:
        """Update the targets of parameters whose memory was replaced, for example by model.to()."""
        moved = {index: p for index, p in enumerate(self._parameters) if p.data_ptr() != self._addresses[index]}
        self._flat |= _flat(moved)
        for index, parameter in moved.items():
            self._addresses[index] = parameter.data_ptr()

    def pieces(self, bucket: Bucket) -> list[memoryview]:
        """Return writable views of the bucket's bytes, including padding."""
        out = []
        end = 0
        for cut in bucket.slices:
            piece = memory(self._flat[cut.parameter][cut.start : cut.stop])
            out += [memoryview(bytearray(cut.offset - end)), piece]
            end = cut.offset + len(piece)
        return [*out, memoryview(bytearray(bucket.nbytes - end))]

    def store(self, bucket: Bucket, received: torch.Tensor) -> None:
        """Copy a received bucket (uint8) to its parameters."""
        for cut in bucket.slices:
            target = self._flat[cut.parameter][cut.start : cut.stop]
            end = cut.offset + target.numel() * target.element_size()
            target.copy_(received[cut.offset : end].view(target.dtype))

    def received(self, bucket: Bucket) -> None:
        """Handle a bucket of a reply that is now in its targets. A connection's thread calls this."""

    def are_direct(self) -> bool:
        """Return True if all parameters are received in their own memory."""
        return all(map(_direct, self._parameters))

    def load(self) -> None:
        """Update the staging copies before they are sent."""
        self._copy(to_host=True)

    def finish(self) -> None:
        """Copy the staging copies to their parameters, and tell autograd that all parameters have changed."""
        self._copy(to_host=False)
        torch.autograd.graph.increment_version(self._parameters)

    def _copy(self, to_host: bool) -> None:
        queued = set()
        for index, parameter in enumerate(self._parameters):
            if _direct(parameter):
                continue
            flat = self._flat[index]
            is_queued = devices.has_streams(parameter.device)
            if is_queued:
                queued.add(parameter.device)
            if to_host:
                flat.copy_(parameter.detach().reshape(-1), non_blocking=is_queued)
            else:
                parameter.detach().copy_(flat.view(parameter.shape), non_blocking=is_queued)
        self.transfers = [devices.record_event(device) for device in queued]


def _direct(parameter: torch.Tensor) -> bool:
    return parameter.is_cpu and parameter.is_contiguous()


def _flat(parameters: Mapping[int, torch.Tensor]) -> dict[int, torch.Tensor]:
    direct = {index: parameter.detach().view(-1) for index, parameter in parameters.items() if _direct(parameter)}
    return direct | devices.flat_host_buffers({index: p for index, p in parameters.items() if index not in direct})
