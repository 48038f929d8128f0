"""Find and time the steps of a script that does not call Paceline. `run` and `observe` both use these hooks."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, NamedTuple, Protocol
from weakref import ref

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.data import get_worker_info

from paceline.base._torch import autograd, sharding
from paceline.base._torch import device as devices
from paceline.base._torch.fail_safe import fail_safe
from paceline.base._torch.optimizer_hooks import on_any_step
from paceline.base.parameters import trained_parameters
from paceline.diagnosis._torch import collective_waits, deepspeed_engine, entry_points
from paceline.diagnosis.probe import forward_calls
from paceline.diagnosis.probe.collective_waits import CollectiveWaits
from paceline.diagnosis.probe.optimizer_calls import OptimizerCalls
from paceline.diagnosis.probe.phase_hooks import PhaseHooks
from paceline.diagnosis.probe.probe import Probe
from paceline.diagnosis.probe.script_calls import Note
from paceline.diagnosis.probe.timed_passes import TimedPasses, is_trainable
from paceline.diagnosis.probe.wait_time import Waiting

BLIND_STEPS = 3  # A blind spot is reported once it has applied to this many steps in a row.


class TrainedModel(NamedTuple):
    """The first model that a script trains.

    `module` is None if no module was called, and `wrapper` is None without DDP.
    """

    module: torch.nn.Module | None = None
    parameters: Sequence[torch.Tensor] = ()
    wrapper: DistributedDataParallel | None = None

    def is_data_parallel(self, world_size: int) -> bool:
        """Return True if all ranks should read different batches. Those with parts of one model may share them."""
        if self.wrapper is not None:
            return bool(dist.get_world_size(self.wrapper.process_group) == world_size)
        return deepspeed_engine.is_data_parallel(self.module, world_size)


class StepListener(Protocol):
    """The receiver of a script's steps. `counts` is False for an optimizer's call that does not end a step."""

    def started(self, model: TrainedModel, phase_hooks: PhaseHooks) -> Waiting:
        """Handle the start of measuring, and return the object that tracks waits for other workers."""

    def step_begins(self, optimizer: Optimizer, counts: bool) -> None:
        """Handle the start of any optimizer's step."""

    def step_ended(self, number: int) -> None:
        """Record a step. Its number may leave out some, which the script has counted without an update."""


