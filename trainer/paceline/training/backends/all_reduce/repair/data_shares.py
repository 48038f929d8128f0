"""Track which workers of a ring share the data, while the ring continues without a lost worker.

Each worker keeps its batches until the interrupted step has been repeated. The rest of the epoch, including the lost
worker's unused batches, is then resharded over those present. A joining worker starts from another worker's data
position, so that it is in the same step, and its gradients do not count until the data is resharded again.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from paceline.training.backends.all_reduce.repair.agreement import Resharding, Shares
from paceline.training.data.datasets import DataSets
from paceline.training.data.remainder import Division, Remainder
from paceline_core.errors import PeerLost


class DataShares:
    """One worker's record of how the data is divided among the workers, which is the same on all of them.

    Steps are identified by their reduction counts.
    """

    def __init__(self, data_sets: DataSets, own: int, world_size: int) -> None:
        self._data_sets = data_sets
        self._own = own
        self._members = list(range(world_size))
        self._lost = dict[int, int]()
        self._next: Resharding | None = None
        self._unsure: Resharding | None = None  # A resharding that other workers may already have applied.
        self._iteration: object = None  # The iteration that was open at the last batch request.
        # The script computes with a batch before it requests the next; None if not known yet.
        self._uses: bool | None = None
        # At the last request: the reductions, and the open iteration's batches in them.
        self._passes = self._counted = 0
        self.position_at_request: dict[str, Any] | None = None  # The open iteration's position at that request.
        self._received: Mapping[str, Any] | None = None  # Another worker's position.

    @property
    def contributors(self) -> list[int]:
        """Return the workers whose gradients count in the mean."""
        return [worker for worker in self._members if worker not in self._lost]

    def batch_requested(self, passes: int, has_gradients: bool) -> bool:
        """Handle a batch request after `passes` reductions, and return True if the data is resharded now."""
        iteration = self._data_sets.open()
        used = passes != self._passes or has_gradients
        if iteration is not self._iteration:
            self._iteration = iteration
            self._uses = None
        elif iteration is not None and iteration.given > 0 and self._uses is None:
            self._uses = used  # A later batch may be unused because the script skips it, for example a short one.
        return self.take_effect(passes)

    def take_effect(self, passes: int) -> bool:
        """Reshard the data before the next batch if that is due, and return True in that case."""
        iteration = self._data_sets.open()
        due = self._next is not None and passes >= self._next.after
        if self._next is not None and due:
            counts = {self._members.index(worker): count for worker, count in self._lost.items()}
            self._members = self._next.members
            self._lost = {}
            self._data_sets.divide(Division(self._members.index(self._own), len(self._members)), counts)
            self._next = None
        if iteration is None or passes != self._passes or due:
            self._counted = 0 if iteration is None else iteration.given
        self._passes = passes
        self.position_at_request = (
            None
            if iteration is None
            else {
                "epoch": iteration.epoch,
                "given": iteration.given,
                "base": iteration.rest.base,
                "missed": list(iteration.rest.missed),
            }
        )
        return due

    def own_shares(self, passes: int) -> Shares:
        """Return this worker's progress in the data, which the others need in order to reshard in the same way."""
        iteration = self._data_sets.open()
        lost = list(self._lost.items())
        # With prefetching, it is unknown which step a batch belongs to.
        ahead = self._uses is False or self._data_sets.prefetches()
        if iteration is None or iteration.size is None or not iteration.is_rereadable or ahead:
            return Shares(False, self._members, 0, False, lost)
        counted = self._counted if passes == self._passes else iteration.given
        return Shares(True, self._members, counted, iteration.given > counted, lost)

    def agreed(self, found: Resharding) -> None:
        """Record the resharding that all workers have agreed on."""
        self._members = found.between
        self._lost = found.lost
        self._next = found

    def perhaps(self, shares: Shares, found: Resharding) -> Shares:
        """Return the shares to report if the ring broke again before the resharding `found` was confirmed.

        If that resharding takes effect at once, between two steps, other workers may already have applied it.
        """
        if found.after > self._passes:
            return shares
        self._unsure = found
        return replace(shares, perhaps=found.members)

    def catch_up(self, members: list[int]) -> bool:
        """Apply an unconfirmed resharding if `members` shows that the other workers have, and return True if so."""
        unsure = self._unsure
        self._unsure = None
        if unsure is None or not unsure.members == members != self._members:
            return False
        self.agreed(unsure)
        return self.take_effect(unsure.after)

    def joins(self, found: Resharding) -> None:
        """Join a running ring. Read the first member's share of the data until the data is divided again."""
        self.agreed(found)
        self._data_sets.set_division(Division(0, len(self._members)))

    def receive_state(self, given: Mapping[str, Any] | None) -> None:
        """Store the data position received from another worker."""
        self._received = given

    def take(self) -> None:
        """Move to the data position from `receive_state`. Raises PeerLost if the script is in another epoch."""
        given = self._received
        self._received = None
        if given is not None and not self._data_sets.move_to(
            given["epoch"], given["given"], Remainder(given["base"], tuple(given["missed"]))
        ):
            raise PeerLost(f"worker-{self._own} cannot join: its script is not in epoch {given['epoch']} of the data")
