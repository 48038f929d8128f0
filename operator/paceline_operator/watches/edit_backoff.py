"""Back off from a training that someone else keeps editing. One edit of its status can cost all its pods.

The failure backoff cannot limit that, because it is stored in the status and an edit is not a failure. This backoff is
kept in memory.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass

from paceline_operator.inputs.persisted_state import BACKOFF_RESET_SECONDS, backoff
from paceline_operator.kubernetes_api.cluster import Key, Object

# Bounds on the delay between one repair and the next.
FIRST_SECONDS = 5.0
LONGEST_SECONDS = 60.0
KEPT_SENT = 8


@dataclass
class _Accepted:
    """A training as the operator last wrote or accepted it."""

    training: Object
    pod_edits: int
    sent: tuple[Object, ...] = ()  # Statuses sent for this version. One may have been written without a response.
    repairs: int = 0  # Consecutive repairs.
    until: float = 0.0  # Earliest time of the next repair.
    is_reported: bool = False


class EditBackoff:
    """A backoff for outside edits of a training's status or pod labels.

    The first edit is repaired at once, and later ones in delayed batches.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._accepted: dict[Key, _Accepted] = {}

    def wait(self, training: Object, pod_edits: int) -> float:
        """Return the seconds to wait before reconciling a training that someone else has edited, or 0.

        After a 0, the edits so far count as repaired. `pod_edits` is the cumulative count of edits to its pods.
        """
        key = Key.of(training)
        accepted = self._accepted.get(key)
        if accepted is None or accepted.training["metadata"]["uid"] != training["metadata"]["uid"]:
            self._accepted[key] = _Accepted(training, pod_edits)
            return 0.0
        is_newer = training["metadata"]["resourceVersion"] != accepted.training["metadata"]["resourceVersion"]
        own = accepted.training.get("status", {}), *accepted.sent
        if pod_edits > accepted.pod_edits or (is_newer and training.get("status", {}) not in own):
            now = self._clock()
            if now < accepted.until:
                return accepted.until - now
            accepted.repairs = 1 + (accepted.repairs if now - accepted.until <= BACKOFF_RESET_SECONDS else 0)
            accepted.until = now + backoff(accepted.repairs, FIRST_SECONDS, LONGEST_SECONDS)
            accepted.is_reported = False
        accepted.training = training
        accepted.pod_edits = pod_edits
        accepted.sent = () if is_newer else accepted.sent
        return 0.0

    def should_report(self, key: Key) -> bool:
        """Return True on the first call in each backoff period."""
        was_reported = self._accepted[key].is_reported
        self._accepted[key].is_reported = True
        return not was_reported

    def writes(self, key: Key, status: Object) -> None:
        """Record a status that is about to be sent. It may be written even if no response arrives."""
        self._accepted[key].sent = (*self._accepted[key].sent, status)[-KEPT_SENT:]

    def wrote(self, key: Key, training: Object) -> None:
        """Record the training that the API server returned for a write."""
        self._accepted[key].training = training
        self._accepted[key].sent = ()

    def forget(self, key: Key) -> None:
        """Drop the state kept for a deleted training."""
        self._accepted.pop(key, None)
