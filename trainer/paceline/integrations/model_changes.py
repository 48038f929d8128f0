"""Save and restore what callbacks change in a model besides its values: freezing, pruning and parameter groups."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch.nn.utils import prune

from paceline.base.parameters import trained_parameters

MODULE_FLAGS = ("training", "track_running_stats")


class ModelChanges:
    """The changes to a model and its optimizers, such as freezing and pruning, since this object was created."""

    def __init__(self, model: torch.nn.Module, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self._model = model
        self._optimizers = optimizers
        self._first_groups = [len(optimizer.param_groups) for optimizer in optimizers]
        self._first_trained = [[*map(id, trained_parameters(optimizer))] for optimizer in optimizers]
        self._first_layout = self._layout()

    def state_dict(self) -> dict[str, Any]:
        """Return the changes."""
        modules = dict(self._model.named_modules())
        return {
            "masks": {name: mask.bool() for name, mask in self._masks().items()},
            "groups": self._added_groups(),
            "frozen": [name for name, each in self._model.named_parameters() if not each.requires_grad],
            "off": {
                flag: [name for name, module in modules.items() if getattr(module, flag, None) is False]
                for flag in MODULE_FLAGS
            },
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Apply the saved pruning masks, parameter groups, frozen parameters and module flags to the model."""
        for name, mask in state["masks"].items():
            path, _, key = name.rpartition(".")
            module = self._model.get_submodule(path)
            if not hasattr(module, f"{key}_mask"):
                prune.identity(module, key)
            getattr(module, f"{key}_mask").copy_(mask)
        parameters = dict(self._model.named_parameters())
        for optimizer, first, added in zip(self._optimizers, self._first_groups, state["groups"], strict=False):
            for names in added[len(optimizer.param_groups) - first :]:
                # The snapshot restores the group's own settings.
                settings = {key: value for key, value in optimizer.param_groups[0].items() if key in optimizer.defaults}
                optimizer.add_param_group(settings | {"params": [parameters[name] for name in names]})
        frozen = set(state["frozen"])
        for name, parameter in parameters.items():
            parameter.requires_grad_(name not in frozen)
        for flag, names in state["off"].items():
            off = set(names)
            for name, module in self._model.named_modules():
                if isinstance(vars(module).get(flag), bool):
                    setattr(module, flag, name not in off)

    def has_grown(self) -> bool:
        """Return True if the model has gained a pruning mask, or an optimizer a parameter group."""
        return bool(self._masks()) or any(self._added_groups())

    def is_complete(self) -> bool:
        """Return True if `load_state_dict` can recreate the current tensors and groups from the initial ones."""
        layout = self._layout()
        for name in self._masks():
            layout[name] = layout.pop(f"{name}_orig")
            del layout[f"{name}_mask"]
        keeps_parameters = all(
            [id(each) for group in optimizer.param_groups[:count] for each in group["params"]] == first
            for optimizer, count, first in zip(self._optimizers, self._first_groups, self._first_trained, strict=True)
        )
        has_names = all(None not in names for added in self._added_groups() for names in added)
        return layout == self._first_layout and keeps_parameters and has_names

    def _layout(self) -> dict[str, tuple[torch.Size, torch.dtype]]:
        tensors = (*self._model.named_parameters(), *self._model.named_buffers())
        return {name: (tensor.shape, tensor.dtype) for name, tensor in tensors}

    def _masks(self) -> dict[str, torch.Tensor]:
        """Return the masks that torch.nn.utils.prune has added, by the name that their parameter had."""
        buffers = self._model.named_buffers()
        masks = {name.removesuffix("_mask"): buffer for name, buffer in buffers if name.endswith("_mask")}
        parameters = dict(self._model.named_parameters())
        return {
            name: each for name, each in masks.items() if name in self._first_layout and f"{name}_orig" in parameters
        }

    def _added_groups(self) -> list[list[list[str | None]]]:
        names: dict[torch.Tensor, str] = {parameter: name for name, parameter in self._model.named_parameters()}
        return [
            [[names.get(parameter) for parameter in group["params"]] for group in optimizer.param_groups[first:]]
            for optimizer, first in zip(self._optimizers, self._first_groups, strict=True)
        ]
