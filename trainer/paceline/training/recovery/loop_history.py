"""Remember the loops of paceline.epochs and paceline.steps that have ended, so that a resumed script can pass them."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from xxhash import xxh3_64_hexdigest

from paceline.training.model import state_values
from paceline.training.recovery.run_record import checksum


@dataclass
class LoopHistory:
    """The ended loops of one script. The field names are part of the checkpoint format."""

    ended: int = 0  # A loop within another does not count.
    left: dict[str, int] = field(default_factory=dict)  # The epochs of each loop that was left early, by its key.
    # For each registered object: its digest after the latest loop, and the first loop since which that is the same.
    settled: dict[str, tuple[str, int]] = field(default_factory=dict)

    def add(self, states: Mapping[str, Any]) -> None:
        """Count a loop, after which the registered objects have these states."""
        self.ended += 1
        for name, state in states.items():
            digest = _digest(state)
            if name not in self.settled or self.settled[name][0] != digest:
                self.settled[name] = digest, self.ended

    def had(self, name: str, state: Any, loop: int) -> bool:
        """Return True if an object had exactly this state when loop number `loop` ended."""
        digest, since = self.settled.get(name, ("", 0))
        return bool(digest) and since <= loop and digest == _digest(state)


def _digest(state: Any) -> str:
    """Return a digest that copies no tensor to the host, or an empty one for a state that cannot be saved."""
    try:
        summed = state_values.mapped(state, lambda _, each: checksum(each) if isinstance(each, torch.Tensor) else each)
        return xxh3_64_hexdigest(state_values.encode(summed))
    except TypeError:
        return ""
