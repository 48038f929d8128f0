"""Request and wait for the checkpoint that is saved before processes exit on SIGTERM.

Shard 0 or the coordinator manages it for itself, its followers and the workers.
"""

from collections.abc import Callable, Mapping
from typing import Any

from paceline.checkpoint.commit import Completion
from paceline.control.key_value_store import Asker
from paceline.control.membership import Membership
from paceline.telemetry.server.checkpoint_record import CheckpointRecord
from paceline_core.knobs import Knobs

ABSENT_SECONDS = 1.0  # After this long without a connection, no further step is expected from a worker.


class LastSave:
    """The state of the checkpoint on termination.

    Safe to call from any thread: callers poll 10 times a second, so a change that one call misses is seen by the next.
    `unsaved` returns True if there are updates since the newest checkpoint. `lacks_server` returns True if a server is
    gone, which prevents any further update.
    """

    def __init__(
        self,
        completion: Completion,
        membership: Membership,
        knobs: Knobs,
        record: CheckpointRecord,
        unsaved: Callable[[], bool],
        lacks_server: Callable[[], bool] = lambda: False,
    ) -> None:
        self._lacks_server = lacks_server
        self._completion = completion
        self._membership = membership
        self._knobs = knobs
        self._record = record
        self._unsaved = unsaved
        self._wanted = self._ends_all = False
        self._ended = dict[int, int]()  # Terminating workers that may exit, with their incarnations.
        self._told = dict[int, int]()  # All terminating workers, with their incarnations.
        self._step = 0  # The step of the final checkpoint, after which all workers stop.

    def due(self) -> bool:
        """Return True if the next update should be saved regardless of the schedule."""
        return (self._wanted or self._completion.is_owed) and not self._completion.busy

    def begun(self, step: int) -> bool:
        """Note that a checkpoint has started. Returns True if it is the final one, after which workers stop."""
        last = self._ends_all
        self._wanted, self._step = False, step if last else self._step
        return last

    def may_end(self) -> bool:
        """Return True if a terminating server can exit, which also ends the others. Otherwise request a checkpoint."""
        if self._step:
            return not self._completion.busy or self._lacks_for_ever()
        if self._is_useless():
            return True
        self._wanted = self._ends_all = True
        return False

    def told(self) -> set[int]:
        """Return the terminating workers that are still connected."""
        here, absent = self._membership.presence(0.0)
        return self.ever_told() & (here - absent)

    def ever_told(self) -> set[int]:
        """Return the terminating workers, including those that have exited and are not replaced yet."""
        return {w for w, incarnation in self._told.copy().items() if self._membership.is_newest(w, incarnation)}

    def answer(self, asker: Asker, ask: Mapping[str, Any]) -> dict[str, Any]:
        """Tell a worker whether the checkpoint of `step`, for which it has sent its state, is over.

        A terminating worker that has sent no state passes step 0 to request a checkpoint. `over` then means that there
        is none to wait for.
        """
        step = int(ask["step"])
        over = False
        if ask["ends"]:
            self._told[asker.worker] = asker.incarnation
        if step:
            over = not self._completion.makes(step)
        elif ask["ends"]:
            over = self._is_useless()
            # If one is in progress, this worker is either asked for its state or asks again.
            if not over and not self._completion.busy:
                self._wanted, self._ends_all = True, self._ends_all or not self._knobs.replaces_alone
        if over and ask["ends"]:
            self._ended[asker.worker] = asker.incarnation
        return {"over": over, "saved": self._record.step}

    def _lacks_for_ever(self) -> bool:
        """Return True if the pending checkpoint needs a worker that is gone, and cannot be saved without it."""
        _, absent = self._membership.presence(ABSENT_SECONDS)
        return not self._knobs.saves_without and self._completion.waits_for(absent)

    def _is_useless(self) -> bool:
        """Return True if there is nothing to save, or if a process that the next update needs is gone."""
        if self._completion.busy:
            return self._lacks_for_ever()
        here, absent = self._membership.presence(ABSENT_SECONDS)
        # Forked data loader processes may keep an exited worker's connections open for a few seconds.
        ended = {w for w, incarnation in self._ended.copy().items() if self._membership.is_newest(w, incarnation)}
        lacks_one = bool(absent | ended) and not self._knobs.saves_without
        return not self._unsaved() or not here - ended or lacks_one or self._lacks_server()
