"""Read the events that the operator or a local run has published for the training's control server.

They let it compare a script's start with the earlier attempts, and show the whole training on its live page.
"""

from contextlib import suppress
from pathlib import Path

import msgspec

from paceline_core.diagnosis.ledger import Ledger
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.story.events import Events


def read(launch: ProcessSettings) -> Events | None:
    """Return the latest events, or None if there are none."""
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode(Path(launch.events).read_bytes(), type=Events) if launch.events else None
    return None


def earlier_ledger(launch: ProcessSettings) -> Ledger | None:
    """Return the training's ledger, or None if there may have been earlier steps about which nothing is known."""
    events = read(launch)
    if events is not None and events.ledger is not None:
        return events.ledger
    return None if launch.attempt or launch.in_place else Ledger(0.0)
