"""Find and time the steps of a script that does not call Paceline. `run` and `observe` both use these hooks."""

import os
import sys
from collections.abc import Sequence
from itertools import islice
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary, finalize

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.data import get_worker_info

from paceline._torch import autograd, sharding
from paceline._torch import device as devices
from paceline._torch.fail_safe import fail_safe
from paceline._torch.module_hooks import FirstTrainedModule
from paceline._torch.optimizer_hooks import on_any_step
from paceline.model.description import trained_parameters
from paceline.telemetry.worker.collective_waits import CollectiveWaits
from paceline.telemetry.worker.phase_hooks import Observer
from paceline.telemetry.worker.telemetry import WorkerTelemetry
from paceline.telemetry.worker.timed_loaders import TimedLoaders
from paceline.telemetry.worker.wait_time import Waiting


class TrainedModel(NamedTuple):
    """The model that a script trains. `module` is None if it calls none, and `wrapper` if it does not use DDP."""

    module: torch.nn.Module | None = None
    parameters: Sequence[torch.Tensor] = ()
    wrapper: DistributedDataParallel | None = None


class StepListener(Protocol):
    """The receiver of a script's steps. `counts` is False for an optimizer's call that does not end a step."""

    def started(self, model: TrainedModel, observer: Observer) -> Waiting:
        """Handle the start of measuring, and return the marker for waits."""

    def step_begins(self, optimizer: Optimizer, counts: bool) -> None:
        """Handle the start of any optimizer's step."""

    def step_ended(self) -> None:
        """Record a step."""


