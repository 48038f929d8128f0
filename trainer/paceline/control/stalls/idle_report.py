"""The report of a worker that is not making progress."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from paceline.control.stalls import stacks
from paceline.control.stalls.stacks import Stacks

MAX_NUMBER = 2**53


@dataclass(frozen=True)
class IdleReport:
    """One worker's state, with durations on its own clock."""

    seconds: float  # Since it last changed its phase or issued a collective.
    still_seconds: float  # Since its training thread's stack last changed.
    stacks: Stacks
    waiting: bool | None  # It waits for other processes. None means unknown.
    native: bool = False  # Its script uses torch.distributed itself, or its ring waits on a device.
    frozen: bool = False  # No Python thread runs, because a call holds the GIL or the process is stopped.
    collectives: int | None = None  # Issued on the default group, if that is NCCL, whose waits are invisible.

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> "IdleReport":
        """Parse an untrusted report. Raises KeyError, TypeError or ValueError."""
        return cls(
            _number(data["seconds"]),
            _number(data["still_seconds"]),
            stacks.read(data["stacks"]),
            None if data["waiting"] is None else data["waiting"] is True,
            data["native"] is True,
            data["frozen"] is True,
            None if data["collectives"] is None else int(_number(data["collectives"])),
        )


def _number(value: Any) -> float:
    if type(value) not in (int, float) or not 0 <= value <= MAX_NUMBER:
        raise ValueError("a duration or count is out of range")
    return float(value)
