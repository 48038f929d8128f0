"""Keep the DDP models after a script's first, so that their weights can be written when it ends."""

import logging
from weakref import WeakSet, ref

from torch.nn import Module
from torch.optim import Optimizer

from paceline.base.parameters import trained_parameters
from paceline.training.model import weight_files

DISCARDED = "%s is not written, because the script discarded that DDP model before it ended"
log = logging.getLogger("paceline")


class FurtherModels:
    """A script's second and later DDP models, in the order in which it wraps them.

    A script that trains inside a function drops its models before it ends, so strong references are kept here. But a
    script that trains one model per cross-validation fold must be able to free them. So adding a model after a step
    releases the earlier ones, until an optimizer trains them again.
    """

    def __init__(self) -> None:
        self._models: list[ref[Module]] = []
        self._held: dict[int, Module] = {}  # By the index in `_models`.
        self._optimizers = WeakSet[Optimizer]()  # Those that have stepped since the last model was added.
        self._has_stepped = False

    def add(self, model: Module) -> None:
        """Add a model, unless it has been wrapped before."""
        if any(known() is model for known in self._models):
            return
        if self._has_stepped:
            self._held.clear()
            self._optimizers.clear()
            self._has_stepped = False
        self._held[len(self._models)] = model
        self._models.append(ref(model))

    def step_begins(self, optimizer: Optimizer) -> None:
        """Keep a strong reference to each model that this optimizer trains."""
        self._has_stepped = True
        if not self._models or optimizer in self._optimizers:
            return
        self._optimizers.add(optimizer)
        trained = set(trained_parameters(optimizer))
        for index, known in enumerate(self._models):
            if (model := known()) is not None and not trained.isdisjoint(model.parameters()):
                self._held[index] = model

    def remaining(self) -> dict[int, Module]:
        """Return the models that still exist, numbered from 1, and log a warning for each discarded one."""
        found = {}
        for number, known in enumerate(self._models, 1):
            if (model := known()) is not None:
                found[number] = model
            else:
                log.warning(DISCARDED, weight_files.file(number))
        return found
