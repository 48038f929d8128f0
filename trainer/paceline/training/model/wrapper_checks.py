"""Name the wrapper tensors, such as quantized ones, that Paceline cannot send or save."""

import torch

from paceline.base._torch.sharding import local
from paceline.base._torch.tensors import is_wrapper, stored, uncompiled
from paceline.base.parameters import trained_parameters
from paceline.base.terminal import script_warnings
from paceline.training._torch.remote_tensors import is_remote
from paceline.training.model.description import is_sharded
from paceline_core.errors import UsageError

NO_CHECKPOINTS = "remove spec.checkpoint and save in the script"
UNSUPPORTED = (
    "{name} is a wrapper tensor ({kind}), which {effect}. Such a tensor is supported as a frozen parameter outside the "
    "optimizer, in a model that is not sharded, if it has __tensor_flatten__; otherwise {advice}"
)
LOW_BIT_STATE = (
    "%s keeps the state of large parameters in wrapper tensors, with which every checkpoint fails; use an optimizer "
    f"with ordinary state, or {NO_CHECKPOINTS}"
)


def check(model: torch.nn.Module, optimizer: torch.optim.Optimizer, has_checkpoints: bool, has_servers: bool) -> None:
    """Raise UsageError for a wrapper tensor that would have to be sent or checkpointed, and warn of the others."""
    model = uncompiled(model)
    trained = trained_parameters(optimizer)
    named = model.named_parameters()
    parameters = dict(named) if is_sharded(model, trained) else stored(named, keep=set(trained))
    for name, tensor in (*parameters.items(), *model.named_buffers()):
        if not _is_opaque(tensor):
            continue
        found = {"name": name, "kind": type(local(tensor)).__name__}
        if has_servers and name in parameters:
            raise UsageError(UNSUPPORTED.format(**found, effect="servers cannot hold", advice="use ring all-reduce"))
        if has_checkpoints:
            raise UsageError(UNSUPPORTED.format(**found, effect="checkpoints cannot hold", advice=NO_CHECKPOINTS))
        script_warnings.warn(
            UNSUPPORTED.format(**found, effect="the final weights may lack", advice="save the model in the script")
        )
        break
    # torchao's optimizers create their state with this method, and only in their first step.
    if has_checkpoints and hasattr(optimizer, "_subclass_zeros"):
        script_warnings.warn(LOW_BIT_STATE, type(optimizer).__name__)


def _is_opaque(tensor: torch.Tensor) -> bool:
    return not (is_remote(tensor) or torch.nn.parameter.is_lazy(tensor)) and is_wrapper(local(tensor))
