"""Find workers that end with different models, in a script that is responsible for keeping them equal."""

import hashlib
from collections.abc import Iterable

import torch

from paceline.base.parameters import checksums, trained_parameters
from paceline.training.control.collectives.rendezvous_store import RendezvousStore
from paceline.training.model.description import is_sharded

MAX_PARTS = 4  # Each part's parameters stay in memory until the script ends.


class FinalModels:
    """The parameters that should be equal on all workers at the end, in named parts.

    One part is the model, and each optimizer's other parameters are another. Parts that torch has sharded are left out.
    """

    def __init__(self) -> None:
        self._parts: dict[str, dict[str, torch.Tensor]] = {}
        self._known = set[torch.Tensor]()

    def add_model(self, model: torch.nn.Module, is_replicated: bool) -> None:
        """Add the script's model. Its parameters are compared only if `is_replicated` is set and it is not sharded."""
        self._known.update(model.parameters())
        if is_replicated and not is_sharded(model):
            self._add(f"the model ({type(model).__name__})", model.named_parameters())

    def add_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Add the optimizer's parameters that belong to no earlier part."""
        others = [parameter for parameter in trained_parameters(optimizer) if parameter not in self._known]
        name = f"the parameters of optimizer {type(optimizer).__name__} (part {len(self._parts) + 1})"
        self._add(name, ((str(index), parameter) for index, parameter in enumerate(others)))

    def first_difference(self, store: RendezvousStore) -> str | None:
        """Return the name of a part whose values differ from those of a worker that ended earlier, or None.

        Checksums are compared through the store, and only for equal shapes. This never waits for another worker.
        """
        different = []
        for name, parameters in self._parts.items():
            filled = {key: each for key, each in parameters.items() if each.untyped_storage().nbytes()}
            if filled:
                layout = _digest([name, *((key, each.shape, each.dtype) for key, each in filled.items())])
                values = _digest(checksums(list(filled.values())).tolist())
                if store.compare_set(f"paceline/final-model/{layout}", "", values).decode() != values:
                    different.append(name)
        return different[0] if different else None

    def _add(self, name: str, parameters: Iterable[tuple[str, torch.Tensor]]) -> None:
        plain = {key: each for key, each in parameters if _is_plain(each)}
        if plain and len(self._parts) < MAX_PARTS:
            self._parts[name] = dict(plain)
            self._known.update(plain.values())


def _is_plain(tensor: torch.Tensor) -> bool:
    """Return True for a trained, dense parameter. Libraries keep their shards in subclasses or in bare tensors."""
    is_dense = tensor.layout is torch.strided and not tensor.is_meta
    return type(tensor) is torch.nn.Parameter and tensor.requires_grad and is_dense


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()
