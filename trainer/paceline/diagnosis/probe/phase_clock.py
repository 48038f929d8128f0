"""Divide a step's wall time into phases. Every moment belongs to exactly one phase, so they add up to the step."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Sequence
from types import MappingProxyType
from typing import NamedTuple

import torch

from paceline.diagnosis._torch.code_sites import Site
from paceline.diagnosis.probe.device_steps import DeviceMarks, DeviceWait, PhaseTime, Waits
from paceline.diagnosis.probe.device_timeline import DeviceTimeline, Stamp
from paceline.diagnosis.probe.step_sample import StepSample
from paceline.diagnosis.records.reported_step import BETWEEN
from paceline_core.backports import bisect_left, pairwise, zip

MAX_MARKS = 100_000  # In one step. A script may keep calling its model without ever stepping again.
MAX_DEVICE_WAITS = 10_000  # In one step, which may include a long evaluation. Each holds two events.
ANCHORED = ("wait", "checkpoint")  # The phases that have events at both ends in every step.


class Step(NamedTuple):
    """A finished step: each phase with its start (time.perf_counter), in order, and the step's end.

    With `device`, the times only say when the host queued the work.
    """

    marks: Sequence[tuple[str, float]]
    end: float
    device: DeviceMarks | None = None
    # Seconds of the phase `wait`, by the stack that waited. The rest is DDP's or Paceline's own exchange.
    waits: Waits = MappingProxyType({})
    is_sampled: bool = True
    latency: float | None = None  # The gradient latency, once a device has measured it.

    @property
    def wall(self) -> float:
        """Return the seconds since the previous step ended."""
        return self.end - self.marks[0][1]

    def phases(self) -> dict[str, float]:
        """Return the seconds in each phase."""
        out: dict[str, float] = {}
        phase, begin = self.marks[0]
        for following, end in (*self.marks[1:], ("", self.end)):
            out[phase] = out.get(phase, 0.0) + end - begin
            phase, begin = following, end
        return out

    def intervals(self) -> list[tuple[str, float, float]]:
        """Return each phase with its start and end. The script's own work before a forward pass is called BETWEEN."""
        first = next((index for index, (phase, _) in enumerate(self.marks) if phase == "forward"), 0)
        ends = [*(start for _, start in self.marks[1:]), self.end]
        return [
            (BETWEEN if phase == "other" and index < first else phase, start, end)
            for index, ((phase, start), end) in enumerate(zip(self.marks, ends, strict=True))
        ]

    def backward_passes(self) -> list[float]:
        """Return the seconds waited after each backward pass of an update.

        If the step has several updates, the one with the most passes is used.
        """
        updates: list[list[float]] = [[]]
        for (before, _, _), (phase, start, end) in pairwise(self.intervals()):
            if before == "backward" and phase != "backward":
                updates[-1].append(end - start if phase == "wait" else 0.0)
            if phase == "apply":
                updates.append([])
        return max(updates, key=len)

    def as_run(self) -> Step:
        """Return the step with the times at which the device ran it. The device must have finished it."""
        if self.device is None:
            return self
        names = [phase for phase, _ in self.marks]
        on_host = [end - start for start, end in pairwise([*(start for _, start in self.marks), self.end])]
        start, phases = self.device.read(list(zip(names, on_host, strict=True)), self.is_sampled)
        marks = []
        waits = dict(self.waits)
        for name, phase in zip(names, phases, strict=True):
            marks.append((name, start))
            start += phase.seconds
            if (waited := sum(phase.waits.values())) > 0:  # As on the host, the waits become one `wait` at the end.
                marks.append(("wait", start - min(waited, phase.seconds)))
            waits.update({stack: waits.get(stack, 0.0) + seconds for stack, seconds in phase.waits.items() if stack})
        return Step(marks, start, None, waits, self.is_sampled, self.device.latency(phases))


