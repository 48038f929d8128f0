"""Save one optimizer group of a ring.

Every worker holds the whole model, and writes the slices that a parameter server of its rank would hold, in the same
files. A checkpoint can therefore be resumed in either topology.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch

from paceline.base._torch.tensors import stored, uncompiled
from paceline.base.parameters import trained_parameters
from paceline.training.backends.all_reduce.ring_optimizer import RingOptimizer
from paceline.training.checkpoint import frozen_files, part_writer
from paceline.training.checkpoint.frozen_files import FrozenFile, FrozenFiles
from paceline.training.checkpoint.part_writer import Part
from paceline.training.model import optimizer_state, optimizers
from paceline.training.model.description import describe
from paceline.training.model.signature import Signature
from paceline_core.errors import UsageError
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.updates.buckets import Slice

WHOLE = 1 << 62  # A slice size at which no parameter is split.
FLAT = "flat:"  # Marks a flat state with one element per element of its parameter, which must not be reshaped.


def share(
    launch: ProcessSettings,
    groups: Sequence[RingOptimizer],
    signatures: Sequence[Signature],
    number: int,
    frozen: FrozenFiles,
) -> Part:
    """Copy this worker's part of an optimizer group for a checkpoint.

    Raises UsageError if the model has changed since it was distributed.
    """
    group = groups[number]
    signature = signatures[number]
    first = launch.ordinal == 0
    _check_unchanged(group, signature, described_now(groups, signatures, number))
    parameters = trained_parameters(group.optimizer)  # The group learns of added ones only in its next step.
    whole = _frozen_in(group.optimizer)
    slices = [cut for cut in _slices(launch, signature) if cut.parameter not in whole]
    tensors = {
        f"{cut.parameter}:{cut.start}": part_writer.copy(_piece(parameters[cut.parameter], cut)) for cut in slices
    }
    files = frozen_files_of(group.model, group.optimizer, signature, number) if first else []
    if first:
        buffers = frozen_files.without(untrained(group.model, signature), files)
        tensors |= {name: part_writer.copy(tensor) for name, tensor in buffers.items()}
    taken = [frozen.take(file, part_writer.copy) for file in files]
    step = sum(each.number for each in groups)
    described = signature.to_json() if first else None
    return Part(step, number, len(groups), group.number, tensors, _states(group, slices), described, taken)


def described_now(groups: Sequence[RingOptimizer], signatures: Sequence[Signature], number: int) -> Signature:
    """Return a group's signature with its current tensors, but with the optimizer settings from `distribute`.

    A parameter group that was added since gets the settings of the first one.
    """
    group = groups[number]
    first = signatures[number]
    again = any(each.model is group.model for each in groups[:number])
    now = describe(group.model, group.optimizer, first.model, again)
    return replace(now, settings=first.settings + first.settings[:1] * (len(now.settings) - len(first.settings)))


def with_state(part: Part, group: RingOptimizer) -> Part:
    """Return the part with the optimizer's current state."""
    return replace(part, optimizer=_states(group, [cut for cut, _ in part.optimizer]))


def with_changed(part: Part, signature: Signature, frozen: FrozenFiles, changed: Mapping[int, torch.Tensor]) -> Part:
    """Return a checkpoint part updated with the buffers and frozen weights that the script changed after the step.

    A tensor whose shape or dtype has changed is not updated.
    """
    infos = signature.untrained
    newer = {
        infos[number].name: each
        for number, each in changed.items()
        if (tuple(each.shape), str(each.dtype)) == (infos[number].shape, f"torch.{infos[number].dtype}")
    }
    tensors = {name: part_writer.copy(newer[name]) if name in newer else each for name, each in part.tensors.items()}
    files = [frozen.retake(each, newer, part_writer.copy) for each in part.frozen]
    return replace(part, tensors=tensors, frozen=files)


def frozen_files_of(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer, signature: Signature, number: int
) -> list[FrozenFile]:
    """Return worker 0's files of frozen weights, including those that the script has given to its optimizer."""
    in_optimizer = {f"{index}:0": each for index, each in _frozen_in(optimizer).items()}
    return frozen_files.of_whole_model(number, signature, untrained(model, signature), in_optimizer)


def _frozen_in(optimizer: torch.optim.Optimizer) -> dict[int, torch.Tensor]:
    indexed = enumerate(trained_parameters(optimizer))
    return {index: each for index, each in indexed if not (each.requires_grad or optimizer.state.get(each))}


def _slices(launch: ProcessSettings, signature: Signature) -> list[Slice]:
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
    tensors = stored(model.named_parameters(remove_duplicate=False)) | dict(model.named_buffers())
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
