"""The settings of a training that affect how its data is read."""

from dataclasses import dataclass
from typing import Self

from paceline_core.lifecycle.launch import ProcessSettings


@dataclass(frozen=True)
class DataPolicy:
    """The options for reading data that follow from a training's spec."""

    saves_checkpoints: bool = False
    pads_streams: bool = False  # Every step needs all workers, so one with a shorter stream repeats batches.
    splits_by_shards: bool = True  # False if streams of unequal lengths are neither padded nor tolerated.

    @classmethod
    def of(cls, launch: ProcessSettings) -> Self:
        """Return the policy of a worker's training."""
        knobs = launch.spec.knobs
        return cls(
            saves_checkpoints=launch.spec.checkpoint is not None,
            pads_streams=knobs.waits_for_all and launch.world_size > 1,
            splits_by_shards=knobs.learner == 1 or knobs.waits_for_all,
        )
