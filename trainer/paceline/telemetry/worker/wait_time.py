"""Time a worker's waits for the other workers' gradients and for worker 0's buffers."""

from collections.abc import Callable

import torch

from paceline.telemetry.worker.phase_hooks import Observer


class Waiting:
    """The marker of waits on the phase clock. `active` is True during one."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self.active = self._for_gradients = False
        self.gradient_ready: Callable[[torch.Tensor], None] = observer.gradient_ready

    def script_ended(self) -> None:
        """Mark the end of the script's own work between backward() and step()."""
        self._observer.backward_ended()

    def begin(self) -> None:
        """Start waiting for gradients. Within a backward pass, the wait started when the last local one was ready."""
        clock = self._observer.clock
        self._observer.device.mark("ready")
        clock.enter("wait", at=clock.last_gradient if clock.phase == "backward" else None)
        self.active = self._for_gradients = True

    def begin_buffers(self) -> None:
        """Start waiting for worker 0's buffers."""
        self._for_gradients = False
        self._observer.clock.enter("wait")
        self.active = True

    def end(self) -> None:
        """End the wait. On a GPU, the stream may still be waiting."""
        if self._for_gradients:
            self._observer.device.mark("reduced")
        self.active = False
        self._observer.clock.enter("other")
