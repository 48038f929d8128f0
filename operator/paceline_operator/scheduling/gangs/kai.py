"""Gangs for the KAI Scheduler, through its contract for external PodGroups."""

from typing import Any

from paceline_operator.scheduling.gangs.interface import GangGroup
from paceline_operator.scheduling.placement import Placement

DEFAULT_QUEUE = "default-queue"  # Created when KAI is installed.
QUEUE_LABEL = "kai.scheduler/queue"
NEVER = "-1s"


class Kai:
    """The KAI Scheduler."""

    api_versions = ("scheduling.run.ai/v2alpha2",)
    setup = "install the KAI Scheduler"

    def spec(self, group: GangGroup) -> dict[str, Any]:
        """Return the PodGroup's spec."""
        return {
            "minMember": group.size,
            "queue": _queue(group),
            # KAI would evict the other pods while a replacement waits for a node. The operator decides that.
            "stalenessGracePeriod": NEVER,
            "priorityClassName": group.priority_class,
        }

    def placement(self, group: GangGroup) -> Placement:
        """Return the `Placement` that makes a pod a member of the group."""
        return Placement(
            # KAI would otherwise move the pod to a group of its own making, with a minimum of one pod.
            annotations={"pod-group-name": group.name, "kai.scheduler/skip-podgrouper": "true"},
            labels={QUEUE_LABEL: _queue(group)},
            defaults={"schedulerName": "kai-scheduler"},
        )


def _queue(group: GangGroup) -> str:
    return group.queue or group.labels.get(QUEUE_LABEL) or DEFAULT_QUEUE
