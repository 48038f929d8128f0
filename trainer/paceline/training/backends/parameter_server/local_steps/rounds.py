"""Save and restore what the servers never see with local steps: a worker's optimizer state and its open round."""

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch

from paceline.training.backends.parameter_server.local_steps.exchange import LocalExchange
from paceline.training.checkpoint.snapshot import WorkerSnapshot
from paceline.training.model import state_values
from paceline.training.recovery.learning_rates import warn_if_overridden
from paceline.training.recovery.script_state import ScriptState

log = logging.getLogger("paceline")


class WorkerRounds:
    """The object that saves and restores one worker's local-step state. A learner's processes share their leader's."""

    def __init__(self, exchange: LocalExchange, script: ScriptState, rank: int, is_leader: bool) -> None:
        self._exchange = exchange
        self._script = script
        self._rank = rank
        self._is_leader = is_leader
        self._is_restored = False

    @property
    def steps(self) -> int:
        """Return the number of steps of the script's optimizer."""
        return self._exchange.steps

    @property
    def is_over(self) -> bool:
        """Return True once the servers have made `localSteps.updates` updates."""
        return self._exchange.is_over

    def end_round(self) -> bool:
        """Merge the open round. Return False if that was not done."""
        return self._exchange.end_round()

    def add_to(self, snapshot: WorkerSnapshot) -> WorkerSnapshot:
        """Add the optimizer state and the unfinished round to a snapshot."""
        if not self._is_leader:
            return snapshot
        state = capture_optimizer(self._exchange.optimizer)
        return replace(snapshot, local_optimizer=state, local_round=self._exchange.open_round())

    def restore(self, snapshot: WorkerSnapshot) -> None:
        """Restore the optimizer state and the open round, once."""
        if self._is_restored or not any(snapshot.steps):
            return
        self._is_restored = True
        optimizer = self._exchange.optimizer
        with self._script.loaded.restoring():
            restore_optimizer(optimizer, snapshot.local_optimizer)
        if self._rank == 0:  # The servers compare only the outer optimizer's settings.
            warn_if_overridden(optimizer.param_groups, snapshot.param_groups[0])
        if snapshot.local_round is not None:
            self._exchange.resume_round(snapshot.local_round)


def capture_optimizer(optimizer: torch.optim.Optimizer) -> dict[str, Any] | None:
    """Return the state without copying its tensors, or None with a warning if it cannot be serialized."""
    state = {key: value for key, value in optimizer.state_dict().items() if key != "param_groups"}
    try:
        state_values.check(state)
    except TypeError as error:
        log.warning("the checkpoint omits this worker's optimizer state: state_dict()%s", error)
        return None
    return {"layout": _layout(optimizer), "state_dict": state}


def restore_optimizer(optimizer: torch.optim.Optimizer, saved: Mapping[str, Any] | None) -> None:
    """Load a captured state, and leave the optimizer's settings alone. Warn if there is nothing to load."""
    if saved is None:
        log.warning("this worker's optimizer starts empty, because its snapshot has no optimizer state")
        return
    if saved["layout"] != _layout(optimizer):
        log.warning(
            "this worker's optimizer starts empty, because the checkpoint's state is for %s, not for %s",
            saved["layout"],
            _layout(optimizer),
        )
        return
    groups = optimizer.param_groups
    state_dict = {**optimizer.state_dict(), **saved["state_dict"]}
    optimizer.state.clear()  # Loading would free the old state only after it has allocated the new one.
    optimizer.load_state_dict(state_dict)
    optimizer.param_groups = groups  # Loading copies the groups, to which the script may hold references.


def _layout(optimizer: torch.optim.Optimizer) -> str:
    sizes = [len(group["params"]) for group in optimizer.param_groups]
    return f"{type(optimizer).__qualname__} with parameter groups of sizes {sizes}"
