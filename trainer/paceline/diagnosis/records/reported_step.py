"""One step as a worker reports it. Every field is validated before it reaches the log, the live page or a total."""

from itertools import repeat
from typing import Annotated

import msgspec

from paceline.base.terminal.text import printable
from paceline.base.transport.messages import Count, Finite, Message, Number
from paceline_core.diagnosis.attribution import PHASES
from paceline_core.diagnosis.measurements import CpuUse, ScriptSetup, Work, WorkerFacts
from paceline_core.diagnosis.memory import MemoryStatus

REASON_LENGTH = 100  # Characters.
NODE_LENGTH = 253  # Characters, as in Kubernetes.
BETWEEN = "between"  # The part of the phase `other` that precedes a step's first forward pass.
LINK = ("encode", "send", "receive")
# Limits that keep the diagnosis's arithmetic finite.
SHORTEST_SECONDS = 1e-9
LONGEST_SECONDS = 1e9
Positive = Annotated[int, msgspec.Meta(ge=1, lt=1 << 31)]


class ReportedStep(Message, frozen=True):
    """One worker's step. Durations are in seconds."""

    step: Count
    version: Count  # The number of updates that the model holds after the step.
    time: Finite  # When the step ended, as Unix time.
    latency: Finite  # From the last gradient to the new parameters.
    wall: Finite
    phases: dict[str, Finite]
    staleness: Count
    accepted: bool
    reason: str  # Why the gradient was rejected.
    loss: Number | None = None
    inputs: Count | None = None  # A checksum of the model's inputs, if they were sampled in this step.
    between: Finite = 0.0
    paused: dict[str, Finite] = msgspec.field(default_factory=dict)  # Garbage collection, by phase or BETWEEN.
    samples: Count = 0
    size: Count = 0  # The elements of the model's input tensors.
    server: Finite = 0.0  # The duration of the latest update on the slowest server.
    is_warm_up: bool = False  # It is one of its process's first steps.

    def sanitized(self) -> "ReportedStep":
        """Return this step with only the known phases, and with a short, printable reason."""
        if not (self.reason or self.paused or self.phases.keys() - PHASES):
            return self
        phases = {phase: self.phases[phase] for phase in PHASES if phase in self.phases}
        paused = {phase: self.paused[phase] for phase in (*PHASES, BETWEEN) if phase in self.paused}
        reason = printable(self.reason, REASON_LENGTH)
        return msgspec.structs.replace(self, phases=phases, paused=paused, reason=reason)

    def work(self) -> Work:
        """Return the step as the diagnosis sees it. A pause while the worker waits delays nobody."""
        phases = self.phases | {BETWEEN: self.between}
        collection = 0.0
        for phase, seconds in self.paused.items():
            if phase != "wait":
                phases[phase] = phases.get(phase, 0.0) - seconds
                collection += seconds
        data = phases.get("data", 0.0)
        between = phases[BETWEEN] + phases.get("checkpoint", 0.0)
        link = sum(map(phases.get, LINK, repeat(0.0)))
        wait = phases.get("wait", 0.0)
        compute = max(SHORTEST_SECONDS, self.wall - data - collection - between - link - wait)
        parts = phases.get("backward", 0.0), phases.get("apply", 0.0)
        values = (compute, data, collection, between, link, wait, self.size, self.server, *parts)
        if min(values) >= 0 and max(values) <= LONGEST_SECONDS:
            return Work(*values)
        return Work(*(min(max(0.0, value), LONGEST_SECONDS) for value in values))


class ReportedWorker(Message, frozen=True):
    """A worker's `WorkerFacts`, as it reports them."""

    node: str = ""
    stage: Count = 0
    throttled: Annotated[float, msgspec.Meta(ge=0, le=1)] | None = None
    gpu_clock: Count | None = None
    gpu_limits: Annotated[tuple[str, ...], msgspec.Meta(max_length=8)] = ()
    repeats_batches: bool = False
    cpu: tuple[Positive, Positive, Positive, Finite, Finite] = CpuUse()
    script: tuple[bool, bool, bool, bool, Count, bool, Count, Count] = ScriptSetup()
    slowest_server: Count | None = None
    free_cpus: Annotated[float, msgspec.Meta(ge=0, le=1 << 31)] | None = None
    blind_spot: str = ""
    notes: Annotated[tuple[str, ...], msgspec.Meta(max_length=8)] = ()
    memory: MemoryStatus | None = None

    def facts(self) -> WorkerFacts:
        """Return the facts, with short, printable texts."""
        limits = tuple(printable(limit, REASON_LENGTH) for limit in self.gpu_limits)
        node = printable(self.node, NODE_LENGTH) or None
        running, waiting = (min(1.0, max(0.0, share)) for share in self.cpu[3:])
        return WorkerFacts(
            node,
            self.stage,
            self.throttled,
            self.gpu_clock,
            limits,
            self.repeats_batches,
            CpuUse(*self.cpu[:3], running, waiting),
            ScriptSetup(*self.script),
            self.slowest_server,
            self.free_cpus,
            printable(self.blind_spot, REASON_LENGTH),
            tuple(printable(note, REASON_LENGTH) for note in self.notes),
            self.memory,
        )
