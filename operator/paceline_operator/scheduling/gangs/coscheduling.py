"""Gangs for the coscheduling plugin of Kubernetes' scheduler-plugins."""

from typing import Any

from paceline_operator.scheduling.gangs.interface import GangGroup
from paceline_operator.scheduling.placement import Placement

SCHEDULER_NAME = "scheduler-plugins-scheduler"  # As its Helm chart installs it, beside the default scheduler.


class Coscheduling:
    """A kube-scheduler with the coscheduling plugin."""

    api_versions = ("scheduling.x-k8s.io/v1alpha1",)
    setup = "install scheduler-plugins"

    def spec(self, group: GangGroup) -> dict[str, Any]:
        """Return the PodGroup's spec."""
        return {"minMember": group.size}

    def placement(self, group: GangGroup) -> Placement:
        """Return the labels and scheduling fields that make a pod a member of the group."""
        # The plugin does not count finished pods, so a replacement in the group would wait for them forever.
        labels = {} if group.has_finished_members else {"scheduling.x-k8s.io/pod-group": group.name}
        return Placement(labels=labels, defaults={"schedulerName": SCHEDULER_NAME})
