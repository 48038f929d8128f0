"""Make a script's clipping apply to the workers' mean gradient, as it does in one process and in a ring.

Only the servers have that mean. `clip_grad_norm_` therefore leaves `.grad` as it is, and passes its limit to them with
the next step. They can clip only the L2 norm of all of one optimizer's gradients, so any other clipping is refused. If
an update has only one worker's gradient, that worker clips it as usual.
"""

import math
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any
from weakref import WeakSet

import torch

from paceline.base._torch.device import is_capturing
from paceline.base.parameters import trained_parameters
from paceline.training._torch import clip_functions
from paceline.training.backends.parameter_server.client.exchange import Exchange
from paceline_core.errors import UsageError
from paceline_core.modes import WITHOUT_SERVERS

REFUSED = (
    "parameter servers cannot apply {} to the mean gradient, and clipping each worker's own would give another result; "
    "call clip_grad_norm_ on all of one optimizer's parameters, or set gradients.maxNorm instead, or use topology "
    f"{WITHOUT_SERVERS}"
)
Parameters = torch.Tensor | Iterable[torch.Tensor]
_exchanges = WeakSet[Exchange]()


def redirect(exchange: Exchange) -> None:
    """Have the servers do the script's clipping of this optimizer's gradients."""
    if exchange.is_merged or exchange.tables:  # torch cannot clip a table's sparse gradient.
        _intercept()
        _exchanges.add(exchange)


@cache
def _intercept() -> None:
    clip_functions.intercept("clip_grad_norm_", _clip_norm)
    clip_functions.intercept("clip_grad_value_", _refusing("clip_grad_value_"))
    clip_functions.intercept("clip_grads_with_norm_", _refusing("clip_grads_with_norm_"))


def _clip_norm(
    original: Callable[..., Any],
    parameters: Parameters,
    max_norm: float,
    norm_type: float = 2.0,
    *rest: Any,
    **more: Any,
) -> Any:
    """Replace `clip_grad_norm_`. It returns the norm of this worker's own gradient."""
    given = _listed(parameters)
    owners = _owners(given)
    if not owners or not max_norm > 0:
        return original(given, max_norm, norm_type, *rest, **more)
    gradients = [each.grad for each in given if each.grad is not None]
    if max_norm < math.inf:  # Scripts pass infinity to get only the norm.
        if problem := _problem(owners, given, float(norm_type)):
            _refuse_if_merged(owners, problem)
            return original(given, max_norm, norm_type, *rest, **more)
        owners[0].clip_next_step(float(max_norm))
    dense = [each.coalesce().values() if each.is_sparse else each for each in gradients]
    return torch.nn.utils.get_total_norm(dense, norm_type, *rest, **more)


def _problem(owners: list[Exchange], given: list[torch.Tensor], norm_type: float) -> str:
    """Name the kind of clipping if the servers cannot do it, or else return ""."""
    others = set(given).symmetric_difference(trained_parameters(owners[0].optimizer))
    if len(owners) > 1 or any(each.grad is not None for each in others):
        return "clip_grad_norm_ of other parameters than exactly one optimizer's"
    if not given[0].is_cpu and is_capturing(given[0].device):
        return "clip_grad_norm_ in a CUDA graph"
    return "" if norm_type == 2 else f"clip_grad_norm_ with norm_type={norm_type:g}"


def _refusing(name: str) -> Callable[..., Any]:
    def clip(original: Callable[..., Any], parameters: Parameters, *rest: Any, **more: Any) -> Any:
        given = _listed(parameters)
        _refuse_if_merged(_owners(given), name)
        return original(given, *rest, **more)

    return clip


def _refuse_if_merged(owners: list[Exchange], what: str) -> None:
    if any(owner.is_merged for owner in owners):
        raise UsageError(REFUSED.format(what))


def _owners(parameters: list[torch.Tensor]) -> list[Exchange]:
    """Return the exchanges whose optimizers train any of these parameters."""
    trainable = {each for each in parameters if each.requires_grad}
    return [each for each in list(_exchanges) if not trainable.isdisjoint(trained_parameters(each.optimizer))]


def _listed(parameters: Parameters) -> list[torch.Tensor]:
    return [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
