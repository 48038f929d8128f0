"""The interface between a worker's session and the exchange of each optimizer: one gradient, or local steps."""

from typing import Protocol

import torch

from paceline.diagnosis.probe.step_rows import LastStep
from paceline.training.backends.parameter_server.client.exchange import ModelAndOptimizer
from paceline.training.backends.parameter_server.client.untrained_changes import UntrainedChanges
from paceline.training.recovery.host import OptimizerGroup


class GradientSource(Protocol):
    """The gradients of one optimizer, as the backward pass produces them."""

    is_replaying: bool

    def pause(self, is_paused: bool) -> None:
        """Start or stop accumulating gradients locally."""

    def set_replaying(self, is_replaying: bool) -> None:
        """Set whether steps are being replayed. The gradients of replayed steps do not count."""


class SessionExchange(OptimizerGroup, Protocol):
    """One optimizer's exchange with the servers. `Exchange` documents the methods."""

    group: ModelAndOptimizer
    parameters: list[torch.Tensor]
    untrained: UntrainedChanges
    save_requested: int  # The checkpoint for which the servers have requested a snapshot, or 0.
    save_last: bool  # The training ends with that checkpoint.
    update_seconds: float  # How long the slowest server takes for an update that a step waits for.

    @property
    def gradients(self) -> GradientSource:
        """Return the optimizer's gradients."""

    @property
    def skips_step(self) -> bool:
        """Return True if the next step is only replayed, and sends nothing."""

    @property
    def traffic(self) -> tuple[int, int]:
        """Return the payload bytes sent and received."""

    def step(self) -> LastStep:
        """Complete a step of the script's optimizer."""

    def resume_after(self, number: int) -> None:
        """Continue the count of exchanges from a snapshot."""

    def replace_lost_worker(self, number: int, reached: int, is_early: bool) -> None:
        """Take over from a lost worker."""

    def refetch(self) -> None:
        """Fetch the servers' parameters again."""

    def leave(self) -> None:
        """Send any changes that the servers do not have yet, and disconnect."""
