"""The private folder through which a pod's ranks and the process that holds their stop signal talk to each other.

Files are used because a rank's main thread may be blocked, and because the script owns the rank's signal handlers.
Times are from time.monotonic, which all processes of a machine share.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NamedTuple

from paceline.base import json_text
from paceline.base.files import private_writing
from paceline_core.backports import StrEnum

VARIABLE = "PACELINE_KEEP_PROGRESS"
REQUEST = "request"  # It holds the time by which the ranks must have reached their step.
CANCELED = "canceled"
SAVES = "saves"  # It holds the path of the training's folder.
RANK = "rank-"  # A PID follows.
PEER_FAILED = "another process has failed, after which the weights may be wrong"  # Why a stop is canceled.


@dataclass(frozen=True)
class StopSettings:
    """The settings that a worker's ranks inherit."""

    folder: str
    run_id: str  # The same in all attempts of a training.
    attempt_id: str
    agreement_seconds: float  # For reaching the agreed step. The rest of the grace period is for the save.
    is_in_pod: bool = False
    stores_working_directory: bool = False
    saves: str = ""  # The training's folder. In a pod, it depends on the volume to which the script saves.
    save_seconds: float | None = None  # Between extra saves. With None, Paceline chooses, and 0 turns them off.
    staging: Sequence[str] = ()  # The folders in which they may be staged.
    may_stage_on_disk: bool = True
    branch: Mapping[str, Any] | None = None  # The fields of `runPolicy.branch`.

    @property
    def start(self) -> str:
        """Return the name of this launch of the ranks. torchrun may launch them several times in one attempt."""
        return f"{self.attempt_id}-{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}"

    def to_environment(self) -> dict[str, str]:
        """Return the variable that holds these settings."""
        return {VARIABLE: json_text.dumps(asdict(self))}

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> StopSettings:
        """Read the settings from their variable."""
        return cls(**json.loads(environment[VARIABLE]))


class StopStage(StrEnum):
    """The stage of a rank that can keep its progress."""

    TRAINING = "training"
    SAVING = "saving"  # Its framework saves at the agreed step.
    SAVED = "saved"
    SIGNALED = "signaled"  # Its own handler has got the signal at the agreed step.
    GAVE_UP = "gave-up"


class RankState(NamedTuple):
    """The latest state that one rank has written. `reason` says why it has given up."""

    pid: int
    agent: int  # The PID of the torchrun that has started it, or 0.
    stage: StopStage
    reason: str


class StopFolder:
    """One worker's folder. No method raises OSError, because a file that is missing only means that nothing is kept."""

    def __init__(self, path: str) -> None:
        self._path = Path(path)

    def request(self, deadline: float) -> None:
        """Ask the ranks to save at a step that they reach before the deadline."""
        self._write(REQUEST, repr(deadline))

    def deadline(self) -> float | None:
        """Return the deadline of the request, or None if there is no request."""
        with suppress(OSError, ValueError):
            return float((self._path / REQUEST).read_text())
        return None

    def cancel(self) -> None:
        """Record that nothing may be saved, because a rank has failed."""
        self._write(CANCELED, "")

    def is_canceled(self) -> bool:
        """Return True once `cancel` has been called, in any process."""
        return os.path.exists(self._path / CANCELED)

    def set_saves(self, folder: Path) -> None:
        """Record the folder of the training's saves."""
        self._write(SAVES, str(folder))

    def saves(self) -> Path | None:
        """Return the folder of the training's saves, or None if no rank has used one."""
        with suppress(OSError):
            return Path((self._path / SAVES).read_text())
        return None

    def set_stage(self, stage: StopStage, reason: str = "") -> None:
        """Record the stage of the calling rank."""
        agent = os.getppid() if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") else 0
        self._write(f"{RANK}{os.getpid()}", f"{agent} {stage} {reason}")

    def withdraw(self) -> None:
        """Record that the calling rank has nothing to save for now."""
        with suppress(OSError):
            (self._path / f"{RANK}{os.getpid()}").unlink()

    def ranks(self) -> list[RankState]:
        """Return the states of the ranks, including those that have exited."""
        states = []
        with suppress(OSError):
            for file in self._path.glob(f"{RANK}*"):
                with suppress(OSError, ValueError):
                    agent, stage, reason = file.read_text().split(" ", 2)
                    states.append(RankState(int(file.name.removeprefix(RANK)), int(agent), StopStage(stage), reason))
        return states

    def _write(self, name: str, text: str) -> None:
        with suppress(OSError):
            private_writing.replace(self._path / name, text.encode())
