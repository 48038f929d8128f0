"""Split the time that a restart has cost into its parts, at the times that the ledger has noted."""

from collections.abc import Mapping
from enum import StrEnum

from paceline_core.diagnosis.ledger import RestartTimes


class LostPart(StrEnum):
    """A part of an incident's lost time. The values are keys in `paceline describe -o json`."""

    NOTICING = "noticing"
    STOPPING = "stopping"
    BACKOFF = "backoff"
    WAITING_FOR_POD = "waiting_for_pod"
    SCRIPT_START = "script_start"
    REPEATED_STEPS = "repeated_steps"
    UNKNOWN = "unknown"


def split(
    restart: RestartTimes, since: float, until: float, rework: float, ends_with_step: bool
) -> Mapping[LostPart, float]:
    """Return the parts of a pause and of the repeated steps after it. They add up to `until - since + rework`.

    All times are on the ledger's clock. A pause that does not end with a step ends in the part that it has reached.
    """
    ends = {
        LostPart.NOTICING: restart.noticed,
        LostPart.STOPPING: restart.stopped,
        LostPart.BACKOFF: restart.released,
        LostPart.WAITING_FOR_POD: restart.running,
        LostPart.SCRIPT_START: until,
    }
    parts = dict.fromkeys(LostPart, 0.0)
    for part, end in ends.items():
        if ends_with_step and (end is None or end > until):
            # The step shows that this part has ended, but not when. The operator was away at that time.
            parts[LostPart.UNKNOWN] = until - since
            break
        reached = until if end is None else min(max(since, end), until)
        parts[part] = reached - since
        since = reached
    parts[LostPart.REPEATED_STEPS] = rework
    return {part: round(seconds, 3) for part, seconds in parts.items() if round(seconds, 3)}
