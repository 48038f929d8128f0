"""The interface that a backend implements so that snapshots can be captured and restored."""

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import torch

from paceline.checkpoint.snapshot import WorkerSnapshot


class OptimizerGroup(Protocol):
    """A model and its optimizer, as passed to one call of paceline.distribute()."""

    number: int  # The number of its last step.

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """Return the script's optimizer."""

    @property
    def shared(self) -> tuple[int, int]:
        """Return the number of gradient reductions and buffer broadcasts so far; (0, 0) with parameter servers."""

    @property
    def steps_to_replay(self) -> int:
        """Return the number of steps that remain to be replayed."""

    def loaded_state(self) -> Mapping[int, Mapping[str, Any]] | None:
        """Return the optimizer state that the script has loaded and the servers do not have yet, by parameter."""


class ResumeHost:
    """The backend's side of `Resume`. The defaults suit a backend that takes no snapshots."""

    groups: Sequence[OptimizerGroup] = ()
    is_exact = True  # A resumed run must produce the same weights as an undisturbed one.
    learner_size = 1
    publishes_snapshots = False  # A lost worker is replaced alone, so snapshots are also needed between checkpoints.
    snapshots_untrained = False  # The backend's checkpoints lack changes to untrained tensors after the step.

    def untrained_tensors(self) -> Sequence[torch.Tensor | None]:
        """Return the frozen parameters and buffers, always in the same order."""
        return ()

    def local_steps(self) -> int:
        """Return the steps of the script's own optimizer, if the groups count only rounds."""
        return 0

    def add_local_state(self, snapshot: WorkerSnapshot) -> WorkerSnapshot:
        """Return a checkpoint's snapshot with the training state that only this worker holds."""
        return snapshot

    def load_local_state(self, snapshot: WorkerSnapshot) -> None:
        """Restore what `add_local_state` added."""

    def loop_ended(self) -> None:
        """Handle the end of a training loop, after which the script expects to hold the trained model."""

    def send_snapshot(self, checkpoint: int, state: bytes | str) -> None:
        """Send the snapshot for a checkpoint, or the reason why there is none."""

    def publish_snapshot(self, step: int, state: bytes) -> None:
        """Store a snapshot for a replacement of this worker. An empty one means that it cannot be replaced alone."""

    def snapshot_published(self) -> None:
        """Act on a published snapshot, for example by admitting a worker that starts from it."""

    def reload_model(self) -> None:
        """Undo what the script did to the model on its way to the saved data position."""

    def training_batch_requested(self) -> None:
        """Handle the start of a training step, unless the script is still on its way to the saved data position."""
