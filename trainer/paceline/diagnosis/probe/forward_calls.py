"""Count the forward passes of DDP and FSDP models by calling line, to find where ranks diverged before a hang."""

import sys
from functools import cache

import torch
from torch.nn.parallel import DistributedDataParallel

from paceline.diagnosis._torch import thread_stacks
from paceline_core.failures.states import MAX_CALL_SITES, ForwardCalls


class ForwardCallLog:
    """The counts of one process's forward passes. The training thread records them, and any thread may read them."""

    def __init__(self) -> None:
        self.steps = 0
        self._lines: dict[str, ForwardCalls] = {}
        self._awaits_backward: tuple[str, int] | None = None  # The line and the step of the latest call.

    def forward_called(self, module: torch.nn.Module) -> None:
        """Record an outermost call of any module."""
        if not _communicates(module):
            return
        if self._awaits_backward is not None:
            line, step = self._awaits_backward
            earlier = self._lines[line]
            self._lines[line] = earlier._replace(without_backward=earlier.without_backward + 1, step=step)
            self._awaits_backward = None
        line = thread_stacks.calling_line()
        if line not in self._lines and len(self._lines) >= MAX_CALL_SITES:
            return
        _, calls, without_backward, step = self._lines.get(line, (line, 0, 0, 0))
        self._lines[line] = ForwardCalls(line, calls + 1, without_backward, step if without_backward else self.steps)
        if torch.is_grad_enabled():
            self._awaits_backward = line, self.steps

    def backward_called(self) -> None:
        """Record a backward pass."""
        self._awaits_backward = None

    def read(self) -> tuple[ForwardCalls, ...]:
        """Return the counts of forward passes for each calling line, or an empty tuple if there are too many lines."""
        lines = tuple(self._lines.copy().values())
        return lines if len(lines) < MAX_CALL_SITES else ()


@cache
def of_process() -> ForwardCallLog:
    """Return this process's log."""
    return ForwardCallLog()


def _communicates(module: torch.nn.Module) -> bool:
    """Return True for a model in DDP or FSDP. FSDP is checked only if the script has imported it, which is slow."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    sharded = [getattr(fsdp, name, ()) for name in ("FSDPModule", "FullyShardedDataParallel")]
    return isinstance(module, (DistributedDataParallel, *sharded))
