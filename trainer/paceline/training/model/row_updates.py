"""The optimizers of embedding tables. Each reads and writes only the rows that have a gradient.

No operation here fuses a multiplication with an addition. The result for a row is therefore the same wherever the row
is in its tensor, and so for any number of servers.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.nn import functional

from paceline.training.model.table_layout import Groups
from paceline_core.errors import UsageError

Settings = Mapping[str, Any]
ROW_WISE = "paceline.optim:RowWiseAdagrad"
SPARSE_ADAM = "torch.optim.sparse_adam:SparseAdam"
ONLY_FOR_TABLES = (ROW_WISE, SPARSE_ADAM)
CHANGE_ALL_ROWS = ("momentum", "weight_decay")


@dataclass(frozen=True)
class RowOptimizer:
    """An update of the form `rows -= rate(settings, step) * direction(settings, gradient, state)`.

    `state` names the tensors that `direction` updates in place. They have a table's width, or one value for each row.
    """

    state: tuple[str, ...]
    direction: Callable[[Settings, torch.Tensor, Sequence[torch.Tensor]], torch.Tensor]
    rate: Callable[[Settings, int], float] = lambda settings, _: float(settings["lr"])
    is_row_wise: bool = False

    def state_width(self, width: int) -> int:
        """Return the values per row in each state tensor."""
        return 1 if self.is_row_wise else width


def _adagrad(settings: Settings, gradient: torch.Tensor, state: Sequence[torch.Tensor]) -> torch.Tensor:
    return gradient / state[0].add_(gradient.square()).sqrt().add_(settings["eps"])


def _adagrad_rate(settings: Settings, step: int) -> float:
    return float(settings["lr"] / (1 + (step - 1) * settings["lr_decay"]))


def _row_wise_adagrad(settings: Settings, gradient: torch.Tensor, state: Sequence[torch.Tensor]) -> torch.Tensor:
    return gradient / state[0].add_(gradient.square().mean(1, keepdim=True)).sqrt().add_(settings["eps"])


def _adam(settings: Settings, gradient: torch.Tensor, state: Sequence[torch.Tensor]) -> torch.Tensor:
    first, second = state
    first.add_((gradient - first).mul_(1 - settings["betas"][0]))
    second.add_(gradient.square().sub_(second).mul_(1 - settings["betas"][1]))
    return first / second.sqrt().add_(settings["eps"])


def _adam_rate(settings: Settings, step: int) -> float:
    beta1, beta2 = settings["betas"]
    return float(settings["lr"] * math.sqrt(1 - beta2**step) / (1 - beta1**step))


ROW_OPTIMIZERS: Mapping[str, RowOptimizer] = {
    "SGD": RowOptimizer((), lambda _, gradient, __: gradient),
    "Adagrad": RowOptimizer(("sum",), _adagrad, _adagrad_rate),
    SPARSE_ADAM: RowOptimizer(("exp_avg", "exp_avg_sq"), _adam, _adam_rate),
    ROW_WISE: RowOptimizer(("sum",), _row_wise_adagrad, is_row_wise=True),
}


def check(table: str, optimizer: str, settings: Settings) -> None:
    """Raise UsageError unless an optimizer with these settings can update the table row by row."""
    if optimizer not in ROW_OPTIMIZERS:
        raise UsageError(
            f"{table} has sparse gradients, which {optimizer.rpartition(':')[2]} cannot apply; give it an optimizer of "
            "its own: SGD, Adagrad, SparseAdam or paceline.optim.RowWiseAdagrad"
        )
    for option in CHANGE_ALL_ROWS:
        if settings.get(option):
            raise UsageError(
                f"{option} would change rows of {table} that are not in the batch; put the table in a parameter group "
                f"with {option}=0"
            )


def wide(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which updates and optimizer state are computed for rows of this dtype."""
    return torch.promote_types(dtype, torch.float32)


def summed(gradients: torch.Tensor, groups: Groups) -> torch.Tensor:
    """Return the sum of the gradients of each distinct row, added in their order."""
    order = torch.from_numpy(groups.order)
    return functional.embedding_bag(order, gradients, torch.from_numpy(groups.starts), mode="sum")
