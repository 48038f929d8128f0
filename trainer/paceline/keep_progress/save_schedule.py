"""Decide when the next extra save is due, and where it is staged. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_low
from typing import NamedTuple

from paceline_core.diagnosis.script_progress import LEAST_SECONDS, TIME_SHARE

STORAGE_SHARE = 0.25  # Of the time, for which the saves may keep the storage busy.
# Bytes a second, by which the first save's cost is estimated.
STAGING_RATE = 1.5e9
STORAGE_RATE = 2e8
RECENT_SAVES = 3  # One whose write has met an evaluation must not decide the interval.
# The free space that a save needs, in checkpoints. A framework may hold one in memory while it writes it.
WORKING_MEMORY = 1.25
STAGING_ROOM = 2
VOLUME_ROOM = 3  # The script's next checkpoint and the save before a stop must still fit.
DIRECT = ""  # Instead of a staging folder: the framework writes to the volume.
NO_VOLUME = "the volume has no room for three checkpoints"
NO_MEMORY = "the free memory may not suffice to write a checkpoint, and the script has not written one yet"


class SaveCost(NamedTuple):
    """The seconds that one extra save has taken from the training, and those for which it has used the storage."""

    lost: float
    stored: float


class Room(NamedTuple):
    """The free bytes of one machine. `staging` has the folders in the order of preference."""

    memory: float
    volume: float
    staging: Sequence[tuple[str, float, bool]]  # Each folder, its free bytes, and whether it is in memory.
    held: float = 0.0  # The memory that the buffers of earlier saves have taken.


def interval(costs: Sequence[SaveCost], size: float, is_staged: bool) -> float:
    """Return the seconds between two saves.

    An estimate from a rank's `size` in bytes counts as the earliest cost, because the first save includes a warm-up.
    """
    estimate = SaveCost(size / (STAGING_RATE if is_staged else STORAGE_RATE), 0.0)
    recent = [estimate, *costs][-RECENT_SAVES:]
    lost = median_low(each.lost for each in recent)
    return max(LEAST_SECONDS, lost / TIME_SHARE, recent[-1].stored / STORAGE_SHARE)


def obstacle(rooms: Sequence[Room], size: float, has_script_saved: bool) -> str:
    """Return why a checkpoint of `size` bytes could harm the job, or "" if it cannot."""
    if min(each.volume for each in rooms) < VOLUME_ROOM * size:
        return NO_VOLUME
    return "" if has_script_saved or min(each.memory for each in rooms) >= WORKING_MEMORY * size else NO_MEMORY


def fits_in_memory(rooms: Sequence[Room], size: float) -> bool:
    """Return True if all machines can keep buffers for a checkpoint, which may be rounded up to twice its size."""
    return min(each.memory + each.held for each in rooms) >= (WORKING_MEMORY + STAGING_ROOM) * size


def staging_folder(rooms: Sequence[Room], size: float) -> str:
    """Return the first folder with room on all machines, or DIRECT. Lightning gives all ranks the path of rank 0."""
    usable = [
        [
            folder
            for folder, free, is_memory in room.staging
            if min(free, room.memory - WORKING_MEMORY * size if is_memory else free) >= STAGING_ROOM * size
        ]
        for room in rooms
    ]
    return next((folder for folder in usable[0] if all(folder in each for each in usable)), DIRECT)
