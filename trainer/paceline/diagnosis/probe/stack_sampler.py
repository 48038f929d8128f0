"""Sample the training thread's stack from a thread, at random times.

Random intervals keep the samples from falling in step with the training loop. Each sample also records the phase, and
whether the device was idle, so that only the host's time that delays the device is counted as a cost.

The sampler needs the GIL, which biases it in two ways. A native call that keeps the GIL delays a sample, so the sample
is weighted by that delay. And a thread usually gets the GIL where the script releases it, inside operators, so short
stretches of Python would be missed. The sampler therefore shortens the interpreter's switch interval for a few
milliseconds before each sample.

The `sampler` thread only appends to a bounded list. The thread that sends the reports takes the samples of each
finished step and interprets them, so the training thread does none of this work.
"""

from __future__ import annotations

import logging
import math
import os
import random
import resource
import signal
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from itertools import accumulate
from typing import NamedTuple

from paceline.base._torch.fail_safe import fail_safe
from paceline.diagnosis._torch import known_frames
from paceline.diagnosis._torch.code_sites import Site, StackReader
from paceline.diagnosis.probe.loader_samples import LoaderSamples, LoaderState
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.probe.stack_rules import awaits_loader
from paceline_core.backports import bisect_right
from paceline_core.diagnosis.script_progress import LOCATION_LENGTH, MAX_SLOW_LINES

MEAN_SECONDS = 0.025
# A short run needs frequent samples. After this many, they follow a budget, because each one interrupts the step.
EARLY_SAMPLES = 2400
BUDGET = 0.001  # Of one CPU. It applies from then on, except in the steps that follow a slow one.
LONGEST_SECONDS = 1.0
MAX_SAMPLES = 4096  # That wait for the end of their step, which may include hours of evaluation.
PROMPT_SECONDS = 1e-4  # The interpreter's switch interval just before a sample.
AIMING_SECONDS = 0.001, 0.005
SLOW_LINE_SECONDS = 0.2  # A line of the start that takes less has too few samples.
log = logging.getLogger("paceline")


class Sample(NamedTuple):
    """One sample of the training thread's stack. `seconds` is the time that the sample represents."""

    due: float  # When the sampler wanted it (time.perf_counter).
    taken: float
    seconds: float
    stack: tuple[Site, ...]
    phase: str
    ran_python: bool = False  # The interpreter was busy, and not inside an operator or a blocking call.
    has_gradients: bool = True
    is_evaluating: bool = False
    loader: LoaderState = LoaderState.RUNNING
    is_device_idle: bool | None = None  # None without a device.
    cpu_share: float | None = None  # Of the moments before the sample, in which the thread ran on a CPU.


