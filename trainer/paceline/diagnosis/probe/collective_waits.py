"""Time the collectives that a script blocks on, and notice a script whose workers never communicate."""

import threading
import time
from collections.abc import Sequence
from typing import Any

import torch

from paceline.base._torch import autograd
from paceline.base._torch import device as devices
from paceline.base._torch.fail_safe import fail_safe
from paceline.diagnosis._torch import collective_calls, collective_waits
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
        self._is_on_device = clock.is_on_device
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
        calls = collective_calls.observers()
        calls.sent = self._sent
        if self._is_on_device:
            self._stream = devices.module(device).current_stream(device)
            collective_waits.observe_streams(devices.module(device).Stream, self._begin_on, self._end_on)
            calls.begin, calls.end = self._begin_on, self._end_on
        else:  # Issuing a collective may hand the CPU to the thread that runs it.
            calls.begin, calls.end = self.begin, self.end

    def step_ended(self) -> None:
        """Record whether the step used any process group, and note the script's current GPU stream."""
        if self._is_on_device:  # Lightning constructs DDP in a stream that it never uses again.
            self._stream = devices.module(self._device).current_stream(self._device)
        operations = None if self.has_waited else collective_waits.operation_count()  # A wait already shows it.
        has_issued = None not in (operations, self._operations) and operations != self._operations
        self.has_communicated |= operations is None or has_issued
        if self._clock.is_sampled:
            self.untimed_steps = self.untimed_steps + 1 if has_issued and not self._stream_waited else 0
        self.sending_steps = self.sending_steps + 1 if self._has_sent else 0
        self._operations = operations
        self.has_waited = self._stream_waited = self._has_sent = False

    def _sent(self) -> None:
        self._has_sent = True

    @fail_safe("waits for collectives")
    def begin(self, _: object = None) -> bool:
        """Start a wait, and return True if it is timed."""
        if self._waiting.active:
            return False
        if not (self._begin_on() if self._is_on_device else self._clock.is_training_thread()):
            return False
        self._waiting.active = True
        self._began = time.perf_counter()
        return True

    @fail_safe("waits for collectives")
    def end(self, is_listed: bool = True) -> None:
        """End a timed wait. With `is_listed`, a sampled step records the caller's stack with the wait."""
        seconds = time.perf_counter() - self._began
        stack = self._stacks.read_own() if is_listed and self._clock.is_sampled else ()
        if self._is_on_device:
            self._clock.end_device_wait(stack)
        else:
            self._clock.add_wait(seconds, stack)
        self._waiting.active = False
        self.has_waited = True

    @fail_safe("the device's waits")
    def _begin_on(self, arguments: Sequence[Any] = (None,)) -> bool:
        """Start a wait of the first argument, or else of the current stream, if the model computes on that stream."""
        if not self._clock.is_sampled:
            return False
        if not self._clock.is_training_thread() and not autograd.is_in_backward():
            return False  # A thread that saves a checkpoint has the same current stream.
        current = devices.module(self._device).current_stream(self._device)
        return current == self._stream and arguments[0] in (None, current) and self._clock.begin_device_wait()

    @fail_safe("the device's waits")
    def _end_on(self) -> None:
        self._clock.end_device_wait(self._stacks.read_own())
        self._stream_waited = True
