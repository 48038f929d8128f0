"""The dense part of the DLRM-like model in PyTorch, and the loop that trains it. dlrm_tensorflow.py mirrors both."""

from collections.abc import Callable, Sequence
from itertools import count

import torch
from torch import nn
from torch.nn import functional

from benchmarks.click_data import Shape
from benchmarks.turns import take_turns


class DenseLayers(nn.Module):
    """A bottom MLP, the dot products of all pairs of features, and a top MLP."""

    def __init__(self, shape: Shape) -> None:
        super().__init__()
        self.bottom = _mlp(shape.bottom_layers())
        self.top = _mlp(shape.top_layers())[:-1]
        self._pairs = torch.from_numpy(shape.pairs())

    def forward(self, dense: torch.Tensor, embedded: Sequence[torch.Tensor], labels: torch.Tensor) -> torch.Tensor:
        """Return the loss."""
        bottom = self.bottom(dense)
        features = torch.stack([bottom, *embedded], 1)
        products = torch.bmm(features, features.transpose(1, 2)).flatten(1).index_select(1, self._pairs)
        logits = self.top(torch.cat([bottom, products], 1)).squeeze(1)
        return functional.binary_cross_entropy_with_logits(logits, labels)


def train(folder: str, shape: Shape, optimizer: torch.optim.Optimizer, loss_of: Callable[[int], torch.Tensor]) -> None:
    """Take turns, and print the last loss of each. `loss_of` gets the number of a batch."""
    steps = count()

    def make_steps(wanted: int) -> None:
        for _ in range(wanted):
            optimizer.zero_grad()
            loss = loss_of(next(steps) % shape.batches)
            loss.backward()
            optimizer.step()
        print(f"loss {loss.item():.4f}", flush=True)

    take_turns(folder, make_steps)


def _mlp(layers: Sequence[tuple[int, int]]) -> nn.Sequential:
    return nn.Sequential(*[module for sizes in layers for module in (nn.Linear(*sizes), nn.ReLU())])