class ScriptHooks:
    """The hooks of one process. They keep no model alive.

    Measuring starts with the first DDP model, or else with the first optimizer step. Steps are those of the optimizers
    that update the same parameters. With `process`, a process that it forks is never measured in its place.
    """

    def __init__(self, telemetry: WorkerTelemetry, listener: StepListener, process: int | None = None) -> None:
        self.waits: CollectiveWaits | None = None
        self._telemetry = telemetry
        self._clock = telemetry.clock
        self._listener = listener
        self._process = process
        self._device = torch.device("cpu")
        self._waiting: Waiting | None = None  # None until measuring starts.
        self._loaders: TimedLoaders | None = None
        self._calls = OptimizerCalls(TrainedModel())
        self._uses_ddp = False
        self._times_backward = autograd.can_time_backward()
        self._is_in_backward = False
        self._counts = False  # The running call of an optimizer ends a step.
        self._starts_late = False
        self._first_module = FirstTrainedModule()
        self._step_hooks = on_any_step(self._before_step, self._after_step)

    def remove(self) -> None:
        """Stop looking for a model, before measuring has started."""
        self._first_module.take()
        for hook in self._step_hooks:
            hook.remove()

    @fail_safe("DDP's waits")
    def observe_ddp(self, wrapper: DistributedDataParallel) -> None:
        """Measure the steps of the first DDP model."""
        if self._waiting is not None:
            return
        parameters = list(reduced_parameters(wrapper).values())
        self.start(TrainedModel(wrapper.module, parameters, wrapper))
        for parameter in parameters:
            parameter.register_post_accumulate_grad_hook(self._gradient_ready)

    def start(self, model: TrainedModel) -> None:
        """Start measuring in the calling thread."""
        telemetry = self._telemetry
        self._first_module.take()
        self._process = os.getpid()
        self._uses_ddp = model.wrapper is not None
        self._calls = OptimizerCalls(model)
        self._clock.follow_thread()
        module = torch.nn.Module() if model.module is None else model.module
        # An offloaded optimizer holds copies on the CPU, so the model's own device counts too.
        candidates = [each.device for each in (*model.parameters[:1], *islice(module.parameters(), 1))]
        self._device = max(candidates, key=devices.has_streams, default=self._device)
        on_backward = self._backward_started if self._times_backward else None
        observer = Observer(module, self._device, self._clock, telemetry.injected_delay, on_backward)
        self._read_megatron_layout()
        self._waiting = self._listener.started(model, observer)
        self._clock.end_step()  # The script's setup is not part of its first step.
        if model.parameters:
            self.waits = CollectiveWaits(self._clock, self._waiting, self._device)
            self._loaders = TimedLoaders(telemetry)

    @fail_safe("Megatron's pipeline stages")
    def _read_megatron_layout(self) -> None:
        state = sys.modules.get("megatron.core.parallel_state")
        if state is not None and state.model_parallel_is_initialized():
            self._telemetry.machine.set_stage(int(state.get_pipeline_model_parallel_rank()))
            if state.get_tensor_model_parallel_rank():
                self._telemetry.machine.mark_repeating_batches()

    @fail_safe("the end of backward passes")
    def _backward_started(self) -> None:
        self._is_in_backward = True
        autograd.after_backward(self._gradients_computed)

    @fail_safe("gradient latency")
    def _gradient_ready(self, parameter: torch.Tensor) -> None:
        assert self._waiting is not None, "the hook is registered after the start"
        if not self._is_in_backward and self._times_backward:  # A compiled graph may hide the model's own hooks.
            self._backward_started()
        self._waiting.gradient_ready(parameter)

    @fail_safe("waits for gradients")
    def _gradients_computed(self) -> None:
        self._is_in_backward = False
        if self._waiting is None or autograd.current_node() is not None:
            return
        if self._uses_ddp:  # DDP's callback is queued after this one, and waits for the other workers.
            self._waiting.begin()
            autograd.after_backward(self._waiting.end)
        else:  # The gradients were reduced during backward, and those waits count as latency.
            self._clock.gradients_reduced()

    @fail_safe("steps")
    def _before_step(self, optimizer: Optimizer, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> None:
        # Lightning calls the model only within the closure, so it cannot be found before the first step has ended.
        self._starts_late = self._waiting is None and any(map(callable, (*arguments[1:], *keywords.values())))
        if not self._starts_late:
            self._begin_step(optimizer)

    def _begin_step(self, optimizer: Optimizer) -> None:
        if not self._is_measured():
            return
        if self._waiting is None:
            parameters = trained_parameters(optimizer)
            is_captured = any(devices.is_capturing(each.device) for each in parameters[:1])
            if is_captured or _only_creates_state(optimizer) or get_worker_info() is not None:
                return
            self.start(TrainedModel(self._first_module.take(), parameters))
        assert self._waiting is not None, "measuring has started"
        updates_model, self._counts = self._calls.add(optimizer, self._clock.last_gradient is not None)
        if updates_model:
            self._waiting.script_ended()
        self._listener.step_begins(optimizer, self._counts)
        if updates_model:
            self._clock.enter("apply")

    @fail_safe("steps")
    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        if self._starts_late:
            self._begin_step(optimizer)
        if self.waits is None or self._loaders is None or not self._is_measured():
            return
        self.waits.step_ended()
        if self._counts:
            self._counts = False
            self._loaders.step_ended()
            self._listener.step_ended()
        elif self._clock.phase == "apply":
            self._clock.enter("other")

    def _is_measured(self) -> bool:
        """Return False in a forked process, which inherits the hooks, and while a graph is captured."""
        return self._process in (None, os.getpid()) and not devices.is_capturing(self._device)


class OptimizerCalls:
    """A record of the optimizers' calls. If several update parts of the model in one step, only the first counts.

    ZeRO makes one call for each group of parameters, and a script may divide its model between Muon and AdamW.
    """

    def __init__(self, model: TrainedModel) -> None:
        # A weak reference to a parameter would break torch.utils.swap_tensors.
        self._parameters = set(map(id, model.parameters))
        if model.module is not None:
            finalize(model.module, self._parameters.clear)  # The next model may get the same ids.
        self._counted = 0  # The id of the optimizer that ended the latest step.
        self._sees_gradients = model.wrapper is not None
        # For an optimizer of the model: the first parameter of the calls that count, and that of its latest call.
        self._firsts = WeakKeyDictionary[Optimizer, tuple[int, int] | None]()

    def add(self, optimizer: Optimizer, has_new_gradients: bool) -> tuple[bool, bool]:
        """Return whether this call updates the model, and whether it ends a step."""
        first = next((id(each) for group in optimizer.param_groups for each in group["params"]), 0)
        if optimizer not in self._firsts:
            is_other = self._parameters.isdisjoint(map(id, trained_parameters(optimizer)))
            self._firsts[optimizer] = None if is_other else (first, first)
        if (known := self._firsts[optimizer]) is None:
            return False, False
        counts = first in known  # If it is the same twice in a row, the script has replaced the parameter.
        self._firsts[optimizer] = first if counts else known[0], first
        if self._sees_gradients and not has_new_gradients and self._counted not in (0, id(optimizer)):
            return True, False
        self._counted = id(optimizer)
        return True, counts


def reduced_parameters(wrapper: DistributedDataParallel) -> dict[str, torch.nn.Parameter]:
    """Return the parameters whose gradients DDP averages, by name."""
    return {
        name: parameter
        for name, parameter in wrapper.module.named_parameters()
        if parameter.requires_grad and name not in wrapper.parameters_to_ignore
    }


def _only_creates_state(optimizer: Optimizer) -> bool:
    """Return True for a step whose learning rates and gradients are all zero, as torch's get_state_dict() makes."""
    if any(group.get("lr") != 0 for group in optimizer.param_groups):
        return False
    gradients = [each.grad for each in trained_parameters(optimizer) if each.grad is not None]
    return bool(gradients) and not any(each.is_sparse or sharding.local(each).any() for each in gradients)
