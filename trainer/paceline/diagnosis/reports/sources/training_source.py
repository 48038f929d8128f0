"""The interface for reading a training's current state and its processes' pages."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from paceline_core.errors import SpecError
from paceline_core.spec import TrainingSpec
from paceline_core.status import GoodputStatus, Status

CONCURRENCY = 16  # Requests for pages at a time.
WORKER = "worker-"
POD = "the pod of "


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


def with_ranks(spec: TrainingSpec, page: str, processes: Sequence[PageSource]) -> Sequence[PageSource]:
    """Return the processes that have a page. A command's pods stand for their ranks, except with /stacks.

    A pod that does not list its ranks stays, so that the caller reports its error.
    """
    if not spec.runs_command or page == "stacks":
        return processes
    pods = [process for process in processes if process.replica.startswith(WORKER)]
    with ThreadPoolExecutor(CONCURRENCY) as pool:
        return [rank for ranks in pool.map(_ranks_of, pods) for rank in ranks]


def _ranks_of(pod: PageSource) -> list[PageSource]:
    def fetch(rank: int, query: str = "") -> Any:
        return pod.fetch(query=f"rank={rank}&{query}".rstrip("&"))

    try:
        ranks = [int(rank) for rank in pod.fetch()["ranks"]]
    except (SpecError, KeyError, TypeError, ValueError):
        return [replace(pod, replica=f"{POD}{pod.replica}")]
    return [PageSource(f"{WORKER}{rank}", partial(fetch, rank), pod.profile_key) for rank in ranks]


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
