"""Time phases on a GPU with CUDA events, which are read after they have completed, so that nothing waits for the GPU.

A CPU clock shows when work was queued, not when it ran: forward and backward look short, and whatever first needs a
result looks long. The same holds for NCCL, which makes the stream wait instead of the CPU. Events give the true times,
and the difference is moved between phases.
"""

from collections.abc import Mapping
from typing import Any

import torch

LAST = "ready", "reduced"  # If a step has several of these marks, as with accumulation, the last one counts.
# The phases in which the CPU waits for the GPU, the likeliest first.
ABSORBING = ("encode", "wait", "other", "apply", "send")
Marks = dict[str, Any]


class DeviceClock:
    """A clock that records nothing, for models on the CPU."""

    @staticmethod
    def of(device: torch.device) -> "DeviceClock":
        """Return the clock for a device."""
        return CudaClock(device) if device.type == "cuda" else DeviceClock()

    def mark(self, name: str) -> None:
        """Mark the start of `forward` or `backward`, or that gradients are `ready` or `reduced`."""

    def end_step(self) -> Marks:
        """Return the marks of the step that ends, to be read later."""
        return {}

    def read(self, marks: Marks) -> tuple[float, float, float] | None:
        """Return the seconds of forward, of backward, and of waiting for other workers' gradients.

        Return None until the device has finished, and for a step without a forward and a backward pass.
        """
        del marks
        return None

    def memory(self) -> Mapping[str, int]:
        """Return the device's memory use in bytes, by state."""
        return {}


class CudaClock(DeviceClock):
    """A clock that records events in a CUDA device's current stream."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._marks: Marks = {}

    def mark(self, name: str) -> None:
        """Record an event. With accumulated passes, the first `forward` and `backward` of the step count."""
        if name in LAST or name not in self._marks:
            event = torch.cuda.Event(enable_timing=True)
            event.record(torch.cuda.current_stream(self._device))
            self._marks[name] = event

    def end_step(self) -> Marks:
        """Return the events of the step that ends."""
        marks = self._marks
        self._marks = {}
        return marks

    def read(self, marks: Marks) -> tuple[float, float, float] | None:
        """Return the seconds between the events, once the last has completed."""
        if not {"forward", "backward", "ready"} <= marks.keys():
            return None
        reduced: Any = marks.get("reduced", marks["ready"])
        if not (marks["ready"].query() and reduced.query()):
            return None
        forward = marks["forward"].elapsed_time(marks["backward"]) / 1e3
        backward = marks["backward"].elapsed_time(marks["ready"]) / 1e3
        return forward, backward, max(0.0, marks["ready"].elapsed_time(reduced) / 1e3)

    def memory(self) -> Mapping[str, int]:
        """Return the caching allocator's statistics."""
        return {
            "allocated": torch.cuda.memory_allocated(self._device),
            "reserved": torch.cuda.memory_reserved(self._device),
            "peak": torch.cuda.max_memory_allocated(self._device),
        }


def with_device_times(
    phases: Mapping[str, float], forward: float, backward: float, wait: float = 0.0
) -> dict[str, float]:
    """Correct the phases with the device's times, keeping their sum.

    Time that the device needed beyond the CPU's measurement is taken from the phases in which the CPU waited for it.
    """
    out = dict(phases)
    for phase, seconds in (("forward", forward), ("backward", backward), ("wait", wait)):
        missing = seconds - out.get(phase, 0.0)
        for source in ABSORBING:
            if source == phase:
                continue
            moved = min(max(0.0, missing), out.get(source, 0.0))
            out[source] = out.get(source, 0.0) - moved
            out[phase] = out.get(phase, 0.0) + moved
            missing -= moved
    return {p: s for p, s in out.items() if p in phases or s > 0}
