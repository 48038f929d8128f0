"""Describe a model and its optimizer as plain data, and refuse what Paceline cannot train."""

import logging
from collections.abc import Iterable, Set
from dataclasses import replace

import torch

from paceline.base._torch.sharding import fsdp_modules, is_dtensor, own_name, uses_fsdp1
from paceline.base._torch.tensors import stored, transient_buffers, uncompiled
from paceline.base.parameters import trained_parameters
from paceline.training._torch.remote_tensors import is_remote
from paceline.training.model import optimizers, state_entries
from paceline.training.model.signature import ITEM_BYTES, TRAINABLE, Signature, TensorInfo
from paceline_core.errors import UsageError
from paceline_core.modes import WITHOUT_SERVERS

log = logging.getLogger("paceline")
COMPLEX = "store the parameter with torch.view_as_real(), and apply torch.view_as_complex() in forward"


def describe(
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    number: int = 0,
    again: bool = False,
    tables: Set[torch.Tensor] = frozenset(),
) -> Signature:
    """Return the signature of the script's model `number`. Raises UsageError for tensors that cannot be sent.

    If `again` is True, the model was already distributed with another optimizer, which owns its frozen parameters and
    buffers. `tables` are the weights that parameter servers hold by row, for this optimizer or another.
    """
    model = uncompiled(model)
    names: dict[torch.Tensor, str] = {}
    aliases: dict[str, str] = {}
    all_buffers = dict(model.named_buffers())
    transient = transient_buffers(model)
    shown = [entry for entry in model.named_buffers(remove_duplicate=False) if entry[0] not in transient]
    trained = trained_parameters(optimizer)
    parameters = stored(model.named_parameters(remove_duplicate=False), keep=set(trained))
    for name, tensor in [*parameters.items(), *shown, *all_buffers.items()]:
        if names.setdefault(tensor, name) != name:
            aliases[name] = names[tensor]
    for position, tensor in enumerate(trained):
        names.setdefault(tensor, f"optimizer.{position}")
    known = {*trained, *tables}
    grouped = [(p, index) for index, group in enumerate(optimizer.param_groups) for p in group["params"]]
    buffers = [] if again else [(name, buffer) for name, buffer in all_buffers.items() if buffer not in known]
    distinct = [] if again else list(dict.fromkeys(parameters.values()))
    signature = Signature(
        optimizers.name_of(optimizer),
        optimizers.settings(optimizer),
        tuple(_info(names[p], p, TRAINABLE) for p in trained if p not in tables),
        tuple(index for p, index in grouped if p not in tables),
        tuple(_info(names[p], p, tuple(ITEM_BYTES)) for p in distinct if p not in known),
        tuple(_info(name, b, tuple(ITEM_BYTES)) for name, b in buffers),
        tuple(name for name, _ in buffers if name in transient),
        aliases,
        number,
        tuple(_info(names[p], p, TRAINABLE) for p in trained if p in tables),
        tuple(index for p, index in grouped if p in tables),
    )
    # A sharded model's state_dict() may communicate, and its files have their own record of the keys.
    entries = None if is_sharded(model, trained) else state_entries.names_by_key(model)
    return signature if entries == signature.plain_entries else replace(signature, entries=entries)


def warn_of_modules_outside(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Warn if the optimizer trains modules outside the model, whose buffers are therefore unknown."""
    own = set(uncompiled(model).parameters())
    outside = sum(p not in own and p.numel() > 1 for p in trained_parameters(optimizer))
    if outside:
        log.warning(
            "the optimizer trains %d parameters that are not in the model, so the buffers of their modules, such as "
            "BatchNorm's, are neither shared nor saved; pass all modules to paceline.distribute() as "
            "torch.nn.ModuleList([...])",
            outside,
        )


def warn_of_frozen(parameters: Iterable[torch.Tensor]) -> None:
    """Warn if most of an optimizer's parameters are frozen, because zeros are sent for them in each step."""
    sizes = [(p.numel() * p.element_size() / 1e6, p.requires_grad) for p in parameters]
    frozen = sum(size for size, trains in sizes if not trains)
    whole = sum(size for size, _ in sizes)
    if frozen > max(1.0, whole / 2):
        log.warning(
            "%.0f of the %.0f MB of the optimizer's parameters are frozen, but still sent in each step; give it only "
            "[p for p in model.parameters() if p.requires_grad] and those that you unfreeze later",
            frozen,
            whole,
        )


def is_sharded(model: torch.nn.Module, others: Iterable[torch.Tensor] = ()) -> bool:
    """Return True if FSDP or DTensor has divided the model's parameters, or the `others`, among the workers."""
    return bool(fsdp_modules(model)) or uses_fsdp1(model) or any(map(is_dtensor, (*model.parameters(), *others)))


def refuse_modules(model: torch.nn.Module, world_size: int) -> None:
    """Raise UsageError for a module that cannot be trained with parameter servers."""
    for name, module in uncompiled(model).named_modules():
        if isinstance(module, torch.nn.SyncBatchNorm) and world_size > 1:
            raise UsageError(
                f"{name or 'the model'} is a SyncBatchNorm, which needs torch.distributed; with parameter servers use "
                f"BatchNorm or GroupNorm, or use topology {WITHOUT_SERVERS}"
            )


def local_parameters(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    """Return the optimizer's parameters, without the embedding tables that are on parameter servers."""
    return [p for p in trained_parameters(optimizer) if not is_remote(p)]


def gradient_bytes(parameters: Iterable[torch.Tensor]) -> int:
    """Return the total size of the parameters that require gradients."""
    return sum(p.numel() * p.element_size() for p in parameters if p.requires_grad)


def model_alone(model: torch.nn.Module) -> Signature:
    """Describe a model's trainable parameters, with no optimizer or buffers, as a `Signature`.

    This is for a script that reduces its gradients itself.
    """
    trained = [(name, p) for name, p in model.named_parameters() if p.requires_grad]
    infos = tuple(TensorInfo(n, tuple(p.shape), str(p.dtype).removeprefix("torch.")) for n, p in trained)
    return Signature("", (), infos, (0,) * len(infos), (), (), (), {})


def parameter_names(model: torch.nn.Module) -> set[str]:
    """Return the names of a model's parameters without wrappers. Merging an adapter, for example, changes them."""
    return {own_name(name) for name, _ in model.named_parameters(remove_duplicate=False)}


def _info(name: str, tensor: torch.Tensor, allowed: tuple[str, ...]) -> TensorInfo:
    dtype = str(tensor.dtype).removeprefix("torch.")
    if tensor.layout is not torch.strided:
        raise UsageError(f"{name} is a {tensor.layout} tensor: only dense ones can be distributed")
    if dtype not in allowed:
        hint = ""
        if allowed is TRAINABLE:
            hint = ": " + (COMPLEX if tensor.is_complex() else "give the optimizer only parameters that it trains")
        raise UsageError(f"{name} has dtype {dtype}, but Paceline supports only {', '.join(allowed)}{hint}")
    return TensorInfo(name, tuple(tensor.shape), dtype)
