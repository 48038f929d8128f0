"""The control server's record of each worker. Only `Membership` changes these records."""

import math
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from paceline.training.control.shares import Share
from paceline_core.errors import PacelineError


class LinkState(Enum):
    """The state of a worker's connections."""

    AWAITED = auto()  # It has not connected yet.
    CONNECTED = auto()
    DISCONNECTED = auto()  # Its last connection, or last report connection, broke, and its grace period is running.
    LOST = auto()
    LEFT = auto()  # It has finished.


class ScriptActivity(StrEnum):
    """The state of a worker's script, as /status shows it."""

    WAITING = "waiting"  # It has not joined with a model yet.
    TRAINING = "training"
    FINISHED = "finished"
    LOST = "lost"  # The training survives its loss, and a replacement is expected.


class SnapshotAge(NamedTuple):
    """The update count of a worker's newest snapshot, and the time at which it was stored."""

    step: int
    stored: float


@dataclass
class Member:
    """The record of one rank, which successive processes (incarnations) may hold. Times are from time.monotonic."""

    # Its process and connections.
    status: LinkState = LinkState.AWAITED
    since: float = 0.0  # When it was disconnected or declared lost.
    incarnation: int = 0  # The newest.
    has_connected: bool = False
    connections: int = 0
    reports: tuple[int, int] = (-1, 0)  # The incarnation that reports, and its number of report connections.
    port: tuple[str, int] | None = None  # The address that the process listens on while it is alive.
    seen_alive: float = -math.inf  # When that port was last seen open.
    has_exited: bool = False  # Its process has exited, although connections may still be open.
    has_vanished: bool = False  # Its machine stopped responding without closing a connection.
    refusal: tuple[int, PacelineError] | None = None  # An incarnation whose pushes are answered with this error.
    # Its script's progress.
    activity: ScriptActivity = ScriptActivity.WAITING
    total_steps: int | None = None  # As its script has declared them.
    has_started: bool = False  # It may have done some work. In a ring, that starts once all workers have met.
    has_pushed: bool = False
    share: Share | None = None  # What it had done when its script ended.
    is_done: bool = False  # It has finished, and its replica has nothing left to run.
    # Its loss and replacement.
    snapshot: SnapshotAge | None = None
    lost: tuple[int, float] | None = None  # The lost incarnation, and when it was lost.
    is_left_out: bool = False  # The others have trained without it since its newest snapshot.
    is_replacement: bool = False  # Its process has replaced one that had started.
    is_irreplaceable: bool = False  # Its loss restarts the whole training, in any strategy.
    is_dispensable: bool = False  # The others finished the training without it.
