"""Track a checkpoint in progress: its step and the files written so far."""

from dataclasses import dataclass, field

from paceline.checkpoint.manifest import StoredFile


@dataclass
class PendingCheckpoint:
    """A checkpoint in progress."""

    step: int
    began: float
    versions: tuple[int, ...] | None = None  # By optimizer group. All parts must agree.
    # The files of each process that has written its part.
    parts: dict[int, list[StoredFile]] = field(default_factory=dict)
    workers: dict[int, StoredFile] = field(default_factory=dict)  # Each worker's state file.
    last_arrival: float = 0.0  # When the latest part or state arrived.

    def takes(self, step: int) -> bool:
        """Return True if a part or state of `step` belongs to this checkpoint.

        A ring saves only once the step that it polled in is complete, so the first arrival may advance `self.step`.
        """
        if not (self.parts or self.workers):
            self.step = max(self.step, step)
        return self.step == step
