"""Time the collectives that a script blocks on, and notice a script whose workers never communicate."""

import threading
import time
from typing import Any

import torch

from paceline._torch import autograd, collective_waits
from paceline._torch import device as devices
from paceline._torch.fail_safe import fail_safe
from paceline.telemetry.worker.phase_clock import PhaseClock
from paceline.telemetry.worker.wait_time import Waiting


class CollectiveWaits:
    """A script's waits for collectives. `has_communicated` is True once one ran between two steps.

    On the CPU, the training thread waits. On a device, its stream does, and autograd's thread gives that stream work
    too while the training thread is inside backward().
    """

    def __init__(self, clock: PhaseClock, waiting: Waiting, device: torch.device) -> None:
        self.has_communicated = False
        self._clock = clock
        self._waiting = waiting
        self._device = device
        self._thread = threading.get_ident()
        self._began = 0.0
        self._has_waited = False
        self._operations = collective_waits.operation_count()
        collective_waits.observe(self._begin, self._end)
        if clock.is_on_device:
            self._stream = devices.module(device).current_stream(device)
            collective_waits.observe_streams(devices.module(device).Stream, self._begin_on, self._end_on)
            collective_waits.observe_synchronous(self._begin_on, self._end_on)

    def step_ended(self) -> None:
        """Check whether any process group was used since the first step, and follow the script's stream."""
        if self._clock.is_on_device:  # Lightning constructs DDP in a stream that it never uses again.
            self._stream = devices.module(self._device).current_stream(self._device)
        if not self.has_communicated:
            operations = collective_waits.operation_count()
            self.has_communicated = self._has_waited or operations is None or operations != self._operations

    @fail_safe("waits for collectives")
    def _begin(self) -> bool:
        if self._waiting.active:
            return False
        if not (self._begin_on() if self._clock.is_on_device else threading.get_ident() == self._thread):
            return False
        self._waiting.mark(True)
        self._began = time.perf_counter()
        return True

    @fail_safe("waits for collectives")
    def _end(self) -> None:
        if self._clock.is_on_device:
            self._clock.end_device_wait()
        else:
            self._clock.add_wait(time.perf_counter() - self._began)
        self._waiting.mark(False)
        self._has_waited = True

    @fail_safe("the device's waits")
    def _begin_on(self, stream: Any = None) -> bool:
        """Start a wait of `stream`, by default the current one, if that is the stream on which the model computes."""
        if threading.get_ident() != self._thread and not autograd.is_in_backward():
            return False  # A thread that saves a checkpoint has the same current stream.
        current = devices.module(self._device).current_stream(self._device)
        return current == self._stream and stream in (None, current) and self._clock.begin_device_wait()

    @fail_safe("the device's waits")
    def _end_on(self) -> None:
        self._clock.end_device_wait()