class PhaseClock:
    """A clock that charges time to the current phase. `other` is the script's own work.

    The host's clock is read at each change of phase. All that costs more is measured only while `is_sampled` is True.
    """

    def __init__(self) -> None:
        self.sample = StepSample()
        self.is_sampled = True
        self.phase = "other"
        self.has_gradients = True  # False while the training thread has turned them off.
        self._returns_to_torch = False
        self.is_evaluating = False  # The script passes over a DataLoader's batches without gradients.
        self.uses_float32: bool | None = None  # Whether the device multiplies matrices only in float32.
        self._thread = os.getpid(), threading.get_ident()  # The training thread.
        self._waits: dict[tuple[Site, ...], float] = {}
        self.since = time.perf_counter()  # When the current phase started.
        self._marks = [(self.phase, self.since)]
        self.last_gradient: float | None = None  # When the newest gradient of this step was ready.
        self.last_forward: float | None = None  # When a model was last called with gradients enabled.
        self.last_evaluation = 0.0
        self.evaluations = 0  # The calls of models with gradients disabled.
        self.steps = 0  # Including those that were discarded.
        self.reduces_in_backward = False  # As FSDP does, which also waits there for weights.
        # Seconds of the current phase that were spent in collectives. They become one `wait` at its end.
        self.waited = 0.0
        self._timeline: DeviceTimeline | None = None
        self._stamps: list[Stamp | None] = []  # One for each mark, on a device.
        self._usual: dict[tuple[str, int], PhaseTime] = {}
        self._has_forward_stamp = False
        self._device_waits: list[DeviceWait] = []
        self._wait_count = 0  # On the host.
        self._wait_began: Stamp | None = None
        self._reduced_in: int | None = None
        self._ready: Stamp | None = None
        self._ready_for: float | None = None  # The value of `last_gradient` that `_ready` belongs to.

    @property
    def is_on_device(self) -> bool:
        """Return True if the phases are timed on a device."""
        return self._timeline is not None

    @property
    def device(self) -> torch.device | None:
        """Return the device on which the phases are timed, if there is one."""
        return None if self._timeline is None else self._timeline.device

    def follow(self, timeline: DeviceTimeline) -> None:
        """Time the phases on a device from now on."""
        self._stamps = [timeline.stamp()] * len(self._marks)
        self._timeline = timeline

    def follow_thread(self) -> None:
        """Make the calling thread the training thread."""
        self._thread = os.getpid(), threading.get_ident()

    def is_training_thread(self) -> bool:
        """Return True in the training thread, and False in its forks."""
        return self._thread == (os.getpid(), threading.get_ident())

    def can_ask_device(self) -> bool:
        """Return True if the device can be queried: there is one, and the calling thread is not capturing a graph."""
        return self._timeline is not None and not self._timeline.is_capturing()

    def is_device_idle(self) -> bool | None:
        """Return whether the training's stream has no queued work, or None if that is unknown. Any thread may ask."""
        return None if self._timeline is None else self._timeline.is_idle()

    def device_allocations(self) -> int | None:
        """Return a count that grows while operators start on the device, or None without one. Any thread may ask."""
        return None if self._timeline is None else self._timeline.allocation_count()

    def gradient_mode_changed(self, is_enabled: bool) -> None:
        """Record whether the training thread has gradients enabled. Ignore the times when torch turns them off."""
        if threading.get_ident() != self._thread[1]:
            return
        if is_enabled and self.has_gradients:  # torch had turned them off, so the next change only returns to that.
            self._returns_to_torch = True
        elif not is_enabled and self._returns_to_torch:
            self._returns_to_torch = False
        else:
            self.has_gradients = is_enabled

    def is_waiting(self) -> bool:
        """Return True while the host or the device waits for other workers. Any thread may ask."""
        return self.phase == "wait" or (self._timeline is not None and self._timeline.is_waiting())

    def stamp_gradients(self, before: float = 0.0) -> None:
        """Record a device event that marks when the gradients so far are computed, unless one is already recorded."""
        if self._timeline is not None and self.last_gradient not in (None, self._ready_for):
            self._ready = self._timeline.stamp(before)
            self._ready_for = self.last_gradient

    def forward_called(self) -> None:
        """Record that a model is called with gradients enabled."""
        self.last_forward = time.perf_counter()
        self.has_gradients = True
        self.is_evaluating = False

    def evaluation_called(self) -> None:
        """Record that a model is called with gradients disabled."""
        self.last_evaluation = time.perf_counter()
        self.evaluations += 1

    def has_only_evaluated(self, since: float) -> bool:
        """Return True if models were called after this time.perf_counter value, but never with gradients enabled."""
        return self.last_evaluation > since > (self.last_forward or 0.0)

    def disown_data(self, since: float) -> None:
        """Count the data phase that started at `since` as the script's own work, because it fed an evaluation."""
        index = bisect_left(self._marks, since, key=lambda mark: mark[1])
        if self._marks[index : index + 1] == [("data", since)]:
            self._marks[index] = "other", since

    def gradient_ready(self, at: float | None) -> None:
        """Record the time `at` when the newest gradient was ready. None means that this step has no gradient yet."""
        self.last_gradient = at

    def add_wait(self, seconds: float, stack: tuple[Site, ...] = ()) -> None:
        """Record that this much of the current phase was spent in a collective. Other threads' waits are ignored."""
        if self.is_training_thread():
            self.waited += seconds
            self._wait_count += 1
            if stack:
                self._waits[stack] = self._waits.get(stack, 0.0) + seconds

    def begin_device_wait(self) -> bool:
        """Mark that the device's stream is about to wait. Return False if that wait is not timed."""
        if self._timeline is None or self._wait_began is not None or self.phase == "wait":
            return False
        if not self.is_sampled or len(self._device_waits) >= MAX_DEVICE_WAITS:
            return False
        self._wait_began = self._timeline.stamp()
        return True

    def end_device_wait(self, stack: tuple[Site, ...] = ()) -> None:
        """Mark the end of that wait."""
        began = self._wait_began
        self._wait_began = None
        if began is not None and self._timeline is not None:
            ended = self._timeline.stamp()
            self._device_waits.append(DeviceWait(len(self._marks) - 1, began, ended, stack))
            self._timeline.add_wait(began, ended)

    def gradients_reduced(self) -> None:
        """End a backward pass that reduced its gradients while it ran. Its waits count as gradient latency."""
        self.last_gradient = time.perf_counter() - self.waited
        self.stamp_gradients(before=self.waited)
        self.reduces_in_backward = True
        self._reduced_in = len(self._marks) - 1
        self.enter("other", stamp=None if self.waited else self._ready)

    def enter(self, phase: str, at: float | None = None, stamp: Stamp | None = None) -> None:
        """Start a phase, now or at an earlier time.perf_counter value within the current phase.

        `stamp` marks that moment on the device, if the caller has one.
        """
        now = time.perf_counter()
        if len(self._marks) > MAX_MARKS:
            del self._marks[1:-1], self._stamps[1:-1], self._device_waits[:]
            self._reduced_in = None
        if at is None and self._timeline is None and not self.waited:  # This runs several times in each step.
            self.phase = phase
            self.since = now
            self._marks.append((phase, now))
            return
        if self.waited:
            self._add("wait", max(self.since, now - self.waited), now)
            self.waited = 0.0
            at = None
        self._add(phase, now if at is None else min(now, max(at, self.since)), now, stamp)

    def enter_after_gradients(self, phase: str) -> None:
        """Start a phase.

        If the backward phase is still open, backdate the start to when the last gradient was ready.
        """
        self.stamp_gradients()
        is_open = self.phase == "backward" and self.last_gradient is not None and not self.waited
        is_stamped = self._ready is not None and self._ready.recorded >= self.since
        self.enter(phase, self.last_gradient if is_open else None, self._ready if is_open and is_stamped else None)

    def end_step(self) -> Step:
        """End the step, and start the next."""
        self.steps += 1
        self.enter("other")
        if self.is_sampled:
            self.sample.waits = self._wait_count + len(self._device_waits)
        self._wait_count = 0
        device = None
        if (timeline := self._timeline) is not None:
            self._stamps[-1] = self._stamps[-1] or timeline.stamp()
            device = DeviceMarks(timeline, self._stamps, self._ready, self._device_waits, self._reduced_in, self._usual)
            self._device_waits = []
            self._has_forward_stamp = False
            timeline.follow_stream()
        self._reduced_in = None
        step = Step(self._marks[:-1], self.since, device, self._waits, self.is_sampled)
        self._waits = {}
        self.is_evaluating = False
        self._marks = self._marks[-1:]
        self._stamps = self._stamps[-1:]
        self._ready = None
        return step

    def _add(self, phase: str, start: float, now: float, stamp: Stamp | None = None) -> None:
        if self._timeline is not None:
            is_first_forward = phase == "forward" and not self._has_forward_stamp
            self._has_forward_stamp |= is_first_forward
            is_anchor = is_first_forward or start < now or phase in ANCHORED or self.phase in ANCHORED
            previous = self._stamps[-1]
            if stamp is None and previous is not None and previous.before and start < previous.recorded:
                stamp = previous._replace(before=previous.recorded - start)  # Both are marked afterwards.
            elif stamp is None and (is_anchor or self.is_sampled):
                stamp = self._timeline.stamp(before=now - start)
            self._stamps.append(stamp)
            if self.phase == "wait" and previous is not None and stamp is not None:
                self._timeline.add_wait(previous, stamp)
        self.phase = phase
        self.since = start
        self._marks.append((phase, start))
