"""Time the collectives that a script blocks on, and notice a script whose workers never communicate."""

import threading
import time
from typing import Any

import torch

from paceline.base._torch import autograd
from paceline.base._torch import device as devices
from paceline.base._torch.fail_safe import fail_safe
from paceline.diagnosis._torch import collective_waits
from paceline.diagnosis._torch.code_sites import StackReader
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.probe.wait_time import Waiting


class CollectiveWaits:
    """A timer of a script's waits for collectives. `has_communicated` is True once a collective ran between two steps.

    On the CPU, the training thread itself waits. On a device, the training's stream waits. Autograd's thread also
    queues work in that stream during backward().
    """

    def __init__(self, clock: PhaseClock, waiting: Waiting, device: torch.device) -> None:
        self.has_communicated = False
        self._clock = clock
        self._waiting = waiting
        self._device = device
        self._stacks = StackReader(threading.get_ident())
        self._began = 0.0
        self.has_waited = False  # In this step.
        self._stream_waited = False
        self._has_sent = False
        # The numbers of latest steps in a row with collectives but no timed wait, and with messages to single peers.
        self.untimed_steps = 0
        self.sending_steps = 0
        self._operations = collective_waits.operation_count()
        collective_waits.observe(self.begin, self.end)
        collective_waits.observe_messages(self._sent)
        if clock.is_on_device:
            self._stream = devices.module(device).current_stream(device)
            collective_waits.observe_streams(devices.module(device).Stream, self._begin_on, self._end_on)
            collective_waits.observe_synchronous(self._begin_on, self._end_on)
        else:  # Issuing a collective may hand the CPU to the thread that runs it.
            collective_waits.observe_synchronous(self.begin, self.end)

    def step_ended(self) -> None:
        """Record whether the step used any process group, and note the script's current GPU stream."""
        if self._clock.is_on_device:  # Lightning constructs DDP in a stream that it never uses again.
            self._stream = devices.module(self._device).current_stream(self._device)
        operations = collective_waits.operation_count()
        has_issued = operations != self._operations
        self.has_communicated |= self.has_waited or operations is None or has_issued
        self.untimed_steps = (
            self.untimed_steps + 1 if has_issued and not (self.has_waited or self._stream_waited) else 0
        )
        self.sending_steps = self.sending_steps + 1 if self._has_sent else 0
        self._operations = operations
        self.has_waited = self._stream_waited = self._has_sent = False

    def _sent(self) -> None:
        self._has_sent = True

    @fail_safe("waits for collectives")
    def begin(self) -> bool:
        """Start a wait, and return True if it is timed."""
        if self._waiting.active:
            return False
        if not (self._begin_on() if self._clock.is_on_device else self._clock.is_training_thread()):
            return False
        self._waiting.mark(True)
        self._began = time.perf_counter()
        return True

    @fail_safe("waits for collectives")
    def end(self, is_listed: bool = True) -> None:
        """End a timed wait. With `is_listed`, the caller's stack is recorded with the wait."""
        seconds = time.perf_counter() - self._began
        stack = self._stacks.read_own() if is_listed else ()
        if self._clock.is_on_device:
            self._clock.end_device_wait(stack)
        else:
            self._clock.add_wait(seconds, stack)
        self._waiting.mark(False)
        self.has_waited = True

    @fail_safe("the device's waits")
    def _begin_on(self, stream: Any = None) -> bool:
        """Start a wait of `stream`, by default the current one, if that is the stream on which the model computes."""
        if not self._clock.is_training_thread() and not autograd.is_in_backward():
            return False  # A thread that saves a checkpoint has the same current stream.
        current = devices.module(self._device).current_stream(self._device)
        return current == self._stream and stream in (None, current) and self._clock.begin_device_wait()

    @fail_safe("the device's waits")
    def _end_on(self) -> None:
        self._clock.end_device_wait(self._stacks.read_own())
        self._stream_waited = True
