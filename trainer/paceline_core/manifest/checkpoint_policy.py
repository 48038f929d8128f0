"""The checkpoint policy: when and where checkpoints are saved, how many are kept, and when they are resumed from."""

from enum import StrEnum
from typing import Self

from pydantic import Field, model_validator

from paceline_core.resource import LONGEST_SECONDS, MAX_COUNT, Strict

PLACE = r"^(/|(s3|gs|az)://[A-Za-z0-9][A-Za-z0-9._-]*(/[^?#@]*)?$)"
MISSING_SCHEDULE = "has no interval: set everySteps, everySeconds or both"


class Resume(StrEnum):
    """The policy for a new training that finds checkpoints of an earlier training with the same name."""

    NEVER = "Never"
    AUTO = "Auto"


def is_in_object_store(place: str) -> bool:
    """Return True if a storage location is an object store URL rather than a folder."""
    return "://" in place


class Checkpoint(Strict):
    """Settings for when and where to save the checkpoints that a training can resume from."""

    every_steps: int | None = Field(
        default=None, ge=1, le=MAX_COUNT, description="Updates between checkpoints. Default: none."
    )
    every_seconds: float | None = Field(
        default=None, gt=0, le=LONGEST_SECONDS, description="Seconds between checkpoints. Default: none."
    )
    keep: int = Field(default=2, ge=1, le=MAX_COUNT, description="Checkpoints to keep. Default: 2.")
    to: str | None = Field(
        default=None,
        pattern=PLACE,
        description="Storage location; each training uses a subfolder with its name. Either a folder on a volume "
        "that every server mounts (in a ring: the coordinator and every worker), or s3://BUCKET/PREFIX, "
        "gs://BUCKET/PREFIX or az://CONTAINER/PREFIX, with credentials from the environment or service account. "
        "Required in a cluster. Default with `paceline run`: `checkpoints` in the run folder.",
    )
    resume: Resume = Field(
        default=Resume.NEVER,
        description="What a new training does if its folder already has checkpoints: Auto resumes from the latest, "
        "Never refuses to start. A restart always resumes from the training's own checkpoints. Default: Never.",
    )
    optional: bool = Field(
        default=False,
        description="Train without checkpoints if the script cannot have them, because it uses DDP or FSDP by itself, "
        "instead of failing. Default: false.",
    )

    @model_validator(mode="after")
    def _check_schedule(self) -> Self:
        if self.every_steps is None and self.every_seconds is None:
            raise ValueError(MISSING_SCHEDULE)
        return self
