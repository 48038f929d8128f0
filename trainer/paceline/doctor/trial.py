"""A short training whose result is known, and a way to slow down one worker's device."""

import math
import time
from collections.abc import Iterable
from typing import Any

import torch
from torch import nn

import paceline
from paceline.base._torch.sharding import is_dtensor
from paceline.doctor.findings import CheckRow, verdict
from paceline.doctor.machine import synchronize

STEPS = 40  # Twice the rounds that a straggler verdict needs.
FEATURES = 32
WIDTH = 64
BATCH_SIZE = 8  # Per worker.
LEARNING_RATE = 1.0  # Updates are then large beside the rounding of bfloat16.
# The allowed distance from the reference, as a fraction of how far training moves the weights.
TOLERANCES = {torch.float32: 0.01, torch.bfloat16: 0.05}
SLOW_SECONDS = 0.08  # The device time that a slowed worker adds to each step.
PRODUCT_SECONDS = 0.005  # A matrix product should take this long, so that few of them are queued.
SIZES = (256, 512, 1024, 2048, 4096)


class DeviceLoad:
    """An artificial load of matrix products that keeps a device busy for SLOW_SECONDS without blocking the host."""

    def __init__(self, device: torch.device) -> None:
        for size in SIZES:
            self._matrix = torch.ones(size, size, dtype=torch.float32, device=device)
            seconds = min(self._time_product() for _ in range(3))
            if seconds >= PRODUCT_SECONDS:
                break
        self._count = math.ceil(SLOW_SECONDS / seconds)

    def queue(self, *_: object) -> None:
        """Queue the matrix products on the device."""
        for _product in range(self._count):
            torch.mm(self._matrix, self._matrix)

    def _time_product(self) -> float:
        synchronize(self._matrix.device)
        start = time.perf_counter()
        torch.mm(self._matrix, self._matrix)
        synchronize(self._matrix.device)
        return time.perf_counter() - start


class Trial:
    """One worker's model and data for a test training.

    The caller distributes or wraps `model`, and then calls `train` and `compare`.
    """

    def __init__(self, device: torch.device, dtype: torch.dtype = torch.float32, steps: int = STEPS) -> None:
        self.device = device
        self._dtype = dtype
        self.model = _network().to(device, dtype)
        shape = (steps, paceline.world_size(), BATCH_SIZE, FEATURES)
        self.data = torch.randn(shape, generator=torch.Generator().manual_seed(1), dtype=torch.float32, device="cpu")

    def optimizer(self) -> torch.optim.Optimizer:
        """Create the model's optimizer."""
        return torch.optim.SGD(self.model.parameters(), lr=LEARNING_RATE)

    def train(self, model: nn.Module, optimizer: torch.optim.Optimizer, batches: Iterable[torch.Tensor] = ()) -> None:
        """Make a step on each batch, by default on this worker's part of `data`."""
        for batch in batches or self.data[:, paceline.rank()].to(self.device):
            optimizer.zero_grad()
            _loss(model, batch.to(self.device, self._dtype)).backward()
            optimizer.step()

    def compare(self, check: str) -> CheckRow:
        """Compare every worker's weights with those of one process that trains on all data on the CPU."""
        reference = _weights(_train_alone(self.data))
        distance = (_weights(self.model) - reference).norm() / (_weights(_network()) - reference).norm()
        worst = max(paceline.all_gather(float(distance.nan_to_num(math.inf, math.inf))))
        limit = TOLERANCES[self._dtype]
        detail = (
            f"{len(self.data)} steps on {paceline.world_size()} workers ({self.device.type}) differ from one process "
            f"on the CPU by {worst:.1e}; the limit is {limit}"
        )
        return verdict(check, worst <= limit, detail)


def _network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(FEATURES, WIDTH), nn.Tanh(), nn.Linear(WIDTH, FEATURES))


def _loss(model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
    return nn.functional.mse_loss(model(batch), batch)


def _train_alone(data: torch.Tensor) -> nn.Module:
    """Train the reference model on all data in this process, and return it.

    The update is written by hand, because Paceline checks every optimizer that is not distributed.
    """
    model = _network()
    parameters = list(model.parameters())
    for batch in data:
        gradients = torch.autograd.grad(_loss(model, batch), parameters)
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.detach().sub_(gradient, alpha=LEARNING_RATE)
    return model


def _weights(model: nn.Module) -> torch.Tensor:
    parameters: list[Any] = [parameter.detach() for parameter in model.parameters()]
    whole = [each.full_tensor() if is_dtensor(each) else each for each in parameters]
    return torch.cat([each.to("cpu", torch.float32).flatten() for each in whole])
