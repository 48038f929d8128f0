"""Gangs for Kubernetes' own scheduler."""

from typing import Any

from paceline_operator.scheduling.gangs.interface import GangGroup
from paceline_operator.scheduling.placement import Placement


class Kubernetes:
    """The default scheduler, from Kubernetes 1.36."""

    api_versions = ("scheduling.k8s.io/v1beta1", "scheduling.k8s.io/v1alpha2")  # In 1.37 and 1.36.
    setup = "use Kubernetes 1.36 or later, with that API and its gang scheduling feature gates enabled"

    def spec(self, group: GangGroup) -> dict[str, Any]:
        """Return the PodGroup's spec."""
        return {"schedulingPolicy": {"gang": {"minCount": group.size}}, "priorityClassName": group.priority_class}

    def placement(self, group: GangGroup) -> Placement:
        """Return the `Placement` that makes a pod a member of the group."""
        # Every member must have the group's priority, also a server with a template of its own.
        priority = {"priorityClassName": group.priority_class} if group.priority_class else {}
        return Placement(defaults={"schedulingGroup": {"podGroupName": group.name}, **priority})
