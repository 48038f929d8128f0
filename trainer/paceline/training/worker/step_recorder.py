"""The worker's side of `paceline check-resume`: record results, exit once as planned, and stop a long script."""

import os
import signal
import time
from collections.abc import Callable, Mapping
from typing import Any

import numpy
import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.data import DataLoader

from paceline.base._torch.optimizer_hooks import on_step
from paceline.base._torch.sharding import local
from paceline.base.parameters import checksums, trained_parameters
from paceline.diagnosis.probe.input_checksums import StepInputs
from paceline.diagnosis.probe.reported_values import as_number
from paceline.training._torch.remote_tensors import is_remote
from paceline.training.control.collectives.store_client import StoreClient
from paceline.training.data import step_loop
from paceline.training.data.position import Iteration
from paceline.training.data.sampling import fingerprint
from paceline.training.data.sharded_loader import ShardedLoader
from paceline.training.model import state_values
from paceline.training.model.description import local_parameters
from paceline.training.model.weight_checksum import fingerprints
from paceline.training.recovery import framework_progress
from paceline.training.recovery.check_files import CheckPlan, KeptValue, StepRecord
from paceline.training.recovery.script_state import Stateful

STEPS_TO_KILL = 2  # After the checkpoint, so that the recovery has a step to repeat.
POLL_SECONDS = 0.05
LOOP_POSITIONS = (step_loop.NAME, framework_progress.NAME)  # These show in the steps.


class StepRecorder:
    """The recorder of one process. `live_step` returns the steps so far, or None while earlier work is repeated."""

    def __init__(self, plan: CheckPlan, store: StoreClient, live_step: Callable[[], int | None]) -> None:
        self._plan = plan
        self._store = store
        self._live_step = live_step
        self._is_victim = plan.victim == store.rank and not plan.kill_marker.exists()
        self._steps_to_kill: int | None = None  # None until the checkpoint is complete.
        self._inputs = StepInputs()
        self._distributed: set[torch.nn.Module] = set()
        self._called: set[torch.nn.Module] = set()  # The modules that have run in this step.
        self._epoch = 0
        self._is_live = False  # The current step is not a replay.
        register_module_forward_pre_hook(self._record_inputs)

    @property
    def restarts_all(self) -> bool:
        """Return True if the loss of this process must restart the whole training."""
        return self._is_victim and self._plan.restarts_all

    @property
    def replays_all(self) -> bool:
        """Return True if this process must take no periodic snapshots, so that its replacement replays many steps."""
        return self._is_victim and self._plan.replay_until is not None

    def add(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        """Record the steps of a distributed optimizer."""
        self._distributed.update(model.modules())
        on_step(optimizer, self._step_started, lambda *_: self._step_ended(model, optimizer))

    def batch_requested(self, iteration: Iteration | None) -> None:
        """Note the epoch of a training loop."""
        if iteration is not None and iteration.steps:
            self._epoch = iteration.epoch

    def snapshot_sent(self, checkpoint: int) -> None:
        """Wait for the first checkpoint, in the worker that is to be killed.

        Without one, the restart would repeat the run from its start.
        """
        if self._is_victim and self._steps_to_kill is None:
            while not self._store.ending(checkpoint, ends=False)[0]:
                time.sleep(POLL_SECONDS)
            self._steps_to_kill = STEPS_TO_KILL

    def reported(self, values: Mapping[str, Any]) -> None:
        """Record the values of a call of paceline.report()."""
        step = self._live_step()
        for name, value in values.items():
            if step is not None and (number := as_number(value)) is not None:
                self._plan.append(
                    KeptValue(kind="report", name=name, value=repr(number), worker=self._store.rank, step=step)
                )

    def script_ended(self, objects: Mapping[str, Stateful]) -> None:
        """Record each entry of the registered objects, so that one that holds a time does not hide the others."""
        for name, registered in objects.items():
            if name in LOOP_POSITIONS or isinstance(registered, DataLoader | ShardedLoader):
                continue
            state: object = registered.state_dict()
            entries = (
                {f"{name}[{key!r}]": each for key, each in state.items()}
                if isinstance(state, Mapping)
                else {name: state}
            )
            for label, entry in entries.items():
                self._plan.append(KeptValue(kind="state", name=label, value=_digest(entry), worker=self._store.rank))

    def _record_inputs(self, module: torch.nn.Module, arguments: tuple[Any, ...]) -> None:
        """Record a module's input tensors that need no gradient. Others come from trained layers, and are not data."""
        if torch.compiler.is_compiling():
            return
        self._called.add(module)
        if not (module.training and torch.is_grad_enabled()):
            return
        data = [value for value in arguments if isinstance(value, torch.Tensor) and not value.requires_grad]
        if data and self._live_step() is not None:
            self._inputs.add(data)

    def _step_started(self, *_: Any) -> None:
        self._is_live = self._live_step() is not None
        if self._steps_to_kill is not None:
            self._steps_to_kill -= 1
        if self._steps_to_kill == 0 or (self.replays_all and self._live_step() == self._plan.replay_until):
            self._plan.kill_marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def _step_ended(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        inputs = self._inputs
        self._inputs = StepInputs()
        called = self._called - self._distributed
        self._called = set()
        step = self._live_step()
        if step is None or not self._is_live:
            return
        rates = (group.get("lr") for group in optimizer.param_groups)
        buffers = (buffer for buffer in model.buffers() if buffer.layout is torch.strided)
        # A table's rows are on the servers, but its gradient differs once they do.
        gradients = (each.grad for each in trained_parameters(optimizer) if is_remote(each))
        rows = (gradient.coalesce().values() for gradient in gradients if gradient is not None)
        tensors = [*local_parameters(optimizer), *buffers, *rows]
        others = [each for module in called for each in module.parameters(recurse=False) if _is_readable(each)]
        record = StepRecord(
            worker=self._store.rank,
            step=step,
            epoch=self._epoch,
            inputs=inputs.checksum(),
            learning_rates=", ".join(dict.fromkeys(f"{float(rate):.12g}" for rate in rates if rate is not None)),
            weights=fingerprint(checksums(tensors).tolist() if tensors else []),
            other_modules=tuple(checksums(others).tolist()) if others else (),
        )
        self._plan.append(record)
        if step >= self._plan.last_step:
            raise SystemExit(0)


def _is_readable(tensor: torch.Tensor) -> bool:
    """Return True for an ordinary tensor whose memory has not been offloaded or freed."""
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout is torch.strided
    return is_plain and not tensor.is_meta and tensor.untyped_storage().nbytes() > 0


def _digest(value: Any) -> str:
    """Hash a state's values, regardless of what a resume may change: devices, the order of keys, NumPy's scalars."""
    try:
        state_values.check(state_values.without_shards(value))
        leaves = {repr([*map(_plain, path)]): _plain(item) for path, item in state_values.leaves(value)}
        tensors = {path: local(item) for path, item in leaves.items() if isinstance(item, torch.Tensor)}
        return fingerprint(sorted((leaves | fingerprints(tensors)).items()))
    except TypeError:  # No checkpoint could hold it, which the check reports.
        return ""


def _plain(item: Any) -> Any:
    if isinstance(item, numpy.ndarray | numpy.generic):
        return torch.from_numpy(numpy.array(item)) if item.shape else item.item()
    return item
