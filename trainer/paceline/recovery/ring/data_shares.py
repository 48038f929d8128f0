"""Between which workers of a ring the data is divided, where others go on without a lost one until another has come.

Until the step that broke is made again, each has the batches that it had. What is left of the epoch is then divided
between those that are there, with what the lost worker was given and nobody trained with. Who comes goes on from the
place of another worker, so that it is in the same step: up to then nothing of its gradients counts.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from paceline.data.datasets import DataSets
from paceline.data.remainder import Division, Remainder
from paceline.recovery.ring.agreement import Redivision, Shares
from paceline_core.errors import PeerLost


class DataShares:
    """One worker's view, which is the same on all. Reductions are counted to know the step."""

    def __init__(self, data_sets: DataSets, own: int, world_size: int) -> None:
        self._data_sets, self._own = data_sets, own
        self._members, self._lost = list(range(world_size)), dict[int, int]()
        self._next: Redivision | None = None
        self._unsure: Redivision | None = None  # whether others go by it
        self._iteration: object = None  # that was open at the last ask
        self._uses: bool | None = None  # its first batch before it asks for the second; None: that is to be seen
        self._passes = self._counted = 0  # at the last ask: reductions, and batches of the open iteration in them
        self._at_ask: dict[str, Any] | None = None  # where the open iteration was then
        self._given: Mapping[str, Any] | None = None  # where another worker's was

    @property
    def contributors(self) -> list[int]:
        """The workers whose gradients make the mean."""
        return [worker for worker in self._members if worker not in self._lost]

    def asks(self, passes: int, has_gradients: bool) -> bool:
        """The script asks for a batch, after so many reductions; whether the data is divided anew from here on.

        `has_gradients`: some that are not reduced yet.
        """
        it = self._data_sets.open()
        used = passes != self._passes or has_gradients
        if it is not self._iteration:
            self._iteration, self._uses = it, None
        elif it is not None and it.given > 0 and self._uses is None:
            self._uses = used  # a later batch that is not was left out by the script, as one that is too small
        return self.take_effect(passes)

    def take_effect(self, passes: int) -> bool:
        """Before the next batch, after so many reductions: divide anew, if that is due."""
        it, due = self._data_sets.open(), self._next is not None and passes >= self._next.after
        if self._next is not None and due:
            places = {self._members.index(worker): count for worker, count in self._lost.items()}
            self._members, self._lost = self._next.members, {}
            self._data_sets.divide(Division(self._members.index(self._own), len(self._members)), places)
            self._next = None
        if it is None or passes != self._passes or due:
            self._counted = 0 if it is None else it.given
        self._passes = passes
        self._at_ask = None if it is None else {
            "epoch": it.epoch, "given": it.given, "base": it.rest.base, "missed": list(it.rest.missed)
        }  # fmt: skip
        return due

    def told(self, passes: int) -> Shares:
        """What others need to know to divide the data alike."""
        it, lost = self._data_sets.open(), list(self._lost.items())
        # of batches for later steps nobody can tell here to which they belong
        ahead = self._uses is False or self._data_sets.fetches_ahead()
        if it is None or it.size is None or not it.begins_anew or ahead:
            return Shares(False, self._members, 0, False, lost)
        counted = self._counted if passes == self._passes else it.given
        return Shares(True, self._members, counted, it.given > counted, lost)

    def agreed(self, found: Redivision) -> None:
        """All have agreed on how to divide it."""
        self._members, self._lost, self._next = found.between, found.lost, found

    def perhaps(self, told: Shares, found: Redivision) -> Shares:
        """The ring broke before this worker knew that all had agreed on this: what it tells of its data then.

        Where it takes effect at once, between two steps, others may go by it already.
        """
        if found.after > self._passes:
            return told
        self._unsure = found
        return replace(told, perhaps=found.members)

    def catch_up(self, members: list[int]) -> bool:
        """Divide the data as others have done it meanwhile, if it is between these; whether it was necessary."""
        unsure, self._unsure = self._unsure, None
        if unsure is None or not unsure.members == members != self._members:
            return False
        self.agreed(unsure)
        return self.take_effect(unsure.after)

    def joins(self, found: Redivision) -> None:
        """This process has just come, and reads as another worker does until then."""
        self.agreed(found)
        self._data_sets.division = Division(0, len(self._members))

    def at_ask(self) -> dict[str, Any] | None:
        """Where this worker's open iteration was when its script asked for the newest batch."""
        return self._at_ask

    def give(self, given: Mapping[str, Any] | None) -> None:
        """Hold where another worker's was."""
        self._given = given

    def take(self) -> None:
        """The script has come to where that worker's was. Raises PeerLost when it has not."""
        given, self._given = self._given, None
        if given is not None and not self._data_sets.go_to(
            given["epoch"], given["given"], Remainder(given["base"], tuple(given["missed"]))
        ):
            raise PeerLost(f"worker-{self._own} cannot join: its script is not in epoch {given['epoch']} of the data")
