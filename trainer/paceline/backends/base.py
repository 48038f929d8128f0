"""The interface between the worker's lifecycle and the way in which it trains."""

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch

from paceline.recovery.dry_run import DryRun
from paceline.recovery.host import ResumeHost
from paceline.recovery.resume import Resume
from paceline.recovery.script_state import ScriptState
from paceline.telemetry.worker.step_metrics import LastStep
from paceline.telemetry.worker.telemetry import WorkerTelemetry
from paceline_core.errors import UsageError
from paceline_core.launch import Launch

ALREADY_DISTRIBUTED = "paceline.distribute() was already called with this optimizer; call it once for each optimizer"
REJOINED = "worker-%d rejoined at step %d, with %d steps to replay"


@dataclass(frozen=True)
class WorkerContext:
    """The objects and callbacks that `Training` passes to its backend."""

    launch: Launch
    telemetry: WorkerTelemetry
    script: ScriptState
    hold: Callable[[int, bool], None] = lambda *_: None  # See Resume.


class Backend(ResumeHost):
    """One worker's connection to the others. A plain instance stands for a worker that has not joined yet."""

    def __init__(self, context: WorkerContext) -> None:
        self.launch = context.launch
        self.telemetry = context.telemetry
        self.script = context.script
        self.resume = Resume(context.script, self, context.hold)
        self.accepted_steps = 0  # The steps that were applied, if the backend can reject some.

    def add(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, total_steps: int | None) -> None:
        """Start training a model, by hooking into its optimizer's steps."""
        raise NotImplementedError

    def hand_over(self) -> Any:
        """Give way to the backend of paceline.distribute(), and return the store if one is already open."""
        return None

    def no_sync(self) -> AbstractContextManager[None]:
        """Return a context in which gradients accumulate locally."""
        raise UsageError("call paceline.distribute() before paceline.no_sync()")

    def dry_run(self) -> AbstractContextManager[DryRun | None]:
        """Return a context in which gradients and steps have no effect. It yields None if that is unsupported."""
        return nullcontext()

    def clip_on_servers(self, parameters: Collection[torch.Tensor], max_norm: float) -> bool:
        """Return True if servers will clip the next mean gradient of these parameters, so that the script must not."""
        return False

    def report(self, values: dict[str, Any]) -> None:
        """Send values that the script reports."""
        raise UsageError("call paceline.distribute() before paceline.report()")

    def last_step(self) -> LastStep | None:
        """Return the outcome of the last step."""
        return None

    def is_finished(self) -> bool:
        """Return True if the training needs no more steps."""
        return False

    def has_loaded_weights(self) -> bool:
        """Return True if the script has given its parameters other values since the last step."""
        return False

    def torch_store(self) -> Any:
        """Return the store for the script's own call of init_process_group."""
        raise UsageError(
            "the default process group cannot be created again after paceline.distribute(); move "
            "destroy_process_group() to the end of the script, and remove this init_process_group()"
        )

    def observe_ddp(self, wrapper: torch.nn.parallel.DistributedDataParallel) -> None:
        """Handle a DistributedDataParallel that the script has created."""

    def explain(self, error: BaseException) -> BaseException:
        """Return the error to report for one that ended the script."""
        return error

    def abort(self) -> None:
        """Send the remaining step reports of a worker that is failing or terminating."""

    def leave(self) -> None:
        """Send the final state and leave the training."""
