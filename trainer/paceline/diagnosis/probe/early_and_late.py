"""Sum a rank's phases, lines and calls over its first and its latest steps, in the thread that reports.

The steps are kept in at most `MAX_BLOCKS` blocks of equal length, which double whenever that limit is reached.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from paceline.base.terminal.text import printable
from paceline.diagnosis.probe import stack_rules
from paceline.diagnosis.probe.script_calls import Counts
from paceline.diagnosis.probe.stack_sampler import Sample
from paceline_core.diagnosis.evidence import MAX_NAMED, CallCount, EarlyAndLate, LineTime, PeriodMeans, Resources
from paceline_core.diagnosis.measurements import Phase
from paceline_core.diagnosis.memory import MemoryStatus
from paceline_core.diagnosis.samples import Activity, summed
from paceline_core.text_length import TEXT_LENGTH

MAX_BLOCKS = 8
MAX_KEYS = 400  # Lines, and calls, of a block.
REST_FACTOR = 1000  # The pause between two counts of processes, threads and files, in multiples of their cost.
PROCESS = Path("/proc/self")
K = TypeVar("K")


@dataclass
class _Block:
    """The sums over a range of steps."""

    first_step: int = 0
    last_step: int = 0
    steps: int = 0
    phases: dict[Phase, float] = field(default_factory=dict)
    lines: dict[str, float] = field(default_factory=dict)
    cpu: dict[str, float] = field(default_factory=dict)  # By line.
    calls: dict[tuple[str, str], float] = field(default_factory=dict)

    def plus(self, later: _Block) -> _Block:
        return _Block(
            self.first_step,
            later.last_step or self.last_step,
            self.steps + later.steps,
            summed(self.phases, later.phases),
            summed(self.lines, later.lines),
            summed(self.cpu, later.cpu),
            summed(self.calls, later.calls),
        )

    def period(self, lines: Sequence[str], calls: Sequence[tuple[str, str]]) -> PeriodMeans:
        return PeriodMeans(
            self.first_step,
            self.last_step,
            {str(phase): seconds / self.steps for phase, seconds in self.phases.items()},
            tuple(
                LineTime(
                    line,
                    self.lines.get(line, 0.0) / self.steps,
                    self.cpu.get(line, 0.0) / self.steps if self.cpu else None,
                )
                for line in lines
            ),
            tuple(CallCount(*key, self.calls.get(key, 0.0) / self.steps) for key in calls),
        )


class StepPeriods:
    """The recorder of one rank's `EarlyAndLate`."""

    def __init__(self) -> None:
        self._blocks: list[_Block] = []
        self._current = _Block()
        self._length = 1
        self._step = 0
        self._first: Resources | None = None
        self._last: Resources | None = None
        self._counts_at = 0.0

    def add(self, step: int, phases: Mapping[Phase, float], samples: Sequence[Sample], calls: Counts) -> None:
        """Add a finished step."""
        block = self._current
        block.first_step = block.first_step or step
        block.last_step = self._step = step
        block.steps += 1
        block.phases = summed(block.phases, phases)
        for sample in samples:
            reading = stack_rules.read(sample.stack, sample.has_gradients)
            line = printable(str(reading.location)[-TEXT_LENGTH:])
            is_kept = line in block.lines or len(block.lines) < MAX_KEYS
            if reading.location is not None and reading.activity is not Activity.PACELINE and is_kept:
                block.lines[line] = block.lines.get(line, 0.0) + sample.seconds
                if sample.cpu_share is not None:
                    block.cpu[line] = block.cpu.get(line, 0.0) + sample.seconds * sample.cpu_share
        for key, count in calls.items():
            if key in block.calls or len(block.calls) < MAX_KEYS:
                block.calls[key] = block.calls.get(key, 0.0) + count
        if block.steps == self._length:
            self._blocks.append(block)
            self._current = _Block()
        if len(self._blocks) == MAX_BLOCKS:
            self._blocks = [self._blocks[index].plus(self._blocks[index + 1]) for index in range(0, MAX_BLOCKS, 2)]
            self._length *= 2

    def count_resources(self, memory: MemoryStatus | None) -> None:
        """Record what the process holds after the latest step, if that is due."""
        if not self._step or time.monotonic() < self._counts_at:
            return
        began = time.thread_time()
        own, loaders, device = (memory.process, memory.loaders, memory.device or None) if memory else (None, None, None)
        self._last = Resources(self._step, own, loaders, device, *_counts())
        self._first = self._first or self._last
        self._counts_at = time.monotonic() + REST_FACTOR * (time.thread_time() - began)

    def read(self) -> EarlyAndLate | None:
        """Return the first and the latest steps, with the same lines and calls, or None if there are too few."""
        if len(self._blocks) < MAX_BLOCKS // 2:
            return None
        early = self._blocks[0]
        late = self._blocks[-1].plus(self._current)
        lines = list(dict.fromkeys([*_largest(late.lines), *_largest(early.lines)]))
        calls = list(dict.fromkeys([*_largest(late.calls), *_largest(early.calls)]))
        return EarlyAndLate(early.period(lines, calls), late.period(lines, calls), self._first, self._last)


def _largest(table: Mapping[K, float]) -> list[K]:
    return sorted(table, key=lambda key: -table[key])[:MAX_NAMED]


def _counts() -> tuple[int | None, int | None, int | None]:
    """Return the numbers of this process's children, threads and open files."""
    children = threads = files = None
    with suppress(OSError):  # There may be no /proc, or a thread may end meanwhile.
        files = len(os.listdir(PROCESS / "fd")) - 1  # The listing opens one itself.
        tasks = os.listdir(PROCESS / "task")
        threads = len(tasks)
        children = sum(len((PROCESS / "task" / task / "children").read_bytes().split()) for task in tasks)
    return children, threads, files