class StackSampler:
    """The sampler of one worker. The `sampler` thread adds samples, and the control client's thread takes them."""

    def __init__(self, clock: PhaseClock) -> None:
        self._clock = clock
        self.loaders = LoaderSamples()
        self.start_lines: tuple[tuple[str, float], ...] = ()  # See `WorkerFacts`.
        self._samples: list[Sample] = []
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._cpu_clock: int | None = None  # The training thread's.
        self._is_stopped = False
        self._usual_interval = sys.getswitchinterval()

    @property
    def is_on(self) -> bool:
        """Return True if stacks are sampled."""
        return self._thread is not None

    @fail_safe("stacks")
    def step_ended(self, _: int) -> None:
        """Start sampling the calling thread after its first step."""
        if self._thread is None:
            if (start := sys.modules.get("paceline_start_lines")) is not None:  # The startup hooks load it.
                self.start_lines = slowest_lines(start.finish())
            known_frames.check()
            os.register_at_fork(after_in_child=self._restore_interval)
            trainer = threading.get_ident()
            if hasattr(time, "pthread_getcpuclockid"):
                self._cpu_clock = time.pthread_getcpuclockid(trainer)
            self._thread = threading.Thread(target=self._run, args=(trainer,), name="sampler", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        """Take no more samples."""
        self._is_stopped = True

    def take(self, until: float) -> list[Sample]:
        """Remove and return the samples up to this time."""
        with self._lock:
            count = bisect_right(self._samples, until, key=lambda sample: sample.taken)
            taken = self._samples[:count]
            del self._samples[:count]
        return taken

    def _run(self, thread: int) -> None:
        try:
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # They are for the script's threads.
            reader = StackReader(thread)
            intervals = random.Random()  # The global generator is the script's.
            taken = 0
            while not self._is_stopped:
                taken += 1
                mean = MEAN_SECONDS
                if taken > EARLY_SAMPLES and not self._clock.sample.dense_steps:
                    mean = min(max(mean, time.thread_time() / taken / BUDGET), LONGEST_SECONDS)
                self._sample(reader, intervals.expovariate(1 / mean), intervals.uniform(*AIMING_SECONDS), mean)
        except Exception as error:
            log.warning("stacks are no longer sampled, so findings will name no lines: %r", error)

    def _sample(self, reader: StackReader, pause: float, aiming: float, mean: float) -> None:
        """Wait, and take one sample. Its weight includes the time for which a native call has kept the GIL."""
        switches = _switches()
        began, ran = time.perf_counter(), self._cpu_seconds()
        due = began + pause
        time.sleep(pause)
        taken = time.perf_counter()
        weight = mean + taken - due
        if taken - due < sys.getswitchinterval():
            # A thread gets the GIL where the script releases it, so short stretches of Python would never be sampled.
            switches = _switches()
            began, ran = taken, self._cpu_seconds()
            due = taken + aiming
            self._usual_interval = sys.getswitchinterval()
            sys.setswitchinterval(PROMPT_SECONDS)
            time.sleep(aiming)
            self._restore_interval()
            weight += time.perf_counter() - taken
            taken = time.perf_counter()
        # Sleeping gives up the CPU once, and waiting for the GIL does so again.
        ran_python = _switches() > switches + 1 if switches else taken - due > sys.getswitchinterval()
        has_run = self._cpu_seconds()
        cpu_share = None if ran is None or has_run is None else min(1.0, (has_run - ran) / (taken - began))
        clock = self._clock
        phase = clock.phase
        state = clock.has_gradients, clock.is_evaluating, self.loaders.state
        stack = reader.read()
        is_idle = clock.is_device_idle()
        if phase == "data":
            stack += self.loaders.stack() if awaits_loader(stack) else ()
        sample = Sample(due, taken, weight, stack, phase, ran_python, *state, is_idle, cpu_share)
        with self._lock:
            self._samples.append(sample)
            if len(self._samples) == MAX_SAMPLES:
                self._samples = _resampled(self._samples, MAX_SAMPLES // 2)

    def _cpu_seconds(self) -> float | None:
        """Return the training thread's CPU time, or None if this system does not say or the thread has ended."""
        with suppress(OSError):
            return None if self._cpu_clock is None else time.clock_gettime(self._cpu_clock)
        return None

    def _restore_interval(self) -> None:
        if math.isclose(sys.getswitchinterval(), PROMPT_SECONDS):  # Otherwise the script has just set its own.
            sys.setswitchinterval(self._usual_interval + 1e-7)  # It is rounded down to microseconds.


def slowest_lines(seconds: Mapping[tuple[str, int, str], float]) -> tuple[tuple[str, float], ...]:
    """Return the locations that took longest and their seconds, given the seconds by file, line and function."""
    slowest = []
    for (file, line, function), spent in sorted(seconds.items(), key=lambda item: -item[1])[:MAX_SLOW_LINES]:
        name = "/".join(file.split(os.sep)[-2:]) if file.endswith("__init__.py") else os.path.basename(file)
        location = f"{name[-80:]}:{line}" + ("" if function == "<module>" else f" in {function}")
        if spent >= SLOW_LINE_SECONDS:
            # A file's name may hold lone surrogates, which JSON cannot.
            slowest.append((location.encode(errors="replace").decode()[:LOCATION_LENGTH], round(spent, 2)))
    return tuple(slowest)


def _resampled(samples: list[Sample], count: int) -> list[Sample]:
    """Reduce the samples to `count` evenly spaced ones, which together cover the same time."""
    ends = list(accumulate(sample.seconds for sample in samples))
    each = ends[-1] / count
    offset = random.Random().random()  # A fixed one would favour the same samples every time.
    return [
        samples[bisect_right(ends, (n + offset) * each, hi=len(ends) - 1)]._replace(seconds=each) for n in range(count)
    ]


def _switches() -> int:
    """Return how often this thread has given up its CPU, or 0 if the system does not count that."""
    if sys.platform == "linux":
        return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
    return 0
