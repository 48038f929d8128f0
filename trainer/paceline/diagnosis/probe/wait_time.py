"""Time a worker's waits for the other workers' gradients and for worker 0's buffers."""

from collections.abc import Callable

import torch

from paceline.base._torch.fail_safe import fail_safe
from paceline.diagnosis.probe.phase_hooks import PhaseHooks


class Waiting:
    """A recorder of this worker's waits for other workers, on the phase clock. `active` is True during a wait."""

    def __init__(self, phase_hooks: PhaseHooks) -> None:
        self._phase_hooks = phase_hooks
        self.active = False
        self.gradient_ready: Callable[[torch.Tensor], None] = phase_hooks.gradient_ready

    def script_ended(self) -> None:
        """Mark the end of the script's own work between backward() and step()."""
        self._phase_hooks.check_not_captured()
        self._phase_hooks.backward_ended()

    def begin(self) -> None:
        """Start waiting for gradients. Within a backward pass, the wait started when the last local one was ready."""
        self._phase_hooks.clock.enter_after_gradients("wait")
        self.active = True

    def begin_buffers(self) -> None:
        """Start waiting for worker 0's buffers."""
        self._enter("wait")
        self.active = True

    def end(self) -> None:
        """End the wait. On a GPU, the stream may still be waiting."""
        self.active = False
        self._enter("other")

    @fail_safe("waits")
    def _enter(self, phase: str) -> None:
        self._phase_hooks.clock.enter(phase)
