"""The files in which starting processes record their current line: `attempts/starts/OBSERVER.PID.json`."""

from __future__ import annotations

from dataclasses import dataclass

from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline_core import lazy_bounds as bounds

FOLDER = "attempts/starts"
PERIOD = 1.0  # Seconds between two writes of a file.


@dataclass(frozen=True)
class StartRecord:
    """The contents of one start file. `idle.seconds` is how long the process has been at its current line of code."""

    stage: bounds.Text
    rank: bounds.Count | None
    world_size: bounds.Count | None
    idle: IdleReport
