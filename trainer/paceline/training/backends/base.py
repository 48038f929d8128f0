"""The interface between the worker's lifecycle and the way in which it trains."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any

import torch

from paceline.diagnosis.probe.step_rows import LastStep
from paceline.diagnosis.telemetry.worker_telemetry import WorkerTelemetry
from paceline.training.recovery.dry_run import DryRun
from paceline.training.recovery.host import ResumeHost
from paceline.training.recovery.resume import ResumeState
from paceline.training.recovery.script_state import ScriptState
from paceline_core.lifecycle.launch import ProcessSettings

ALREADY_DISTRIBUTED = "paceline.distribute() was already called with this optimizer; call it once for each optimizer"
REJOINED = "worker-%d rejoined at step %d, with %d steps to replay"


@dataclass(frozen=True)
class WorkerContext:
    """The objects and callbacks that `WorkerTraining` passes to its backend."""

    launch: ProcessSettings
    telemetry: WorkerTelemetry
    script: ScriptState
    hold: Callable[[int, bool], None] = lambda *_: None  # See Resume.


class Backend(ABC):
    """One worker's connection to the others, from joining the training until it leaves."""

    def __init__(self, context: WorkerContext) -> None:
        self.launch = context.launch
        self.telemetry = context.telemetry

    @abstractmethod
    def report(self, values: dict[str, Any]) -> None:
        """Send values that the script reports."""

    @abstractmethod
    def last_step(self) -> LastStep | None:
        """Return the outcome of the last step."""

    @abstractmethod
    def abort(self) -> None:
        """Send the remaining step reports of a worker that is failing or terminating."""

    @abstractmethod
    def leave(self) -> None:
        """Send the final state and leave the training."""

    def explain(self, error: BaseException) -> BaseException:
        """Return the error to report in place of `error`, which ended the script."""
        return error


class TrainingBackend(Backend, ResumeHost):
    """A backend of paceline.distribute(), which exchanges the gradients or weights itself and takes snapshots."""

    is_sharded = False  # torch exchanges the weights and gradients instead.

    def __init__(self, context: WorkerContext) -> None:
        super().__init__(context)
        self.script = context.script
        self.resume = ResumeState(context.script, self, context.hold)
        self.accepted_steps = 0  # The steps that were applied, if the backend can reject some.

    @abstractmethod
    def add(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, total_steps: int | None) -> None:
        """Start training a model, by hooking into its optimizer's steps."""

    @abstractmethod
    def no_sync(self) -> AbstractContextManager[None]:
        """Return a context in which gradients accumulate locally."""

    @abstractmethod
    def dry_run(self) -> AbstractContextManager[DryRun]:
        """Return a context in which gradients and steps have no effect."""

    def prefetch(self, ids: Mapping[torch.nn.Module, torch.Tensor]) -> None:
        """Start pulling the rows that the next step looks up, if the tables are on servers."""

    def collective_count(self) -> int | None:
        """Return a count that grows with each forward pass that needs other workers, or None if none does."""
        return None

    @contextmanager
    def _replayed_step(self, group: int) -> Iterator[None]:
        """Return a context for replaying a step that the lost worker had already made.

        The caller counts the step inside.
        """
        if self.is_exact:
            self.resume.check_replay(self.launch.ordinal)
        yield
        self.resume.step_replayed(group)
