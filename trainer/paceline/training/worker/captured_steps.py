"""Notice an optimizer whose step was captured in a graph before paceline.distribute(). Its replays run no hooks."""

import torch

from paceline.base._torch.device import has_streams
from paceline.training._torch.tensor_watcher import TensorWatcher
from paceline.training.model.description import is_sharded, local_parameters


class CapturedSteps:
    """A detector of optimizer steps that run inside a captured graph.

    It watches the distributed optimizers that already had gradients on an accelerator, and have made no step since.
    """

    def __init__(self) -> None:
        self._watchers: list[TensorWatcher] = []

    def add(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        """Watch the weights of an optimizer that was just distributed."""
        used = [each for each in local_parameters(optimizer) if has_streams(each.device) and each.grad is not None]
        if used and not is_sharded(model):  # A sharded model's graph holds its collectives.
            self._watchers.append(TensorWatcher.quick(used))
            optimizer.register_step_post_hook(self._stepped)

    def were_replayed(self) -> bool:
        """Return True if weights have changed without a step, and without an operation that torch has counted."""
        return any(each.changes().certain and not each.was_overwritten() for each in self._watchers)

    def _stepped(self, *_: object) -> None:
        self._watchers.clear()  # Another optimizer may update the same weights.
