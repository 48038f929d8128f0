"""Count a script's steps as the script does, and collect the evidence of where it started and when it has saved."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.optim import Optimizer

from paceline.base._torch.device import Readback
from paceline.base._torch.fail_safe import fail_safe
from paceline.diagnosis._torch.checkpoint_calls import LibraryCalls
from paceline.diagnosis.probe import input_checksums, step_counters
from paceline.diagnosis.probe.input_checksums import StepInputs
from paceline.diagnosis.probe.reported_values import ReportedValues
from paceline.diagnosis.probe.script_saves import Checksum, ScriptSaves
from paceline.diagnosis.probe.step_counters import LIGHTNING_PACKAGES, FrameworkCounter, SchedulerCounter
from paceline.diagnosis.probe.step_losses import StepLosses
from paceline_core.diagnosis.script_progress import CONTINUES_RUN, Keeping, ScriptProgress, StartEvidence

# The methods through which the frameworks log, and the position of the values among their arguments.
LOGGING = {"transformers.trainer_callback:CallbackHandler.on_log": 4} | {
    f"{package}.trainer.connectors.logger_connector.logger_connector:_LoggerConnector.log_metrics": 1
    for package in LIGHTNING_PACKAGES
}


class ProgressWatch:
    """The progress of one process of a script that Paceline only measures. It does nothing until `observe` is called.

    The training thread calls the methods, except for `take` and `has_news`, which belong to the reporting thread. That
    thread waits for `wake`, so that a save is reported before a crash can lose it.

    `steps` counts from the start of the process. It includes the steps that a GradScaler has skipped, and advances as a
    framework's counter does, so it differs from the script's own step only by the step at which the script resumed.
    """

    def __init__(self, losses: StepLosses, data_pass: Callable[[], object]) -> None:
        self.steps = 0
        self.is_observing = False
        self.wake = threading.Event()
        self.previous_steps: int | None = None  # See `StartEvidence`.
        self.values = ReportedValues()
        self._logging = LibraryCalls({method: partial(self._logged, index) for method, index in LOGGING.items()})
        self._losses = losses
        self._framework = FrameworkCounter()
        self._scheduler = SchedulerCounter()
        self._saves = ScriptSaves(self._completed_steps, self._announce, data_pass)
        self._sees_all_loads = False
        self._reports: bool | None = None
        self._has_empty_step = False
        self._skipped = 0  # The GradScalers' skipped steps that `steps` includes.
        self._framework_offset: int | None = None  # Its counter, minus `steps`.
        self._has_stages = False
        self._start: StartEvidence | None = None  # Without the two values below, which may be on the device.
        self._weights = Checksum(None)
        self._optimizer_step: int | Readback | None = None
        self._first_batch: list[StepInputs | None] = []  # It is empty until the model is called.
        self._is_first_step = True
        self._checked_at = 0
        self._modules = 0  # So many were imported at the latest poll.
        self._has_news = False
        self._keeping: Keeping | None = None

    def observe(self, sees_all_loads: bool) -> None:
        """Install the hooks. `sees_all_loads` means that the script has had no chance to load anything yet."""
        self.is_observing = True
        self._sees_all_loads = sees_all_loads
        self._saves.loads.poll()
        self._scheduler.calls.poll()
        self.poll_imports()

    @fail_safe("saves")
    def poll_imports(self) -> None:
        """Hook the frameworks and the libraries for saving that the script has imported since the last call."""
        if len(sys.modules) != self._modules:
            self._modules = len(sys.modules)
            self._framework.calls.poll()
            self._saves.calls.poll()
            self._logging.poll()

    def remove(self) -> None:
        """Remove the hooks."""
        self.is_observing = False
        for calls in (
            self._saves.loads,
            self._saves.calls,
            self._scheduler.calls,
            self._framework.calls,
            self._logging,
        ):
            calls.remove()

    def add_model(self, module: torch.nn.Module) -> None:
        """Record the trained model."""
        self._saves.add_names(name for name, _ in module.named_parameters())

    @fail_safe("the comparison of repeated steps")
    def model_called(self, arguments: Any) -> None:
        """Handle a forward pass with gradients."""
        if self._start is None and self._reports is not False and not self._first_batch:
            self._first_batch.append(input_checksums.sample(arguments))
        self._saves.model_called(arguments)

    def set_keeping(self, keeping: Keeping) -> None:
        """Report the state of `runPolicy.keepProgress` at once. Any thread may call this."""
        if keeping.copied != (self._keeping or Keeping()).copied:
            self._saves.add_extra(keeping.copied, keeping.copy_seconds)
        self._keeping = keeping
        self._announce()

    def empty_step_made(self) -> None:
        """Record a step that only creates the optimizer's state, which counts it nevertheless."""
        self._has_empty_step = True

    @fail_safe("the step at which the script resumed")
    def step_begins(self, optimizer: Optimizer) -> None:
        """Handle the start of any optimizer's step. Ranks other than 0 only count their steps."""
        if self._reports is None:
            self._reports = not (dist.is_available() and dist.is_initialized() and dist.get_rank())
        if not self._reports:
            return
        self._saves.follow(optimizer)
        if self._start is None:
            self._read_start(optimizer)
        elif self._scheduler.is_undecided and self.steps > self._checked_at:
            self._checked_at = self.steps
            self._scheduler.check(self._completed_steps())
            self._announce()

    def step_ended(self, optimizer: Optimizer) -> None:
        """Count a step."""
        steps = self._count() or self.steps + 1
        if self._is_first_step:
            self._finish_start(optimizer)
        self.steps = steps
        self.poll_imports()

    @property
    def has_news(self) -> bool:
        """Return True if `take` has something that is new, and should not wait for the next report."""
        return self._has_news and bool(self.steps)

    @fail_safe("the step at which the script resumed")
    def take(self) -> ScriptProgress | None:
        """Return the evidence so far, or None if there is none yet or this process does not report it."""
        if not self.steps or (start := self._start) is None:
            return None
        count = self._optimizer_step
        if not self._weights.is_ready() or (isinstance(count, Readback) and not count.is_ready()):
            return None
        self._has_news = False
        if not self._saves.is_ready():
            self._has_news = True
        step = None if count is None else int(float(count))
        if step is not None and step <= self._has_empty_step:
            start = replace(start, has_optimizer_state=False)
            step = 0
        start = replace(
            start,
            weights=self._weights.text,
            batch=input_checksums.token(next(iter(self._first_batch), None)),
            framework=self._framework.name,
            optimizer_step=step,
            scheduler_step=self._scheduler.step,
            awaits_scheduler=self._scheduler.is_undecided,
        )
        total = None if self._has_stages else self._framework.total
        return ScriptProgress(start, total, self._has_stages, self._saves.take(), self._keeping)

    @fail_safe("the values that the framework logs")
    def _logged(self, index: int, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> None:
        if self._reports:
            values = arguments[index] if len(arguments) > index else keywords.get("logs", keywords.get("metrics"))
            self.values.add_logged(values or {}, self._completed_steps())

    def _announce(self) -> None:
        self._has_news = True
        self.wake.set()

    def _read_start(self, optimizer: Optimizer) -> None:
        self._weights = Checksum(optimizer)
        self._optimizer_step = step_counters.optimizer_step(optimizer)
        self._scheduler.begin(self._completed_steps())
        self._start = StartEvidence(
            id=os.urandom(4).hex(),  # The script's random state must not change.
            has_optimizer_state=step_counters.has_state(optimizer) or None,
            may_have_loaded=self._saves.may_have_loaded or not self._sees_all_loads,
            previous_steps=self.previous_steps,
            continues_run=CONTINUES_RUN in os.environ,
            handles_sigterm=callable(signal.getsignal(signal.SIGTERM)),
        )
        self._saves.loads.remove()

    @fail_safe("the step at which the script resumed")
    def _finish_start(self, optimizer: Optimizer) -> None:
        """Add the evidence that only the first step shows."""
        self._is_first_step = False
        if (start := self._start) is None:
            return
        if start.has_optimizer_state is None and step_counters.has_state(optimizer):
            start = replace(start, has_optimizer_state=False)
        self._start = replace(start, framework_step=self._framework_offset, has_scaler=self._losses.has_scaler)
        self._has_news = True

    @fail_safe("the script's own step")
    def _count(self) -> int:
        """Return the number of the step that the optimizer has just made."""
        steps = self.steps + self._losses.all_skipped_steps - self._skipped
        self._skipped = self._losses.all_skipped_steps
        if (counter := self._framework.read()) is None:
            return steps + 1
        if self._framework_offset is None:
            self._framework_offset = max(0, counter - steps)
        elif counter - self._framework_offset < self.steps:  # The steps continue, so that none has two meanings.
            self._framework_offset = counter - steps
            self._has_stages = True
        return max(counter - self._framework_offset, self.steps) + 1

    def _completed_steps(self) -> int:
        """Return `steps`, with those that a GradScaler has skipped since."""
        return self.steps + self._losses.all_skipped_steps - self._skipped
