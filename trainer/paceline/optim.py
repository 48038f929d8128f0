"""An optimizer for embedding tables that torch lacks. It works in every topology, and without Paceline."""

from collections.abc import Callable
from typing import Any

import torch
from torch.optim.optimizer import ParamsT

from paceline.model.row_updates import ROW_OPTIMIZERS, ROW_WISE

__all__ = ["RowWiseAdagrad"]


class RowWiseAdagrad(torch.optim.Optimizer):
    """Adagrad with one accumulator for each row, which adds up the mean square of the row's gradients.

    Its state is a table's size divided by the table's width, where Adagrad's is as large as the table.

    Args:
        params: The weights of embeddings with `sparse=True`, or groups of them.
        lr: The learning rate.
        eps: Added to the square root of the accumulator.

    Raises:
        ValueError: `lr` or `eps` is negative. `step()` raises it for a gradient that is not an embedding's sparse one.

    Example:
        optimizer = RowWiseAdagrad(model.items.parameters(), lr=0.1)
    """

    def __init__(self, params: ParamsT, lr: float = 0.01, eps: float = 1e-10) -> None:
        if lr < 0 or eps < 0:
            raise ValueError(f"lr and eps must not be negative, but are {lr} and {eps}")
        super().__init__(params, {"lr": lr, "eps": eps})

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update the rows that have a gradient, and return the result of `closure`."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for group in self.param_groups:
            for weight in group["params"]:
                if weight.grad is not None:
                    self._update(weight, weight.grad, group)
        return loss

    @torch.no_grad()
    def _update(self, weight: torch.Tensor, gradient: torch.Tensor, group: dict[str, Any]) -> None:
        if not gradient.is_sparse or gradient.dim() != 2:
            raise ValueError(
                "RowWiseAdagrad trains only embeddings with sparse=True; use another optimizer for the rest"
            )
        state = self.state[weight]
        if "sum" not in state:
            state["sum"] = weight.new_zeros(len(weight), 1)
        gradient = gradient.coalesce()
        ids = gradient.indices()[0]
        sums = state["sum"][ids]
        weight[ids] -= ROW_OPTIMIZERS[ROW_WISE].direction(group, gradient.values(), [sums]) * group["lr"]
        state["sum"][ids] = sums
