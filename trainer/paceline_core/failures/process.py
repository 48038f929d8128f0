"""The last known state of one process."""

from dataclasses import dataclass

from paceline_core.diagnosis.memory import MemoryStatus
from paceline_core.failures import symptoms
from paceline_core.failures.states import ForwardCalls, Idle, ProcessEnd, Traffic


@dataclass(frozen=True, eq=False)
class Process:
    """The last known state of a worker, a server or a pod. Without `idle` and `end`, it may be making progress."""

    rank: int | None  # None for a server.
    node: str | None = None
    step: int | None = None
    idle: Idle | None = None
    end: ProcessEnd | None = None
    memory: MemoryStatus | None = None
    report: str = ""  # A sentence about its end that names it, where the exception's text may be shown.
    may_have_more_steps: bool = False  # It has died without reporting its last ones.

    @property
    def has_finished(self) -> bool:
        """Return True if the process has exited successfully."""
        return self.end is not None and self.end.code == 0 and not self.end.is_stopped

    @property
    def has_failed(self) -> bool:
        """Return True if the process is known to have failed by itself, and was not stopped by its launcher."""
        return self.end is not None and bool(self.end.code) and not self.end.is_stopped

    @property
    def may_be_victim(self) -> bool:
        """Return True if the process lost a peer, or was aborted, as NCCL's watchdog does to a waiting worker."""
        end = self.end or ProcessEnd()
        return end.is_victim or symptoms.is_unexplained_abort(end)

    @property
    def traffic(self) -> Traffic:
        """Return the record of the process's latest collectives, which is empty if they are unknown."""
        return (self.idle and self.idle.traffic) or (self.end and self.end.traffic) or Traffic({})

    @property
    def forward_calls(self) -> tuple[ForwardCalls, ...]:
        """Return the counts of the process's forward passes, by calling line."""
        return self.traffic.forward_calls

    @property
    def position(self) -> Idle | None:
        """Return where the process is idle, or where it was when it lost a peer. Return None if that is unknown."""
        if self.end is not None and self.end.is_victim:
            return Idle(self.idle.seconds if self.idle else 0.0, True, self.end.line, self.end.call)
        return None if self.has_finished else self.idle
