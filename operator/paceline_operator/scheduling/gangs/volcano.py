"""Gangs for Volcano."""

from typing import Any

from paceline_operator.scheduling.gangs.interface import GangGroup
from paceline_operator.scheduling.placement import Placement


class Volcano:
    """The Volcano scheduler."""

    api_versions = ("scheduling.volcano.sh/v1beta1",)
    setup = "install Volcano"

    def spec(self, group: GangGroup) -> dict[str, Any]:
        """Return the PodGroup's spec."""
        return {
            "minMember": group.size,
            "minResources": dict(group.requests) or None,  # Without it, Volcano skips the checks of its queue.
            "queue": group.queue,
            "priorityClassName": group.priority_class,
        }

    def placement(self, group: GangGroup) -> Placement:
        """Return the `Placement` that makes a pod a member of the group."""
        return Placement(
            annotations={"scheduling.k8s.io/group-name": group.name}, defaults={"schedulerName": "volcano"}
        )