class ScriptHooks:
    """The hooks that find and time the steps in one process. They hold models only weakly.

    Measuring starts with the first DDP model, or else with the first optimizer step. It then covers all models. If
    `process` is given, only the process with that PID is measured, and not one that it forks. Otherwise the hooks
    must be created as soon as torch is imported. `note` gets each collective before it begins.
    """

    def __init__(
        self,
        probe: Probe,
        listener: StepListener,
        process: int | None = None,
        note: Note | None = None,
    ) -> None:
        self.waits: CollectiveWaits | None = None
        self._probe = probe
        self._clock = probe.clock
        self._listener = listener
        self._process = process
        self._device = torch.device("cpu")
        self._has_started = False
        self._passes: TimedPasses | None = None
        self._is_alone = True
        self._calls = OptimizerCalls(self._is_alone)
        self._counts = False  # The running call of an optimizer ends a step.
        self._is_sampled = True  # It is measured in detail.
        self._starts_late = False
        self._has_closure = False  # The running call of an optimizer computes its own gradients.
        self._first_module: Callable[[], torch.nn.Module | None] = lambda: None
        entry_points.observe(entry_points.MODULE_CALL, self._module_called)
        self._step_hooks = on_any_step(self._before_step, self._after_step)
        probe.progress.observe(sees_all_loads=process is None)
        probe.evidence.calls.observe(note)

    def remove(self) -> None:
        """Remove the hooks that look for a model. Call this only before measuring has started."""
        entry_points.observe(entry_points.MODULE_CALL, None)
        self._probe.progress.remove()
        self._probe.evidence.calls.remove()
        for hook in self._step_hooks:
            hook.remove()

    @fail_safe("DDP's waits")
    def observe_ddp(self, wrapper: DistributedDataParallel) -> None:
        """Measure a DDP model's steps and waits."""
        parameters = list(reduced_parameters(wrapper).values())
        self._probe.replicas.add_replica(wrapper, parameters)
        self._probe.evidence.parameters.model_wrapped(wrapper.module)
        if not self._has_started:
            self.start(TrainedModel(wrapper.module, parameters, wrapper))
        elif dist.get_world_size(wrapper.process_group) == dist.get_world_size():
            self._calls.share(parameters, wrapper.module)
        if self._passes is not None:
            self._passes.uses_ddp = autograd.can_time_backward()

    def start(self, model: TrainedModel) -> None:
        """Start measuring in the calling thread."""
        probe = self._probe
        self._process = os.getpid()
        self._is_alone = not (dist.is_available() and dist.is_initialized()) or dist.get_world_size() == 1
        self._calls = OptimizerCalls(self._is_alone)
        self._calls.share(model.parameters, model.module)
        self._clock.follow_thread()
        module = torch.nn.Module() if model.module is None else model.module
        if model.module is not None:
            probe.evidence.models.add_model(module)
        probe.losses.add_model(module)
        probe.progress.add_model(module)
        probe.progress.poll_imports()
        weights = (*model.parameters[:1], *(each for each in module.parameters() if each.requires_grad))
        probe.losses.has_half_weights = any(each.dtype == torch.float16 for each in weights[:2])
        # An offloaded optimizer holds copies on the CPU, so the model's own device counts too.
        candidates = [each.device for each in (*model.parameters[:1], *islice(module.parameters(), 1))]
        self._device = max(candidates, key=devices.has_streams, default=self._device)
        phase_hooks = PhaseHooks(
            None, self._device, self._clock, probe.injected_delay, None, probe.progress.model_called
        )
        self._read_layout()
        waiting = self._listener.started(model, phase_hooks)
        self._has_started = True
        self._clock.end_step()  # The script's setup is not part of its first step.
        probe.loaders.step_ended()
        if model.parameters:
            self.waits = CollectiveWaits(self._clock, waiting, self._device)
            self._passes = TimedPasses(probe, phase_hooks, waiting, self.waits)

    @fail_safe("the first model")
    def _module_called(self, arguments: tuple[Any, ...], _: Any) -> entry_points.AfterCall:
        if self._first_module() is None and torch.is_grad_enabled() and is_trainable(arguments[0]):
            self._first_module = ref(arguments[0])  # A script may try a model, and discard it.
            self._probe.losses.add_model(arguments[0])
            self._probe.progress.poll_imports()
        return lambda _: None

    @fail_safe("pipeline stages")
    def _read_layout(self) -> None:
        if (grid := getattr(sys.modules.get("deepspeed.runtime.pipe.p2p"), "_grid", None)) is not None:
            self._probe.machine.set_stage(int(grid.get_stage_id()))
        state = sys.modules.get("megatron.core.parallel_state")
        if state is not None and state.model_parallel_is_initialized():
            self._probe.machine.set_stage(int(state.get_pipeline_model_parallel_rank()))
            # Its pipeline frees the data of each stage's output, which on the last stage is the loss.
            self._probe.losses.is_hidden = state.get_pipeline_model_parallel_world_size() > 1
            if state.get_tensor_model_parallel_rank():
                self._probe.machine.mark_repeating_batches()

    @fail_safe("steps")
    def _before_step(self, optimizer: Optimizer, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> None:
        # Lightning calls the model only within the closure, so it cannot be found before the first step has ended.
        has_closure = any(map(callable, (*arguments[1:], *keywords.values())))
        self._starts_late = has_closure and not self._has_started
        self._has_closure = has_closure
        if not self._starts_late:
            self._begin_step(optimizer, has_closure)
        elif self._is_measured() and get_worker_info() is None:
            self._sample_weights(optimizer)

    def _begin_step(self, optimizer: Optimizer, has_closure: bool = False) -> None:
        if not self._is_measured():
            return
        if not self._has_started:
            parameters = trained_parameters(optimizer)
            is_captured = any(devices.is_capturing(each.device) for each in parameters[:1])
            if is_captured or self._only_creates_state(optimizer) or get_worker_info() is not None:
                return
            self.start(TrainedModel(self._first_module(), parameters))
        elif not (has_closure or self._probe.losses.passes) and self._only_creates_state(optimizer):
            return
        if self._passes is None:
            return
        has_new_gradients = has_closure or self._clock.last_gradient is not None
        self._counts = self._calls.ends_step(optimizer, has_new_gradients, collective_waits.operation_count)
        if self._counts and not autograd.is_in_backward():
            self._clock.follow_thread()
        self._listener.step_begins(optimizer, self._counts)
        # An optimizer that does not end the steps may be idle in every sampled step.
        is_usual = self._counts and optimizer in self._probe.evidence.models.optimizers
        self._is_sampled = self._clock.is_sampled or not is_usual
        if not self._starts_late:
            self._sample_weights(optimizer)
        if not self._has_closure:
            self._check_gradients(optimizer)
        if self._clock.is_training_thread() and self._clock.phase not in ("data", "backward"):
            self._passes.is_updating = True
            self._clock.enter("apply")

    def _only_creates_state(self, optimizer: Optimizer) -> bool:
        """Return True for a step before the training whose learning rates and gradients are all zero.

        torch's get_state_dict() makes such a step to create the optimizer's state, usually just before a resume.
        """
        if self._probe.progress.steps or any(group.get("lr") != 0 for group in optimizer.param_groups):
            return False
        gradients = [each.grad for each in trained_parameters(optimizer) if each.grad is not None]
        if not gradients or any(each.is_sparse or sharding.local(each).any() for each in gradients):
            return False
        self._probe.progress.empty_step_made()
        return True

    def _sample_weights(self, optimizer: Optimizer) -> None:
        is_in_backward = autograd.is_in_backward()
        self._probe.replicas.step_begins(optimizer, is_in_backward)
        if self._is_sampled:
            self._probe.evidence.parameters.step_begins(optimizer, self._probe.progress.steps, is_in_backward)
            self._probe.progress.step_begins(optimizer)

    @fail_safe("steps")
    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        if self._starts_late:
            self._begin_step(optimizer)
        if self.waits is None or self._passes is None or not self._is_measured():
            return
        self._passes.is_updating = False
        if self._has_closure:
            self._check_gradients(optimizer)
        self._probe.losses.optimizer_stepped(optimizer, self._counts)
        if self._is_sampled:
            self._probe.evidence.parameters.optimizer_stepped(optimizer)
            self._probe.evidence.calls.count(optimizer, ".step")
        if self._counts:
            self._counts = False
            self.waits.step_ended()
            machine = self._probe.machine
            machine.has_untimed_waits = self.waits.untimed_steps >= BLIND_STEPS
            machine.sends_to_peers = self.waits.sending_steps >= BLIND_STEPS
            self._probe.count_samples(self._probe.loaders.samples)
            self._count_step(self.waits)
            self._probe.progress.step_ended(optimizer)
            self._probe.evidence.parameters.step_ended(self._probe.progress.steps)
            self._listener.step_ended(self._probe.progress.steps)
        elif self._clock.phase == "apply":
            self._clock.enter("other")

    @fail_safe("the gradients")
    def _check_gradients(self, optimizer: Optimizer) -> None:
        if not autograd.is_in_backward():  # There, each parameter may have an optimizer of its own.
            self._probe.gradients.check(optimizer)
            if self._is_sampled:
                self._probe.evidence.parameters.gradients_ready(optimizer)

    def _count_step(self, waits: CollectiveWaits) -> None:
        forward_calls.of_process().steps += 1
        replicas = self._probe.replicas
        replicas.step_ended()
        replicas.silent_steps = 0 if self._is_alone or waits.has_communicated else replicas.silent_steps + 1

    def _is_measured(self) -> bool:
        """Return True unless this is a forked process, which inherits the hooks, or a CUDA graph is being captured."""
        is_own = self._process in (None, os.getpid())
        return is_own and not (self._clock.is_on_device and devices.is_capturing(self._device))


def reduced_parameters(wrapper: DistributedDataParallel) -> dict[str, torch.nn.Parameter]:
    """Return the parameters whose gradients DDP averages, by name."""
    return {
        name: parameter
        for name, parameter in wrapper.module.named_parameters()
        if parameter.requires_grad and name not in wrapper.parameters_to_ignore
    }
