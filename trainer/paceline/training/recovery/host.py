"""The interface that a backend implements so that snapshots can be captured and restored."""

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import torch

from paceline.training.checkpoint.snapshot import WorkerSnapshot


class OptimizerGroup(Protocol):
    """A model and its optimizer, as passed to one call of paceline.distribute()."""

    @property
    def number(self) -> int:
        """Return the number of the optimizer's last step."""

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


class LocalRoundState(Protocol):
    """The interface to a worker's local-step state between exchanges, which the servers do not have."""

    @property
    def steps(self) -> int:
        """Return the steps of the script's optimizer. The optimizer groups count only rounds."""

    @property
    def is_over(self) -> bool:
        """Return True if the training needs no more steps."""

    def end_round(self) -> bool:
        """Merge the open round, so that the script holds the trained model. Return False if there was none."""

    def add_to(self, snapshot: WorkerSnapshot) -> WorkerSnapshot:
        """Return a checkpoint's snapshot with the local-step state added."""

    def restore(self, snapshot: WorkerSnapshot) -> None:
        """Restore what `add_to` added."""


class Repair(Protocol):
    """The interface that admits replacement workers, in topologies where workers send the model to each other."""

    def batch_requested(self) -> None:
        """Mark the point at which a replacement would join."""

    def admit_waiting_worker(self) -> None:
        """Admit a replacement that starts from the snapshot that was just published."""


class ResumeHost:
    """The interface that `ResumeState` calls on a backend. The base class is for a worker without snapshots."""

    groups: Sequence[OptimizerGroup] = ()
    rounds: LocalRoundState | None = None  # Set with local steps.
    repair: Repair | None = None  # Set in a ring with a whole model.
    is_exact = True  # A resumed run must produce the same weights as an undisturbed one.
    learner_size = 1
    data_ranks: list[int] | None = None  # As in WorkerSnapshot.
    saves_with_snapshot = False  # The weights are copied when the snapshot is, so it need not hold later changes.
    publishes_snapshots = False  # A lost worker is replaced alone, so snapshots are also needed between checkpoints.
    snapshots_untrained = False  # The backend's checkpoints lack changes to untrained tensors after the step.

    def untrained_tensors(self) -> Sequence[torch.Tensor | None]:
        """Return the frozen parameters and buffers, always in the same order."""
        return ()

    def unsent_untrained(self) -> dict[int, torch.Tensor]:
        """Copy the `untrained_tensors` with changes that the last step did not send, by index."""
        return {}

    def for_checkpoint(self, snapshot: WorkerSnapshot) -> WorkerSnapshot:
        """Return a snapshot with the parts that only a checkpoint has, and without those that the backend writes."""
        return self.rounds.add_to(snapshot) if self.rounds else snapshot

    def load_own_parts(self, snapshot: WorkerSnapshot) -> Mapping[str, Any]:
        """Load the optimizers' extra state, and return the complete states of the registered objects."""
        return snapshot.objects

    def has_loaded_weights(self) -> bool:
        """Return True if the script has given its parameters other values since the last step."""
        return False

    def has_unsent_weights(self, group: int) -> bool:
        """Return True if servers save this group's parameters, but lack the script's changes since the last step."""
        del group
        return False

    def snapshot_captured(self, with_changes: bool) -> None:
        """Copy this worker's part of the checkpoint, with or without the script's changes since the step."""

    def send_snapshot(self, checkpoint: int, state: bytes | str) -> None:
        """Send the snapshot for a checkpoint, or the reason why there is none."""

    def publish_snapshot(self, step: int, state: bytes) -> None:
        """Store a snapshot for a replacement of this worker. An empty one means that it cannot be replaced alone."""

    def reload_model(self) -> None:
        """Undo what the script did to the model on its way to the saved data position."""
