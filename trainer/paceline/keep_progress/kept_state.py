"""One rank's part of a save: the fingerprints of what the framework saves, and all state that it leaves out."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch

from paceline.keep_progress import fingerprints, generators, plain_values, saves
from paceline.keep_progress.data_position import DataPosition
from paceline.keep_progress.script_state import ScriptState
from paceline_core.backports import zip

CPU = torch.device("cpu")
NOT_RESTORED = "{name} was not restored{more}"


class TrainedObjects(NamedTuple):
    """The objects that one call trains, once the framework has set them up."""

    model: torch.nn.Module
    optimizers: Sequence[Any]
    schedulers: Sequence[Any]
    scaler: Any = None


class KeptState:
    """The state of one rank, from the beginning of a call on. It is created after the framework has loaded."""

    def __init__(
        self, objects: TrainedObjects, script: ScriptState, data: DataPosition, device: torch.device, is_alone: bool
    ) -> None:
        self.script = script
        self.model = objects.model
        self._objects = objects
        self._data = data
        self._device = device
        self._device_generators = generators.of_devices(device, is_alone)

    def write(self, file: Path, loop: Mapping[str, Any], weights: Mapping[str, str], left_out: Collection[str]) -> None:
        """Write this rank's part, given the adapter's plain values, the weights' digests, and the weights to store."""
        tensors = fingerprints.model_tensors(self.model)
        groups = [group for optimizer in self._objects.optimizers for group in optimizer.param_groups]
        schedules = [_plain_items(each.state_dict()) for each in self._objects.schedulers]
        values = {
            "loop": dict(loop),
            "data": self._data.state_dict(),
            "generators": generators.states_of(self._generators()),
            "groups": [
                _plain_items({key: each for key, each in group.items() if "param" not in key}) for group in groups
            ],
            "schedules": schedules,
            "trained": {name: each.requires_grad for name, each in tensors.items()},
            "training": [each.training for each in self.model.modules()],
        }
        part = {
            "digests": self._digests(weights),
            "weights": {name: fingerprints.own_shard(tensors[name]) for name in left_out},
            "script": self.script.state_dict(),
            "values": plain_values.encode(values),
        }
        with file.open("wb") as opened:  # Unlike a path, this is never deferred.
            torch.save(part, opened)

    def restore(self, part: RankPart, is_branch: bool = False) -> None:
        """Restore what the framework has left out, and compare all with the save. Raises ValueError if it differs.

        A schedule may have advanced between a checkpoint of the script's own and this part, so it is restored too.
        """
        tensors = fingerprints.model_tensors(self.model)
        for name in part.weights.keys() & tensors.keys():
            fingerprints.own_shard(tensors[name]).copy_(part.weights[name])
        groups = [group for optimizer in self._objects.optimizers for group in optimizer.param_groups]
        for index, saved in enumerate(part.values["groups"][: len(groups)]):
            groups[index].update(saved)
        for index, scheduler in enumerate(self._objects.schedulers):
            scheduler.load_state_dict(scheduler.state_dict() | part.values["schedules"][index])
        for name, is_trained in part.values["trained"].items():
            if name in tensors and tensors[name].requires_grad != is_trained:
                tensors[name].requires_grad_(is_trained)
        for module, is_training in zip(self.model.modules(), part.values["training"], strict=True):
            module.training = is_training
        self.script.load_state_dict(part.script, self._device, is_branch)
        loaded = self._digests(fingerprints.of_model(self.model))
        if different := [name for name, expected in part.digests.items() if loaded.get(name) != expected]:
            more = f", nor were {len(different) - 1} other values" if different[1:] else ""
            raise ValueError(NOT_RESTORED.format(name=different[0], more=more))
        generators.set_states(self._generators(), part.values["generators"])

    def _generators(self) -> list[Any]:
        return [*self._data.generators, *self._device_generators]

    def _digests(self, weights: Mapping[str, str]) -> dict[str, str]:
        _, optimizers, _, scaler = self._objects
        digests = {f"the weight {name}": each for name, each in weights.items()}
        for number, optimizer in enumerate(optimizers, 1):
            digests |= {
                f"optimizer {number}'s {name}": each for name, each in fingerprints.of_optimizer(optimizer).items()
            }
        return digests | {"the loss scale": fingerprints.digest(scaler and scaler.state_dict())}


class RankPart:
    """One rank's part of a save, as it was read. Raises OSError, or an error of `torch.load`."""

    def __init__(self, folder: Path, rank: int, device: torch.device) -> None:
        first = torch.load(saves.part_of(folder, 0), map_location=CPU, weights_only=True)
        part = torch.load(saves.part_of(folder, rank), map_location=CPU, weights_only=True) if rank else first
        self.digests: dict[str, str] = part["digests"]
        self.weights: dict[str, torch.Tensor] = first["weights"] | part["weights"]  # Only rank 0 stores parameters.
        self.script: dict[str, Any] = part["script"]
        self.values: dict[str, Any] = plain_values.merged(None, part["values"], device)
        self.loop: dict[str, Any] = self.values["loop"]
        self.data: dict[str, Any] = self.values["data"]

    def has_all_trained(self, model: torch.nn.Module) -> bool:
        """Return True if the framework need not load any weights, because this part has all that are trained."""
        return all(
            name in self.weights for name, each in fingerprints.model_tensors(model).items() if each.requires_grad
        )


def _plain_items(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: each for key, each in values.items() if plain_values.is_plain(each)}
