"""The contract of a gang scheduler."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from paceline_operator.scheduling.placement import Placement


@dataclass(frozen=True)
class GangGroup:
    """The pods of one attempt, which start together or not at all."""

    name: str
    size: int
    queue: str | None
    priority_class: str | None  # The workers' priorityClassName.
    has_finished_members: bool = False
    labels: Mapping[str, str] = field(default_factory=dict)  # Those of the workers' template.
    requests: Mapping[str, str] = field(default_factory=dict)  # The sum over all pods, by resource.


class Scheduler(Protocol):
    """The interface of a gang scheduler that reads each gang from a PodGroup object."""

    @property
    def api_versions(self) -> tuple[str, ...]:
        """Return the API versions of the scheduler's PodGroup, in order of preference."""

    @property
    def setup(self) -> str:
        """Return the setup instructions to show if the cluster serves none of the `api_versions`."""

    def spec(self, group: GangGroup) -> dict[str, Any]:
        """Return the PodGroup's spec. Fields that are None are left out."""

    def placement(self, group: GangGroup) -> Placement:
        """Return the labels and scheduling fields that make a pod a member of the group."""
