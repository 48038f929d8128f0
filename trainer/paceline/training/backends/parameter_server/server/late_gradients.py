"""Warn a worker, from shard 0, that the gradient it is computing will be too stale, so that it stops sending it."""

from collections import defaultdict
from collections.abc import Sequence

from paceline.training.backends.parameter_server.messages import VersionNotice
from paceline.training.control.worker_lines import WorkerLines
from paceline_core.updates.events import Action, Admit, Apply, Refresh, Reject, Reply
from paceline_core.updates.ranking import Ranking


class LateGradients:
    """A tracker of each worker's parameter version. Gradients staler than `greatest_delay` updates are rejected."""

    def __init__(self, lines: WorkerLines, greatest_delay: int) -> None:
        self._lines = lines
        self._greatest_delay = greatest_delay
        # By optimizer group and worker. A worker is removed once it has been warned.
        self._versions = defaultdict[int, Ranking](Ranking)

    def follow(self, group: int, actions: Sequence[Action]) -> None:
        """Track the actions and warn workers that have become too stale. Must be called in decision order."""
        versions = self._versions[group]
        newest = 0
        for action in actions:
            match action:
                case Admit() | Refresh() | Reply() | Reject():
                    versions.set(action.worker, action.version)
                case Apply():
                    newest = action.version
        if late := versions.pop_up_to(newest - self._greatest_delay - 1):
            self._lines.send(VersionNotice(group, newest), late)
