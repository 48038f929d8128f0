"""Decide from the progress of each worker in a broken ring how they all continue. The code is pure.

A reduction or buffer broadcast counts if any worker has completed it, and the others then receive its result. No worker
can be more than one operation ahead, because each operation needs all of them.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any


class HandoverKind(StrEnum):
    """A kind of data that one worker can send to another in a rebuilt ring, for one optimizer group."""

    MODEL = "model"  # With the optimizer's state.
    BUFFERS = "buffers"  # The small buffers of the last broadcast.
    MEANS = "means"  # The gradients of the last reduction.


@dataclass(frozen=True)
class Shares:
    """One worker's progress in its data. `divides` is True if the data can be resharded at this point."""

    divides: bool
    members: list[int]  # The workers that share the data.
    counted: int  # The batches of the open iteration that were reduced.
    under_way: bool  # Another batch has been yielded since.
    lost: list[tuple[int, int]]  # Each lost member, with the number of its batches that were reduced.
    # The members for which others may already have resharded, if the ring broke again before this worker knew.
    perhaps: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class Resharding:
    """A planned redistribution of the data among the workers, which takes effect after `after` reductions."""

    after: int
    members: list[int]  # The workers that share the data afterwards.
    between: list[int]  # The workers that share it until then.
    lost: dict[int, int]  # Each of those that is lost, with the number of its batches that were reduced.


@dataclass(frozen=True)
class Position:
    """One worker's progress when the ring broke. Each list has one entry per optimizer group."""

    updates: list[int]  # Optimizer steps.
    passes: list[int]  # Completed reductions.
    holds: list[bool]  # The worker has the means of the last reduction.
    exchanges: list[int]  # The last broadcast whose small buffers it has.
    ask_after: int  # The step after which to ask the coordinator whether to save.
    obstacle: str | None = None  # The reason why a replacement could not start at this worker's last batch request.
    shares: Shares | None = None  # None if the data is never resharded.
    between_steps: bool = False  # The script is requesting a batch, so a replacement has no step to replay.


@dataclass(frozen=True)
class Handover:
    """One transfer of state from one worker to another in a rebuilt ring."""

    what: HandoverKind
    source: int
    receiver: int


class RepairPlan:
    """The plan for continuing after a ring broke, which every worker computes from all workers' `Position`s.

    A replacement worker has no position.
    """

    def __init__(self, members: Mapping[int, Position | None]) -> None:
        self._known = {worker: position for worker, position in sorted(members.items()) if position is not None}
        self._replacements = [worker for worker, position in sorted(members.items()) if position is None]

    def obstacle(self) -> str | None:
        """Return the reason why the workers cannot continue together, or None."""
        known = list(self._known.values())
        if not known:
            return "no worker is left that has the weights"
        found = next((position.obstacle for position in self._farthest() if position.obstacle), None)
        if self._replacements and found:
            return found
        if self.resharding() is None and any(
            not self._is_sharded_among_present(position.shares) for position in known if position.shares
        ):
            return "the data cannot be resharded at this point of the script"
        if len({len(position.updates) for position in known}) > 1:
            return "the workers have made different numbers of calls to paceline.distribute()"
        return next((why for group in range(len(known[0].updates)) if (why := self._obstacle_of(group))), None)

    def is_replacement(self, worker: int) -> bool:
        """Return True if this worker is a replacement."""
        return worker in self._replacements

    @property
    def groups(self) -> int:
        """Return the number of optimizer groups that the surviving workers train."""
        return len(next(iter(self._known.values())).updates)

    def updates(self, group: int) -> int:
        """Return the number of updates that the weights will have when training continues."""
        return max(position.updates[group] for position in self._known.values())

    def passes(self, group: int) -> int:
        """Return the number of reductions that count as completed."""
        return max(position.passes[group] for position in self._known.values())

    def exchanges(self, group: int) -> int:
        """Return the number of buffer broadcasts that count as completed."""
        return max(position.exchanges[group] for position in self._known.values())

    def ask_after(self) -> int:
        """Return the step after which the most advanced workers next ask the coordinator whether to save."""
        return max(self._known.values(), key=lambda position: sum(position.updates)).ask_after

    def resharding(self) -> Resharding | None:
        """Return how the data is resharded, or None if it is not and a replacement takes the lost worker's share."""
        newest = self._newest_shares()
        if newest is None:
            return None
        passes, shares = newest
        lost = {worker: shares.counted for worker in shares.members if worker not in self._known}
        lost |= dict(shares.lost)
        members = sorted([*self._known, *self._replacements])
        if not lost and members == shares.members:
            return None
        return Resharding(passes + shares.under_way, members, shares.members, lost)

    def divided_between(self) -> list[int]:
        """Return the workers that shared the data when the ring broke, or an empty list if it cannot be resharded."""
        newest = self._newest_shares()
        return [] if newest is None else newest[1].members

    def _newest_shares(self) -> tuple[int, Shares] | None:
        """Return the reduction count and shares of the most advanced worker, or None if one cannot reshard."""
        candidates = [
            (position.passes[0], position.shares)
            for position in self._known.values()
            if position.shares is not None and position.shares.divides
        ]
        if len(candidates) < len(self._known):
            return None
        return max(candidates, key=lambda position: (position[0], position[1].under_way, len(position[1].lost)))

    def _is_sharded_among_present(self, shares: Shares) -> bool:
        """Return True if the data is divided among exactly the present workers, or will be after a resharding."""
        here = sorted([*self._known, *self._replacements])
        return (not shares.lost and shares.members == here) or shares.perhaps == self.divided_between() == here

    def handovers(self, group: int) -> list[Handover]:
        """Return the state transfers for an optimizer group, in order.

        A replacement receives everything, and other workers receive the results of the operations that they did not
        complete.
        """
        model = self._first(lambda position: position.updates[group] == self.updates(group))
        buffers = self._first(lambda position: position.exchanges[group] == self.exchanges(group))
        means = self._holder(group)
        out = []
        for worker in sorted([*self._known, *self._replacements]):
            position = self._known.get(worker)
            if position is None:
                out.append(Handover(HandoverKind.MODEL, model, worker))
            if position is None or position.exchanges[group] < self.exchanges(group):
                out.append(Handover(HandoverKind.BUFFERS, buffers, worker))
            if means is not None and (position is None or position.passes[group] < self.passes(group)):
                out.append(Handover(HandoverKind.MEANS, means, worker))
        return out

    def _farthest(self) -> list[Position]:
        updates = max(sum(position.updates) for position in self._known.values())
        return [position for position in self._known.values() if sum(position.updates) == updates]

    def _obstacle_of(self, group: int) -> str | None:
        known = self._known.values()
        if self.passes(group) and self._holder(group) is None:
            return "no worker still has the mean gradients of the last reduction"
        behind = min(
            min(position.passes[group] - self.passes(group), position.updates[group] - self.updates(group))
            for position in known
        )
        return "some workers are more than a step behind" if behind < -1 else None

    def _holder(self, group: int) -> int | None:
        """Return a worker that has the mean gradients of the last reduction, or None."""
        reached = self.passes(group)
        return next(
            (w for w, position in self._known.items() if position.passes[group] == reached and position.holds[group]),
            None,
        )

    def _first(self, fits: Any) -> int:
        return next(worker for worker, position in self._known.items() if fits(position))
