"""A worker's part in `paceline check-resume`: record each step, die once as planned, and stop a long script."""

import os
import signal
import time
from collections.abc import Callable
from typing import Any

import torch
from torch.nn.modules.module import register_module_forward_pre_hook

from paceline._torch.optimizer_hooks import on_step
from paceline._torch.remote_tensors import is_remote
from paceline.control.collectives.store_client import StoreClient
from paceline.data.position import Iteration
from paceline.data.sampling import fingerprint
from paceline.model.description import local_parameters, trained_parameters
from paceline.model.weight_checksum import checksums
from paceline.recovery.check_files import CheckPlan, StepRecord
from paceline.telemetry.worker.input_checksums import StepInputs

STEPS_TO_KILL = 2  # After the checkpoint, so that the recovery has a step to repeat.
POLL_SECONDS = 0.05


class StepRecorder:
    """The recorder of one process. `live_step` returns the steps so far, or None while earlier work is repeated."""

    def __init__(self, plan: CheckPlan, store: StoreClient, live_step: Callable[[], int | None]) -> None:
        self._plan = plan
        self._store = store
        self._live_step = live_step
        self._is_victim = plan.victim == store.rank and not plan.kill_marker.exists()
        self._steps_to_kill: int | None = None  # None until the checkpoint is complete.
        self._inputs = StepInputs()
        self._epoch = 0
        self._is_live = False  # The current step is not a replay.
        register_module_forward_pre_hook(self._record_inputs)

    @property
    def restarts_all(self) -> bool:
        """Return True if the loss of this process must restart the whole training."""
        return self._is_victim and self._plan.restarts_all

    def add(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        """Record the steps of a distributed optimizer."""
        on_step(optimizer, self._step_started, lambda *_: self._step_ended(model, optimizer))

    def batch_requested(self, iteration: Iteration | None) -> None:
        """Note the epoch of a training loop."""
        if iteration is not None and iteration.steps:
            self._epoch = iteration.epoch

    def snapshot_sent(self, checkpoint: int) -> None:
        """In the victim, wait for the first checkpoint. A restart without one would repeat the run from its start."""
        if self._is_victim and self._steps_to_kill is None:
            while not self._store.ending(checkpoint, ends=False)[0]:
                time.sleep(POLL_SECONDS)
            self._steps_to_kill = STEPS_TO_KILL

    def _record_inputs(self, module: torch.nn.Module, arguments: tuple[Any, ...]) -> None:
        """Record the tensors that do not come from trained layers, because a script may call any of its modules."""
        if torch.compiler.is_compiling() or not (module.training and torch.is_grad_enabled()):
            return
        data = [value for value in arguments if isinstance(value, torch.Tensor) and not value.requires_grad]
        if data and self._live_step() is not None:
            self._inputs.add(data)

    def _step_started(self, *_: Any) -> None:
        self._is_live = self._live_step() is not None
        if self._steps_to_kill is not None:
            self._steps_to_kill -= 1
        if self._steps_to_kill == 0:
            self._plan.kill_marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def _step_ended(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        inputs = self._inputs
        self._inputs = StepInputs()
        step = self._live_step()
        if step is None or not self._is_live:
            return
        rates = (group.get("lr") for group in optimizer.param_groups)
        buffers = (buffer for buffer in model.buffers() if buffer.layout is torch.strided)
        # A table's rows are on the servers, but its gradient differs once they do.
        gradients = (each.grad for each in trained_parameters(optimizer) if is_remote(each))
        rows = (gradient.coalesce().values() for gradient in gradients if gradient is not None)
        tensors = [*local_parameters(optimizer), *buffers, *rows]
        record = StepRecord(
            worker=self._store.rank,
            step=step,
            epoch=self._epoch,
            inputs=inputs.checksum(),
            learning_rates=", ".join(dict.fromkeys(f"{float(rate):.12g}" for rate in rates if rate is not None)),
            weights=fingerprint(checksums(tensors).tolist() if tensors else []),
        )
        self._plan.append(record)
        if step >= self._plan.last_step:
            raise SystemExit(0)
