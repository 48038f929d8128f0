"""Backoff for a training that somebody else keeps editing: one edit of its status can cost all its pods.

The backoff of failures cannot bound that: it is kept in the status, and an edit is no failure. This one is in memory.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass

from paceline_operator.decisions.persisted_state import CALM_SECONDS, backoff
from paceline_operator.kubernetes_api.cluster import Key, Object

FIRST_SECONDS, LONGEST_SECONDS = 5.0, 60.0  # after a repair, until the next
KEPT_SENT = 8


@dataclass
class _Accepted:
    """A training as the operator has written it, or has taken it."""

    training: Object
    pod_edits: int
    sent: tuple[Object, ...] = ()  # statuses for this version, of which one may have been written without an answer
    repairs: int = 0  # in a row
    until: float = 0.0  # before which there is no other
    is_told: bool = False


class EditBackoff:
    """The first edit of a status or of a pod's labels is repaired at once; those that follow, together and later."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._accepted: dict[Key, _Accepted] = {}

    def wait(self, training: Object, pod_edits: int) -> float:
        """Seconds for which to leave it alone; with 0 its edits count as repaired. `pod_edits`: all so far."""
        key = Key.of(training)
        it = self._accepted.get(key)
        if it is None or it.training["metadata"]["uid"] != training["metadata"]["uid"]:
            self._accepted[key] = _Accepted(training, pod_edits)
            return 0.0
        is_newer = training["metadata"]["resourceVersion"] != it.training["metadata"]["resourceVersion"]
        own = it.training.get("status", {}), *it.sent
        if pod_edits > it.pod_edits or (is_newer and training.get("status", {}) not in own):
            now = self._clock()
            if now < it.until:
                return it.until - now
            it.repairs = 1 + (it.repairs if now - it.until <= CALM_SECONDS else 0)
            it.until, it.is_told = now + backoff(it.repairs, FIRST_SECONDS, LONGEST_SECONDS), False
        it.training, it.pod_edits, it.sent = training, pod_edits, () if is_newer else it.sent
        return 0.0

    def is_news(self, key: Key) -> bool:
        """Whether this is the first question since the training has had to wait."""
        was_told, self._accepted[key].is_told = self._accepted[key].is_told, True
        return not was_told

    def writes(self, key: Key, status: Object) -> None:
        """The operator sends this status; it may be written though no answer comes."""
        self._accepted[key].sent = (*self._accepted[key].sent, status)[-KEPT_SENT:]

    def wrote(self, key: Key, training: Object) -> None:
        """The API server has answered with this."""
        self._accepted[key].training, self._accepted[key].sent = training, ()

    def forget(self, key: Key) -> None:
        """The training is gone."""
        self._accepted.pop(key, None)
