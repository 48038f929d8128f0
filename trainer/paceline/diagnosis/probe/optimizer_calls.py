"""Decide which calls of a script's optimizers end a step."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple
from weakref import WeakKeyDictionary, finalize

import torch
from torch.optim import Optimizer

from paceline.base.parameters import trained_parameters

MAX_PARTS = 10_000


class OptimizerCall(NamedTuple):
    """One call of an optimizer."""

    optimizer: int  # Its id.
    is_shared: bool  # All workers are known to make it.
    collectives: int | None  # The number that this worker had issued by then, unless the call is shared.


class OptimizerCalls:
    """A record of the optimizers' calls, each of which updates a *part*: a model, or some of its parameters.

    Updates of the *leading* part end the steps. The lead passes to a part that is updated twice within one step, and to
    an optimizer that appears later in the run. All workers must count the same steps, so an optimizer that only one
    worker has never leads.
    """

    def __init__(self, is_alone: bool) -> None:
        self._is_alone = is_alone
        self._shared = set[int]()  # Ids, because a weak reference to a parameter would break torch.utils.swap_tensors.
        self._optimizers = WeakKeyDictionary[Optimizer, bool]()
        self._leader: int | None = None  # A part is known by the id of its first parameter.
        self._counted = 0  # The id of the optimizer that ended the latest step.
        self._led = 0  # The steps since the lead was taken.
        self._others: dict[int, OptimizerCall] = {}  # The other parts of this step, in order.
        self._previous: list[int] = []  # Those of the previous step.

    def share(self, parameters: Iterable[torch.Tensor], owner: object) -> None:
        """Record that all workers train these parameters. The record is dropped when `owner` is garbage-collected."""
        ids = set(map(id, parameters))
        self._shared |= ids
        if owner is not None:
            finalize(owner, self._shared.difference_update, ids)

    def ends_step(
        self, optimizer: Optimizer, has_new_gradients: bool, count_collectives: Callable[[], int | None]
    ) -> bool:
        """Record a call, and return True if it ends a step."""
        part = next((id(each) for group in optimizer.param_groups for each in group["params"]), 0)
        if is_new := optimizer not in self._optimizers:
            ids = map(id, trained_parameters(optimizer))
            self._optimizers[optimizer] = self._is_alone or not self._shared.isdisjoint(ids)
        is_shared = self._optimizers[optimizer]
        call = OptimizerCall(id(optimizer), is_shared, None if is_shared else count_collectives())
        if part == self._leader and (has_new_gradients or call.optimizer == self._counted):
            if self._passes_lead_to_last(call):
                return False
        elif self._takes_lead(part, call, is_new and has_new_gradients):
            self._leader = part
            self._led = 0
        else:
            if len(self._others) < MAX_PARTS:
                self._others[part] = call
            return False
        self._led += 1
        self._counted = call.optimizer
        self._previous = list(self._others)
        self._others.clear()
        return True

    def _takes_lead(self, part: int, call: OptimizerCall, is_new: bool) -> bool:
        if part in self._others:
            return call.is_shared or call.collectives != self._others[part].collectives
        return call.is_shared and (self._leader is None or (is_new and self._led > 1))

    def _passes_lead_to_last(self, call: OptimizerCall) -> bool:
        """Make the last of several optimizers the leading one once their order has repeated.

        Return True if so. A step is then one whole iteration of the script's loop.
        """
        if self._led != 2 or list(self._others) != self._previous:
            return False
        for part, other in reversed(self._others.items()):
            if other.is_shared and other.optimizer != call.optimizer:
                self._leader = part
                self._counted = other.optimizer
                self._others = {}
                return True
        return False
