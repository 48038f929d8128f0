"""Save the prepared models that no optimizer trains, such as a weight average, as Accelerate's `save_state` does."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from paceline.training._torch.tensor_watcher import TensorWatcher


class OtherModels:
    """The saved state of the prepared models that no optimizer trains: their tensors that changed since `watch`.

    A frozen teacher model therefore adds nothing to a checkpoint.

    `models` returns the models by their position among the prepared ones.
    """

    def __init__(self, models: Callable[[], Mapping[int, torch.nn.Module]]) -> None:
        self._models = models
        self._names: Sequence[str] = ()
        self._watcher: TensorWatcher | None = None
        self._changed = set[str]()

    def watch(self) -> None:
        """Take the models' current values as the baseline, which is not saved. Later calls do nothing."""
        if self._watcher is None:
            self._names = list(self._tensors())
            self._watcher = TensorWatcher(self._watched)

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the changed tensors."""
        if self._watcher is not None:
            self._changed.update(self._names[index] for index in self._watcher.changes().all)
        return {name: tensor.detach() for name, tensor in self._tensors().items() if name in self._changed}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the changed tensors."""
        self._changed.update(state)
        for name, tensor in self._tensors().items():
            if name in state:
                tensor.detach().copy_(state[name])

    def _watched(self) -> list[torch.Tensor | None]:
        tensors = self._tensors()
        return [tensors.get(name) for name in self._names]

    def _tensors(self) -> dict[str, torch.Tensor]:
        return {
            f"{number}.{name}": tensor
            for number, model in self._models().items()
            for name, tensor in (*model.named_parameters(), *model.named_buffers())
        }
