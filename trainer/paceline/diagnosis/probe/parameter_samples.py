"""Measure each parameter's weight, gradient and update, without waiting for a device and without a collective.

The training thread only queues work on the device, as a `_Reading`. The thread that reports adds the readings that have
arrived to a `ParameterTable`. Readings are taken:

* of the weights, when DDP wraps a model, and before a parameter's first step;
* of weights, gradients and updates, in steps 1, 2, 4, 8 and so on, which are the same on all ranks;
* of the weights' finiteness alone, in sampled steps as often as its cost allows, and when an optimizer is discarded;
* of weights and gradients, when the script ends.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, finalize

import torch
from torch.optim import Optimizer

from paceline.base._torch import compat
from paceline.base._torch import device as devices
from paceline.base._torch.fail_safe import fail_safe
from paceline.base.parameters import checksum, trained_parameters
from paceline.diagnosis.probe import tensor_sizes
from paceline.diagnosis.probe.model_parameters import ModelParameters, NamedParameter
from paceline.diagnosis.probe.step_losses import gradient_of
from paceline.diagnosis.probe.tensor_sizes import Changes, Numbers, Sample, dense
from paceline_core.diagnosis.evidence import Parameter
from paceline_core.diagnosis.parameter_table import Moment, ParameterTable, Values

REST_FACTOR = 1000  # The pause after a pass for finiteness, in multiples of its cost.
DEVICE_BYTES_A_SECOND = 5e11  # A slow GPU's memory bandwidth, by which a pass is estimated instead of waited for.
# A script may create an optimizer for each step, so only this many are sampled in a round, or checked for free.
MAX_OPTIMIZERS = 8
END_SECONDS = 1.0  # The longest wait of the reporting thread for the last reading.
POLL_SECONDS = 0.01
Tensors = Mapping[int, torch.Tensor]  # By the ids of their parameters.


class _Reading(NamedTuple):
    """The numbers of one moment, under the names of the fields of `Values`. `rows` lists all parameters."""

    moment: Moment
    step: int
    numbers: Mapping[str, Numbers | Changes]
    rows: Mapping[int, Parameter] = {}
    has_gradient: Mapping[int, bool] = {}


class _Update(NamedTuple):
    """The readings so far of an optimizer's step that is still running."""

    step: int
    before: Sample
    gradients: Mapping[str, Numbers] | None = None
    has_gradient: Mapping[int, bool] = {}


