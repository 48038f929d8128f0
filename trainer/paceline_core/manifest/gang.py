"""Gang scheduling: a scheduler places all of a training's pods or none."""

from enum import StrEnum
from typing import Self

from pydantic import Field, model_validator

from paceline_core.resource import Strict


class GangScheduler(StrEnum):
    """The schedulers for which the operator can create a PodGroup."""

    VOLCANO = "Volcano"
    COSCHEDULING = "Coscheduling"
    KAI = "KAI"
    KUBERNETES = "Kubernetes"


WITH_QUEUES = (GangScheduler.VOLCANO, GangScheduler.KAI)
UNUSED_QUEUE = (
    f"`queue` applies only to {' and '.join(WITH_QUEUES)}: remove it. For Kueue, label the training with "
    "kueue.x-k8s.io/queue-name"
)


class Gang(Strict):
    """Settings for scheduling all pods of a training together."""

    scheduler: GangScheduler = Field(
        description="Volcano, Coscheduling, KAI, or Kubernetes for its own PodGroup. It must be installed or enabled."
    )
    queue: str | None = Field(
        default=None,
        min_length=1,
        max_length=253,
        description="Queue of Volcano or KAI. Default: the scheduler's default queue.",
    )

    @model_validator(mode="after")
    def _check_queue(self) -> Self:
        if self.queue is not None and self.scheduler not in WITH_QUEUES:
            raise ValueError(UNUSED_QUEUE)
        return self
