"""Detect a stalled watch by checking that it soon delivers every change that a list request shows."""

import time
from collections.abc import Callable, Mapping

from paceline_operator.observability.metrics import Metrics

LATE_SECONDS = 30.0  # A watch may lag this far behind a list.


class WatchHealth:
    """The health of one watch.

    The watch is dead if it has not delivered a version that two lists, at least LATE_SECONDS apart, both show.
    """

    def __init__(self, resource: str, metrics: Metrics, clock: Callable[[], float]) -> None:
        self._resource = resource
        self._metrics = metrics
        self._clock = clock
        self._seen: dict[str, str] = {}  # UID -> resource version, from the watch
        self._undelivered: dict[str, tuple[str, float]] = {}  # UID -> (version, when it was first listed)
        self._dead: set[str] = set()
        self._listed: set[str] = set()  # UIDs in the watch's initial list.
        self._unlisted: set[str] = set()  # UIDs that the watch delivered but the last list did not show.

    def seen(self, uid: str, version: str | None, first: bool = False) -> None:
        """Record a version that the watch delivered, or None for a deletion. `first` marks the initial list."""
        if first:
            self._count_restart(uid)
        if version is None:
            self._seen.pop(uid, None)
            self._listed.discard(uid)
        else:
            self._seen[uid] = version
        self._undelivered.pop(uid, None)
        self._dead.discard(uid)
        self._unlisted.discard(uid)
        self._metrics.watch_alive(self._resource)

    def listed(self, versions: Mapping[str, str]) -> None:
        """Compare the versions in a list with those that the watch has delivered."""
        now = self._clock()
        self._forget_all_but(versions)
        for uid, version in versions.items():
            before, since = self._undelivered.get(uid, ("", now))
            if self._seen.get(uid) == version:
                self._undelivered.pop(uid, None)
                self._dead.discard(uid)
            elif before != version:
                self._undelivered[uid] = (version, now)
            elif now - since >= LATE_SECONDS:
                self._dead.add(uid)

    def checked(self) -> None:
        """Record that the watch is alive, unless the latest list showed it to be dead."""
        if not self._dead:
            self._metrics.watch_alive(self._resource)

    @property
    def problem(self) -> str | None:
        """Return why the watch is considered dead, or None."""
        return f"the watch missed changes to {len(self._dead)} {self._resource}" if self._dead else None

    def _forget_all_but(self, listed: Mapping[str, str]) -> None:
        """Forget the objects that two lists in a row lack.

        A watch does not report deletions from while it was disconnected. An object that only one list lacks may be
        newer than that list.
        """
        self._undelivered = {uid: entry for uid, entry in self._undelivered.items() if uid in listed}
        self._dead &= listed.keys()
        unlisted = self._seen.keys() - listed.keys()
        for uid in unlisted & self._unlisted:
            del self._seen[uid]
            self._listed.discard(uid)
        self._unlisted = unlisted - self._unlisted

    def _count_restart(self, uid: str) -> None:
        """Count a restart when an initial list contains a known object, but only once per list."""
        if uid in self._listed:
            self._listed = set()
        if uid in self._seen and not self._listed:
            self._metrics.watch_restarted(self._resource)
        self._listed.add(uid)


class OperatorHealth:
    """The health of the training and pod watches."""

    def __init__(self, metrics: Metrics, clock: Callable[[], float] = time.monotonic) -> None:
        self.trainings = WatchHealth("trainings", metrics, clock)
        self.pods = WatchHealth("pods", metrics, clock)

    def checked(self) -> None:
        """Record that a full list of both kinds has completed."""
        self.trainings.checked()
        self.pods.checked()

    @property
    def problem(self) -> str | None:
        """Return why the operator should be restarted, or None."""
        return self.trainings.problem or self.pods.problem
