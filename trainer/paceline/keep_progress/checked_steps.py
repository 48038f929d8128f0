"""The ranks' side of `paceline check-resume` with `keepProgress`: record each update, and ask for one stop."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from torch.optim import Optimizer

from paceline.base import json_text
from paceline.base.parameters import trained_parameters
from paceline.keep_progress import fingerprints

VARIABLE = "PACELINE_CHECKED_STEPS"
STOPPED = "stopped"  # It tells the check's own stop from the user's Ctrl-C.


class CheckedSteps(NamedTuple):
    """The plan of one run. A resumed run appends to the records in the same folder."""

    folder: str
    stop_after: int  # Updates, in all processes that have had rank 0.
    runner: int  # The PID that gets the signal to stop.

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> CheckedSteps | None:
        """Return the plan, or None outside a check."""
        return cls(*json.loads(environment[VARIABLE])) if VARIABLE in environment else None

    def to_environment(self) -> dict[str, str]:
        """Return the variable that holds this plan."""
        return {VARIABLE: json_text.dumps(self)}

    def record(self, optimizer: Optimizer, rank: int) -> bool:
        """Record the weights after an update. Return True if this rank has now asked for the stop."""
        if all(group.get("lr") == 0 for group in optimizer.param_groups):
            return False  # torch makes such a step to create the optimizer's state, as before a load.
        line = f"{fingerprints.digest(trained_parameters(optimizer))}\n".encode()
        with Path(self.folder, f"rank-{rank}").open("ab") as file:
            file.write(line)
            if rank or file.tell() != self.stop_after * len(line):
                return False
        Path(self.folder, STOPPED).touch()
        os.kill(self.runner, signal.SIGTERM)
        return True

    def updates(self) -> list[tuple[str, ...]]:
        """Return the digests of all ranks' weights, for each update that all have made."""
        ranks = [file.read_text().split() for file in sorted(Path(self.folder).glob("rank-*"))]
        return [tuple(each[number] for each in ranks) for number in range(min(map(len, ranks), default=0))]
