"""Choose when to capture a worker's snapshot for a checkpoint, and send it.

Normally that is the next request for a training batch. After `break` there is no such request, so the snapshot is
captured where the loop ends, before the code after it can change anything. It is then held until the script steps again
or ends, because only that shows whether a resumed run must pass the loop or may continue it.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from paceline.training.checkpoint.snapshot import WorkerSnapshot
from paceline.training.data.position import Iteration
from paceline.training.recovery.capture import DataState, PendingSnapshot
from paceline.training.recovery.host import ResumeHost
from paceline.training.recovery.script_state import ScriptState


@dataclass(frozen=True)
class _Held:
    """A serialized snapshot, or the reason why there is none."""

    state: bytes | str
    is_at_loop_end: bool  # Otherwise a later instant may replace it.
    is_left: bool  # That loop was left early.


class DueSnapshot:
    """A tracker of the snapshot that one worker must send for a checkpoint. `pending` is None if none is due."""

    def __init__(self, script: ScriptState, host: ResumeHost) -> None:
        self._script = script
        self._data_sets = script.loop.data_sets
        self._host = host
        self.pending: PendingSnapshot | None = None
        self._data: DataState | None = None  # From the step's end, if no batch request will mark it.
        self._held: _Held | None = None
        self._left_epoch_after: int | None = None
        self._dataset = 0  # The one that was read last before any evaluation.
        self._is_in_epoch = False  # The script is in the body of a paceline.epochs loop.
        self._is_in_same_epoch = False  # It has not finished the body in which the checkpoint's step was made.

    @property
    def is_held(self) -> bool:
        """Return True if the snapshot is captured, but not sent."""
        return self._held is not None

    def step_ended(self, pending: PendingSnapshot | None, is_unmarked: bool) -> None:
        """Record the end of a step. `pending` is the snapshot to complete, if a checkpoint was saved after it."""
        if pending is not None:
            self.pending = pending
            self._held = None
            self._dataset = self._script.loop.dataset
            self._left_epoch_after = None
            self._is_in_same_epoch = self._is_in_epoch
        if is_unmarked:
            self._data = DataState.capture(self._script) if self.pending else None

    def batch_requested(self, starts_iteration: bool) -> PendingSnapshot | None:
        """Send the due snapshot and return it, unless the iteration that starts here may be an evaluation."""
        if self.pending is None:
            return None
        if self._held is None or not starts_iteration:
            self._dataset = self._script.loop.dataset
        self._hold({"dataset": self._dataset})
        may_evaluate = starts_iteration and (self._is_final or (self._is_in_same_epoch and self._data is None))
        return None if may_evaluate and not self.pending.is_last else self.send()

    def iteration_left(self, dataset: int, iteration: Iteration) -> None:
        """Handle a `break` in a loop over batches. Without paceline.epochs, the snapshot is captured now."""
        if self.pending is None or self._data is not None or self._data_sets.training() or self._is_final:
            return
        self._note_left_epoch(dataset, iteration.given)
        if not self._data_sets.has_epoch_loop:
            self._hold({"dataset": dataset, "between_iterations": False})

    def epoch_started(self) -> None:
        """Handle the start of an epoch of paceline.epochs."""
        self._is_in_epoch = True
        self._is_in_same_epoch = False

    def epoch_loop_ended(self, dataset: int, key: str | None, is_left: bool) -> None:
        """Handle the end of paceline.epochs. A loop that has trained nothing has no key."""
        self._is_in_epoch = self._is_in_same_epoch = False
        if key is None or self.pending is None or self._data is not None:
            return
        positions = self._data_sets.positions()
        if self._data_sets.training() and dataset in positions:  # A progress bar may keep a left iteration alive.
            self._note_left_epoch(dataset, positions[dataset].given or 0)
            positions[dataset] = replace(positions[dataset], given=None)
        positions = {number: replace(each, is_kept=False) for number, each in positions.items()}
        position = {"dataset": dataset, "positions": positions, "between_iterations": True, "epoch_loop": key}
        self._hold(position, is_at_loop_end=True, is_left=is_left)

    def step_loop_left(self, dataset: int) -> None:
        """Handle a `break` in paceline.steps, while its iteration is still open."""
        self._hold({"dataset": dataset, "between_iterations": False}, is_at_loop_end=True, is_left=True)

    def framework_loop_ended(self) -> None:
        """Handle the end of a framework's last step."""
        self._hold({"between_iterations": True}, is_at_loop_end=True)

    def send(self, has_script_ended: bool = False) -> PendingSnapshot | None:
        """Send the snapshot, if one is due, and return it."""
        if self.pending is not None and self._held is None:
            is_open = has_script_ended and self._data_sets.training()  # The script has kept its iterator.
            self._hold({"between_iterations": False} if is_open else {}, with_changes=not has_script_ended)
        pending = self.pending
        held = self._held
        if pending is None or held is None:
            return None
        self.pending = self._held = self._data = None
        state = held.state
        if isinstance(state, bytes) and has_script_ended and (held.is_left or self._left_epoch_after is not None):
            snapshot = WorkerSnapshot.decode(state)
            ending = {"left_loop": held.is_left, "left_epoch_after": self._left_epoch_after}
            state = replace(snapshot, record=(snapshot.record or {}) | ending).encode()
        elif isinstance(state, bytes) and held.is_left:
            state = replace(WorkerSnapshot.decode(state), stops_loop=True).encode()
        self._host.send_snapshot(pending.checkpoint, state)
        return pending

    @property
    def _is_final(self) -> bool:
        return self._held is not None and self._held.is_at_loop_end

    def _note_left_epoch(self, dataset: int, batches: int) -> None:
        samples, batch = self._data_sets.sizes().get(dataset, (None, None))
        if not (samples and batch) or (batches + 1) * batch * self._data_sets.replicas.workers <= samples:
            self._left_epoch_after = batches

    def _hold(
        self,
        position: Mapping[str, Any],
        is_at_loop_end: bool = False,
        is_left: bool = False,
        with_changes: bool = True,
    ) -> None:
        """Capture the snapshot and keep it for sending, with the fields in `position` overridden.

        Do nothing if a snapshot was already captured at the end of a loop.
        """
        if self.pending is None or self._is_final:
            return
        self._held = None  # Free its memory first.
        complete = partial(self.pending.complete, self._script, self._data, with_changes)
        state = encoded(lambda: replace(complete(), **position))
        self._host.snapshot_captured(with_changes)
        self._held = _Held(state, is_at_loop_end, is_left)


def encoded(capture_snapshot: Callable[[], WorkerSnapshot]) -> bytes | str:
    """Return a serialized snapshot, or the reason why it cannot be saved. The training continues either way."""
    try:
        return capture_snapshot().encode()
    except TypeError as error:
        return str(error)
