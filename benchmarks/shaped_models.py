"""Models for the step-time benchmarks: two with real shapes that sleep instead of computing, and one that computes."""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from math import prod
from typing import Any

import torch
from torch import nn

Shape = tuple[int, ...]


def resnet_50() -> Iterator[Shape]:
    """Yield the shapes of ResNet-50's parameters, from the input to the output."""

    def convolution(outputs: int, inputs: int, kernel: int) -> list[Shape]:
        return [(outputs, inputs, kernel, kernel), (outputs,), (outputs,)]

    yield from convolution(64, 3, 7)
    inputs = 64
    for width, blocks in ((64, 3), (128, 4), (256, 6), (512, 3)):
        for block in range(blocks):
            yield from convolution(width, inputs, 1) + convolution(width, width, 3) + convolution(4 * width, width, 1)
            if not block:
                yield from convolution(4 * width, inputs, 1)
            inputs = 4 * width
    yield from [(1000, inputs), (1000,)]


def gpt_2() -> Iterator[Shape]:
    """Yield the shapes of the smallest GPT-2's parameters, from the input to the output."""
    width = 768
    norm = [(width,), (width,)]
    yield from [(50257, width), (1024, width)]
    for _ in range(12):
        yield from [*norm, (width, 3 * width), (3 * width,), (width, width), (width,)]
        yield from [*norm, (width, 4 * width), (4 * width,), (4 * width, width), (width,)]
    yield from norm


@dataclass(frozen=True)
class Profile:
    """A model's parameters, and the seconds that an accelerator needs for a step: a third forward, the rest backward."""

    shapes: Callable[[], Iterator[Shape]]
    seconds: float

    @property
    def nbytes(self) -> int:
        """Return the size of the parameters in float32."""
        return 4 * sum(map(prod, self.shapes()))


PROFILES = {"ResNet-50": Profile(resnet_50, 0.2), "GPT-2": Profile(gpt_2, 0.5)}
REAL = "transformer"


class _Layer(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: torch.Tensor, parameter: torch.Tensor, seconds: float) -> torch.Tensor:
        context.shape = parameter.shape
        context.seconds = seconds
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, None]:
        time.sleep(context.seconds)
        return gradient, torch.full(context.shape, gradient.item()), None


class Sleeper(nn.Module):
    """A model whose backward pass allocates and fills one gradient after another."""

    def __init__(self, profile: Profile) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.full(shape, 0.01) for shape in profile.shapes())
        self._seconds = profile.seconds

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        """Return a loss that depends on the batch."""
        time.sleep(self._seconds / 3)
        x = torch.zeros(())
        each = 2 / 3 * self._seconds / len(self.weights)
        for parameter in self.weights:
            x = _Layer.apply(x, parameter, each)
        return x * batch.float().mean() / 256


class Transformer(nn.Module):
    """A language model over bytes, with 19 million parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(256, 512)
        layer = nn.TransformerEncoderLayer(512, 8, 2048, dropout=0.0, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, 6, enable_nested_tensor=False)
        self.head = nn.Linear(512, 256)

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        """Return the loss of predicting each next byte."""
        mask = nn.Transformer.generate_square_subsequent_mask(batch.shape[1] - 1)
        logits = self.head(self.layers(self.embedding(batch[:, :-1]), mask, is_causal=True))
        return nn.functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())


def build(model: str, optimizer: str) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return the named model and optimizer, with the same weights in every process."""
    torch.manual_seed(0)
    made = Transformer() if model == REAL else Sleeper(PROFILES[model])
    if optimizer == "AdamW":
        return made, torch.optim.AdamW(made.parameters(), lr=1e-4)
    return made, torch.optim.SGD(made.parameters(), lr=1e-4, momentum=0.9)
