"""The state of an idle worker, as it reports it."""

from __future__ import annotations

from dataclasses import dataclass

from paceline.diagnosis._torch import thread_stacks
from paceline.diagnosis.stalls import stacks
from paceline.diagnosis.stalls.stacks import Stacks
from paceline_core import lazy_bounds as bounds
from paceline_core.failures.states import Idle, Traffic

# Storage can block without a sign of life, as a bucket's file system does when it uploads a file that is being closed.
SAVING = ("/torch/serialization.py", "/torch/distributed/checkpoint/", "/safetensors/")
SAVING_PATIENCE = 10  # A thread in those modules stands still only after this many times as long.


@dataclass(frozen=True)
class IdleReport:
    """One worker's state, with durations on its own clock.

    Its stacks are always short and printable. Decoding a report with malformed stacks fails as for any invalid field.
    """

    seconds: bounds.Duration  # Since it last changed its phase or issued a collective.
    still_seconds: bounds.Duration  # Since its training thread's stack last changed, or it last showed work.
    stacks: Stacks
    waiting: bool | None  # It waits for other processes. None means unknown.
    native: bool = False  # Its script uses torch.distributed itself, or its ring waits on a device.
    frozen: bool = False  # No Python thread runs, because a call holds the GIL or the process is stopped.
    traffic: Traffic | None = None
    node: str = ""
    timeout: bounds.Duration | None = None  # Of its script's collectives, if that is known.
    on_device: bool = False  # Its collectives run on a device, as NCCL's do.

    def __post_init__(self) -> None:
        object.__setattr__(self, "stacks", stacks.read(self.stacks))

    def has_stood_still(self, seconds: float) -> bool:
        """Return True if the worker has waited for others, or shown no sign of activity, for `seconds`.

        A worker that is saving a file gets more time.
        """
        if self.waiting:
            return self.seconds >= seconds
        is_saving = any(part in file for stack in self.stacks for file, _, _ in stack for part in SAVING)
        return self.still_seconds >= seconds * (SAVING_PATIENCE if is_saving else 1)

    def position(self) -> Idle:
        """Return the worker's current line and call, and whether it waits, as input for `failures.explanation`."""
        line, call = thread_stacks.line_and_call(self.stacks[0] if self.stacks else ())
        return Idle(self.seconds, self.waiting, line, call, self.frozen, self.traffic)
