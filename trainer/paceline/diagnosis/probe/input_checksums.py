"""Checksums of the model's inputs in a worker's first steps, which show whether all workers read the same batches."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Any

import torch

from paceline.base._torch.device import Readback
from paceline.base.parameters import checksums

STEPS = 20  # The steps that a process samples.
MAX_VALUES = 1000  # Per step. Sampling stops for a model that takes more, such as long lists.


class StepInputs:
    """The inputs of one step's forward passes. Each tensor is reduced to a checksum that stays on its device."""

    def __init__(self) -> None:
        self.values: list[Any] = []

    def add(self, value: Any) -> bool:
        """Add an argument. Return False if it may hold data that cannot be compared."""
        if len(self.values) > MAX_VALUES:
            return False
        if isinstance(value, Mapping):
            return all(map(self.add, value.values()))
        if isinstance(value, (tuple, list)):
            return all(map(self.add, value))
        if value is None or isinstance(value, (int, float, str)):
            self.values.append(value)
            return True
        if type(value) is not torch.Tensor or value.layout is not torch.strided:
            return False
        try:
            value.data_ptr()  # A tensor inside a torch.func transform has no storage, and cannot be read later.
            self.values.append(checksums([value]))
        except RuntimeError:
            return False
        return True

    def start_reading(self) -> None:
        """Start copying the checksums to the host, so that reading them does not wait for the device's later work."""
        self.values = [Readback(value) if isinstance(value, torch.Tensor) else value for value in self.values]

    def checksum(self) -> int:
        """Return one number for all inputs. This waits for the device, so the reporter's thread calls it."""
        self.start_reading()
        numbers = [value.wait().tolist() if isinstance(value, Readback) else value for value in self.values]
        return zlib.crc32(repr(numbers).encode())


def sample(arguments: Any) -> StepInputs | None:
    """Return the inputs of one forward pass, or None if they cannot be compared."""
    inputs = StepInputs()
    if torch.jit.is_tracing() or not inputs.add(arguments):  # type: ignore[attr-defined, no-untyped-call]
        return None
    inputs.start_reading()
    return inputs


def token(inputs: StepInputs | None) -> str:
    """Return the checksum of sampled inputs as text, or "" if there are none."""
    return "" if inputs is None else f"{inputs.checksum():08x}"


class InputChecksums:
    """A recorder of the checksums of the model's inputs in a process's first steps."""

    def __init__(self) -> None:
        self._remaining = STEPS
        self._step = StepInputs()

    def add(self, arguments: Any) -> None:
        """Record the arguments of a forward pass."""
        if not self._remaining or torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]
            return
        if not self._step.add(arguments):
            self.stop()

    def end_step(self) -> StepInputs | None:
        """Return the inputs of the step that just ended, if it was sampled."""
        if not self._remaining:
            return None
        self._remaining -= 1
        step = self._step
        self._step = StepInputs()
        step.start_reading()
        return step

    def stop(self) -> None:
        """Sample no more steps."""
        self._remaining = 0
