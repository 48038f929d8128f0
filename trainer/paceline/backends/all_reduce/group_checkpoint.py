"""Save and restore one optimizer group of a ring.

Every worker holds the whole model, and writes the slices that a parameter server of its rank would hold, in the same
files. A checkpoint can therefore be resumed in either topology.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch

from paceline._torch.tensors import uncompiled
from paceline.backends.all_reduce.ring_optimizer import RingOptimizer
from paceline.checkpoint import part_writer, saved_tensors
from paceline.checkpoint.part_writer import Part
from paceline.checkpoint.restore import Restored
from paceline.model import optimizer_state, optimizers
from paceline.model.description import describe, trained_parameters
from paceline.model.signature import Signature
from paceline_core.buckets import Slice
from paceline_core.errors import UsageError
from paceline_core.launch import Launch

WHOLE = 1 << 62  # A slice size at which no parameter is split.
FLAT = "flat:"  # Marks a flat state with one element per element of its parameter, which must not be reshaped.


def share(launch: Launch, groups: Sequence[RingOptimizer], signatures: Sequence[Signature], number: int) -> Part:
    """Copy this worker's share of a group. Raises UsageError if the model has changed since it was distributed."""
    group = groups[number]
    signature = signatures[number]
    first = launch.ordinal == 0
    _check_unchanged(group, signature, described_now(groups, signatures, number))
    parameters = trained_parameters(group.optimizer)  # The group learns of added ones only in its next step.
    slices = _slices(launch, signature)
    tensors = {
        f"{cut.parameter}:{cut.start}": part_writer.copy(_piece(parameters[cut.parameter], cut)) for cut in slices
    }
    if first:
        tensors |= {name: part_writer.copy(tensor) for name, tensor in untrained(group.model, signature).items()}
    step = sum(each.number for each in groups)
    described = signature.to_json() if first else None
    return Part(step, number, len(groups), group.number, tensors, _states(group, slices), described)


def described_now(groups: Sequence[RingOptimizer], signatures: Sequence[Signature], number: int) -> Signature:
    """Describe a group's current tensors with its first settings. An added parameter group gets the first one's."""
    group = groups[number]
    first = signatures[number]
    again = any(each.model is group.model for each in groups[:number])
    now = describe(group.model, group.optimizer, first.model, again)
    return replace(now, settings=first.settings + first.settings[:1] * (len(now.settings) - len(first.settings)))


def with_state(part: Part, launch: Launch, group: RingOptimizer, signature: Signature) -> Part:
    """Return the part with the optimizer's current state."""
    return replace(part, optimizer=_states(group, _slices(launch, signature)))


def with_changed(part: Part, signature: Signature, changed: Mapping[int, torch.Tensor]) -> Part:
    """Return the part with the untrained tensors that the script changed after the step, unless it converted them."""
    tensors = dict(part.tensors)
    for number, tensor in changed.items():
        name = signature.untrained[number].name
        if (tensor.shape, tensor.dtype) == (tensors[name].shape, tensors[name].dtype):
            tensors[name] = part_writer.copy(tensor)
    return replace(part, tensors=tensors)


@torch.no_grad()
def restore(
    restored: Restored,
    number: int,
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    signature: Signature,
    others: Collection[torch.Tensor],
) -> None:
    """Load group `number` from a checkpoint. `others` are the parameters that earlier groups train.

    Raises ModelMismatch or CheckpointDamaged.
    """
    restored.check_model(number, signature)
    parameters = dict(enumerate(trained_parameters(optimizer)))
    for index, whole in saved_tensors.parameters(restored, number, signature, parameters):
        parameters[index].copy_(whole.view(parameters[index].shape))
    untrained_tensors = untrained(model, signature)
    for index, data in saved_tensors.untrained(restored, number, signature).items():
        info = signature.untrained[index]
        if data and untrained_tensors[info.name] not in others:
            saved = torch.frombuffer(bytearray(data), dtype=getattr(torch, info.dtype))
            untrained_tensors[info.name].copy_(saved.view(info.shape))
    optimizer.state.clear()
    for index, state in saved_tensors.optimizer_states(restored, number, parameters):
        settings = optimizer.param_groups[signature.groups[index]]
        optimizer.state[parameters[index]] = {
            key.removeprefix(FLAT): place_state_value(key, value, parameters[index], settings)
            for key, value in optimizer_state.split(state)[0].items()
        }


def _slices(launch: Launch, signature: Signature) -> list[Slice]:
    """Return this worker's slices. Parameters are split only for optimizers that are known to work element-wise."""
    element_wise = signature.optimizer in optimizers.OPTIMIZERS
    most = launch.spec.gradients.bucket_bytes if element_wise else WHOLE
    plan = signature.plan(launch.world_size, most)[launch.ordinal]
    return [cut for bucket in plan.buckets for cut in bucket.slices]


def _check_unchanged(group: RingOptimizer, signature: Signature, now: Signature) -> None:
    difference = signature.difference(now)
    if difference is None and set(group.optimizer.state) - set(trained_parameters(group.optimizer)):
        difference = "the optimizer has a state that belongs to no parameter"
    if difference is not None:
        raise UsageError(f"the model or its optimizer has changed since paceline.distribute(): {difference}")


def _piece(parameter: torch.Tensor, cut: Slice) -> torch.Tensor:
    return parameter.detach().reshape(-1)[cut.start : cut.stop]


def _states(group: RingOptimizer, slices: Sequence[Slice]) -> list[tuple[Slice, dict[str, Any]]]:
    parameters = trained_parameters(group.optimizer)
    return [_state(group, parameters[cut.parameter], cut) for cut in slices]


def _state(group: RingOptimizer, parameter: torch.Tensor, cut: Slice) -> tuple[Slice, dict[str, Any]]:
    whole = group.optimizer.state.get(parameter, {})
    state = optimizer_state.cut(parameter, whole, cut)
    return cut, {_named(key, whole[key], parameter): part_writer.copy(value) for key, value in state.items()}


def _named(key: str, value: Any, parameter: torch.Tensor) -> str:
    is_flat = isinstance(value, torch.Tensor) and value.shape == (parameter.numel(),) != parameter.shape
    return FLAT + key if is_flat else key


def untrained(model: torch.nn.Module, signature: Signature) -> dict[str, torch.Tensor]:
    """Return the current frozen parameters and buffers, by name."""
    model = uncompiled(model)
    tensors = dict(model.named_parameters(remove_duplicate=False)) | dict(model.named_buffers())
    return {info.name: tensors[info.name] for info in signature.untrained}


def place_state_value(key: str, value: Any, parameter: torch.Tensor, settings: dict[str, Any]) -> Any:
    """Move a state value to where the optimizer keeps it, in the parameter's memory layout if it has its shape."""
    if not isinstance(value, torch.Tensor):
        return value
    if key.startswith(FLAT):
        return value.reshape(-1).to(parameter.device)
    if value.dim() and value.shape == parameter.shape:
        return torch.empty_like(parameter, dtype=value.dtype, requires_grad=False).copy_(value)
    return value if optimizer_state.is_kept_on_cpu(key, settings) else value.to(parameter.device)
