"""The interface for reading a training's current state and its processes' pages."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from paceline_core.errors import SpecError
from paceline_core.manifest.launcher import COMMAND
from paceline_core.spec import TrainingSpec
from paceline_core.status import GoodputStatus, Status


@dataclass(frozen=True)
class Snapshot:
    """The known state of a training at one moment."""

    phase: str
    message: str = ""
    status: Status | None = None
    goodput: GoodputStatus | None = None  # Over its whole lifetime, including restarts, if that is recorded.
    ended: bool = False  # The state is final.
    lost: bool = False  # No source of the state responds.
    run_id: str = ""  # Of a training in a cluster.


@dataclass(frozen=True)
class PageSource:
    """A process of a training, with a function that fetches one of its HTTP pages.

    `fetch` can raise SpecError, and accepts a `query` while the training runs.
    """

    replica: str
    fetch: Callable[..., Any]
    profile_key: str = ""


def check_page(name: str, spec: TrainingSpec, page: str) -> None:
    """Raise SpecError if the processes of this training never have that page."""
    if spec.runs_command and page != "stacks":
        raise SpecError([f"{name}: has no {page}, which needs Paceline's own launcher instead of {COMMAND}"])


class TrainingSource(Protocol):
    """A training that the views can display."""

    period: float  # Seconds between snapshots.

    @property
    def name(self) -> str:
        """Return the display name."""

    @property
    def trace_file(self) -> Path:
        """Return the default path of the merged trace."""

    def snapshot(self) -> Snapshot:
        """Return the current state. Raises SpecError if it cannot be determined."""

    def processes(self, page: str = "trace") -> Sequence[PageSource]:
        """Return the processes with their `trace`, `stacks` or `profile` page. Raises SpecError if there are none."""