class ParameterSamples:
    """The sampler of one process's parameters. Only the reporting thread calls `collect` and reads `table`."""

    def __init__(self, parameters: ModelParameters) -> None:
        self.table = ParameterTable()
        self.has_ended = False
        self._parameters = parameters
        self._process = os.getpid()
        self._steps = 0
        self._readings = deque[_Reading](maxlen=100)
        self._started = set[int]()  # The ids of the parameters whose start has been read.
        self._round = 0  # A round ends when the steps have doubled.
        self._sampled = WeakKeyDictionary[Optimizer, bool]()  # In this round.
        self._samples = 0  # In this round, including those of optimizers that are gone.
        self._updates = WeakKeyDictionary[Optimizer, _Update]()
        self._pass_at = 0.0
        self._discarded = 0

    @fail_safe("the parameters")
    def model_wrapped(self, module: torch.nn.Module) -> None:
        """Read the weights of a model that DDP has wrapped, in case the script fails before its first step."""
        self._parameters.add_model(module)
        entries = self._parameters.entries()
        self._read_start(entries, entries.keys() & set(map(id, module.parameters())))

    @fail_safe("the parameters")
    def step_begins(self, optimizer: Optimizer, steps: int, is_in_backward: bool) -> None:
        """Handle the start of any optimizer's step, after `steps` steps of the script.

        Nothing is read within a backward pass, where other updates may be half done.
        """
        self._steps = steps
        if self._parameters.add_optimizer(optimizer):
            self._process = os.getpid()
            finalize(optimizer, self._check_discarded, optimizer.param_groups).atexit = False
        if is_in_backward:
            return
        if (steps + 1).bit_length() > self._round:
            self._round = (steps + 1).bit_length()
            self._sampled.clear()
            self._samples = 0
        if self._samples < MAX_OPTIMIZERS and optimizer not in self._sampled:
            self._begin_sample(optimizer)
        if time.perf_counter() >= self._pass_at:
            self._check([each for known in list(self._parameters.optimizers) for each in trained_parameters(known)])

    @fail_safe("the gradients")
    def gradients_ready(self, optimizer: Optimizer) -> None:
        """Read the gradients if this step is sampled. With a closure, they exist only after the step."""
        if (update := self._updates.get(optimizer)) is None:
            return
        tensors = self._sampled_with(optimizer, self._parameters.entries())
        gradients = _gradients(tensors)
        scale = getattr(optimizer, "grad_scale", None)  # A fused optimizer gets a GradScaler's scaled gradients.

        def size(gradient: torch.Tensor) -> torch.Tensor:
            scaled = tensor_sizes.root_mean_square(gradient)
            return scaled if scale is None else scaled / scale.to(scaled.device, non_blocking=True).reshape(())

        has_gradient = {key: key in gradients for key in tensors}
        numbers = _gradient_numbers(dense(gradients), size)
        self._updates[optimizer] = update._replace(gradients=numbers, has_gradient=has_gradient)

    @fail_safe("the updates")
    def optimizer_stepped(self, optimizer: Optimizer) -> None:
        """Read the weights and their updates if this step is sampled."""
        if (update := self._updates.pop(optimizer, None)) is None or update.gradients is None:
            return
        entries = self._parameters.entries()
        tensors = self._sampled_with(optimizer, entries)
        changes = Changes(update.before, Sample(dense(_by_id(trained_parameters(optimizer)))))
        numbers: dict[str, Numbers | Changes] = {**_weights(dense(tensors)), **update.gradients, "updates": changes}
        self._readings.append(_Reading(Moment.STEP, update.step, numbers, _rows(entries), update.has_gradient))

    def step_ended(self, steps: int) -> None:
        """Record the number of steps that the script has made."""
        self._steps = steps

    @fail_safe("the final weights")
    def script_ended(self) -> None:
        """Read the weights and gradients a last time. Call this from the training thread."""
        tensors = {key: entry.tensor for key, entry in self._parameters.entries().items() if entry.tensor.requires_grad}
        if (weights := dense(tensors)) and not _is_capturing(weights):
            gradients = _gradients(tensors)
            numbers = _weights(weights)
            numbers.update(_gradient_numbers(dense(gradients), tensor_sizes.root_mean_square))
            has_gradient = {key: key in gradients for key in tensors}
            self._readings.append(_Reading(Moment.END, self._steps, numbers, has_gradient=has_gradient))
        self.has_ended = True

    @fail_safe("the parameters")
    def collect(self) -> None:
        """Add the readings that have arrived to the table."""
        deadline = time.monotonic() + (END_SECONDS if self.has_ended else 0.0)
        while self._readings:
            if all(each.is_ready() for each in self._readings[0].numbers.values()):
                moment, step, numbers, rows, has_gradient = self._readings.popleft()
                values = Values(has_gradient, **{name: each.read() for name, each in numbers.items()})
                self.table.add(moment, step, values, rows)
            elif time.monotonic() < deadline:
                time.sleep(POLL_SECONDS)
            else:
                break

    def _begin_sample(self, optimizer: Optimizer) -> None:
        weights = dense(_by_id(trained_parameters(optimizer)))
        if _is_capturing(weights):
            return
        self._sampled[optimizer] = True
        self._samples += 1
        entries = self._parameters.entries()
        self._read_start(entries, entries.keys() - self._started)
        self._started = set(entries)
        self._updates[optimizer] = _Update(self._steps + 1, Sample(weights))

    def _sampled_with(self, optimizer: Optimizer, entries: Mapping[int, NamedParameter]) -> Tensors:
        """Return an optimizer's parameters. The first in a round also gets the trainable ones that none holds."""
        numbers = {self._parameters.optimizers[optimizer], *([0] if self._samples == 1 else [])}
        return {key: each.tensor for key, each in entries.items() if each.optimizer in numbers and _is_trained(each)}

    def _read_start(self, entries: Mapping[int, NamedParameter], keys: set[int]) -> None:
        weights = dense({key: entries[key].tensor for key in keys})
        if weights and not _is_capturing(weights):
            self._readings.append(_Reading(Moment.START, self._steps, _weights(weights), _rows(entries)))

    @fail_safe("the final weights")
    def _check_discarded(self, groups: list[dict[str, Any]]) -> None:
        """Check the weights of an optimizer that was garbage-collected, as when the training function returns."""
        self._discarded += 1
        is_affordable = self._discarded <= MAX_OPTIMIZERS or time.perf_counter() >= self._pass_at
        is_own = os.getpid() == self._process  # A forked process must not touch the device.
        if is_affordable and is_own and not (self.has_ended or compat.is_compiling()):
            self._check([parameter for group in groups for parameter in group["params"]])

    def _check(self, parameters: list[torch.Tensor]) -> None:
        began = time.thread_time()
        weights = dense(_by_id(parameters))
        if not weights or _is_capturing(weights):
            return
        self._readings.append(_Reading(Moment.CHECK, self._steps, {"totals": Numbers(weights, tensor_sizes.total)}))
        queued = sum(each.numel() * each.element_size() for each in weights.values() if not each.is_cpu)
        cost = time.thread_time() - began + queued / DEVICE_BYTES_A_SECOND
        self._pass_at = time.perf_counter() + REST_FACTOR * cost


def _weights(weights: Tensors) -> dict[str, Numbers]:
    views = {key: tensor_sizes.flat(tensor) for key, tensor in weights.items()}
    return {
        "totals": Numbers(weights, tensor_sizes.total),
        "weights": Numbers(weights, tensor_sizes.root_mean_square),
        "checksums": Numbers({key: view for key, view in views.items() if view is not None}, checksum),
    }


def _gradient_numbers(gradients: Tensors, size: Callable[[torch.Tensor], torch.Tensor]) -> dict[str, Numbers]:
    return {"gradients": Numbers(gradients, size), "gradient_totals": Numbers(gradients, tensor_sizes.total)}


def _gradients(tensors: Tensors) -> Tensors:
    gradients = {key: gradient_of(tensor) for key, tensor in tensors.items()}
    return {key: gradient for key, gradient in gradients.items() if gradient is not None}


def _is_trained(entry: NamedParameter) -> bool:
    return bool(entry.optimizer) or entry.tensor.requires_grad


def _by_id(parameters: list[torch.Tensor]) -> Tensors:
    return {id(parameter): parameter for parameter in parameters}


def _rows(entries: Mapping[int, NamedParameter]) -> dict[int, Parameter]:
    return {key: entry.row() for key, entry in entries.items()}


def _is_capturing(tensors: Tensors) -> bool:
    return any(map(devices.is_capturing, {tensor.device for tensor in tensors.values()}))
