"""How far each worker of a broken ring is, and what follows from that for all of them. Pure.

A reduction, or an exchange of buffers, that any worker has completed counts: the others take what came of it. Nobody
can be more than one ahead, for each needs all.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import Any, Self


class What(StrEnum):
    """What one worker gives another, of one pair of a model and an optimizer."""

    MODEL = "model"  # and the optimizer's state
    BUFFERS = "buffers"  # the small ones of the last exchange
    MEANS = "means"  # of the last reduction


@dataclass(frozen=True)
class Shares:
    """How far one worker is in its data, which may be divided anew if that `divides`."""

    divides: bool
    members: list[int]  # between whom it is divided
    counted: int  # batches of the open iteration that were reduced
    under_way: bool  # whether another was handed out
    lost: list[tuple[int, int]]  # members that are gone, and how many of their batches were reduced
    # between whom others may have divided it where this worker is: the ring broke again before it could know
    perhaps: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class Redivision:
    """Data that is divided anew `after` so many reductions."""

    after: int
    members: list[int]  # between whom then
    between: list[int]  # and until then
    lost: dict[int, int]  # of those the ones that are gone, and how many of their batches were reduced


@dataclass(frozen=True)
class Position:
    """How far one worker is; of each pair a number."""

    updates: list[int]  # made by the optimizer
    passes: list[int]  # reductions completed
    holds: list[bool]  # whether it has the means of the last of them
    exchanges: list[int]  # the last of which it has the small buffers
    ask_after: int  # the step after which to ask for a checkpoint
    digests: dict[str, str]  # of modules that the script registered
    obstacle: str | None = None  # why a newcomer could not begin where this worker's script asked for its batch
    shares: Shares | None = None  # None: the data stays divided as it is
    between_steps: bool = False  # it asks for a batch now, and a newcomer that goes on from here need not repeat a step

    def to_json(self) -> dict[str, Any]:
        """As it is sent."""
        return asdict(self)

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> Self:
        """Raises KeyError, TypeError for what is none."""
        shares = value.get("shares")
        return cls(**{**value, "shares": None if shares is None else Shares(**shares)})


@dataclass(frozen=True)
class Gift:
    """What `source` gives `receiver`."""

    what: What
    source: int
    receiver: int


class Agreement:
    """What all workers make of all positions; who takes a lost one's place, a newcomer, has none."""

    def __init__(self, members: Mapping[int, Position | None]) -> None:
        self._known = {worker: it for worker, it in sorted(members.items()) if it is not None}
        self._newcomers = [worker for worker, it in sorted(members.items()) if it is None]

    def obstacle(self) -> str | None:
        """Why they cannot go on, if they cannot."""
        known = list(self._known.values())
        if not known:
            return "no worker is left that has the weights"
        found = next((it.obstacle for it in self._farthest() if it.obstacle), None)
        if self._newcomers and found:
            return found
        if self.redivision() is None and any(not self._divided_alike(it.shares) for it in known if it.shares):
            return "the data cannot be divided anew where the script is"
        if len({len(it.updates) for it in known}) > 1:
            return "the workers have not called paceline.distribute() equally often"
        return next((why for pair in range(len(known[0].updates)) if (why := self._obstacle_of(pair))), None)

    def has_come(self, worker: int) -> bool:
        """Whether this worker takes a lost one's place."""
        return worker in self._newcomers

    @property
    def pairs(self) -> int:
        """How many models and optimizers the workers train that have the weights."""
        return len(next(iter(self._known.values())).updates)

    def updates(self, pair: int) -> int:
        """The updates that the workers' weights will have when they go on."""
        return max(it.updates[pair] for it in self._known.values())

    def passes(self, pair: int) -> int:
        """The reductions that count as made."""
        return max(it.passes[pair] for it in self._known.values())

    def exchanges(self, pair: int) -> int:
        """The exchanges of buffers that count as made."""
        return max(it.exchanges[pair] for it in self._known.values())

    def ask_after(self) -> int:
        """The step after which the workers that are farthest ask for a checkpoint."""
        return max(self._known.values(), key=lambda it: sum(it.updates)).ask_after

    def common(self) -> set[str]:
        """The registered modules that are the same on all workers."""
        farthest = self._farthest()
        return {
            name
            for name, digest in farthest[0].digests.items()
            if all(it.digests.get(name) == digest for it in farthest)
        }

    def redivision(self) -> Redivision | None:
        """How the data is divided anew; None where it stays as it is, and a newcomer goes on where the lost one was."""
        newest = self._newest_shares()
        if newest is None:
            return None
        passes, shares = newest
        lost = {worker: shares.counted for worker in shares.members if worker not in self._known}
        lost |= dict(shares.lost)
        members = sorted([*self._known, *self._newcomers])
        if not lost and members == shares.members:
            return None
        return Redivision(passes + shares.under_way, members, shares.members, lost)

    def divided_between(self) -> list[int]:
        """Between whom the data was divided when the ring broke; empty where it cannot be divided anew."""
        newest = self._newest_shares()
        return [] if newest is None else newest[1].members

    def _newest_shares(self) -> tuple[int, Shares] | None:
        """Of a worker that is farthest, with the reductions that it has completed; None if some cannot divide anew."""
        told = [(it.passes[0], it.shares) for it in self._known.values() if it.shares is not None and it.shares.divides]
        if len(told) < len(self._known):
            return None
        return max(told, key=lambda it: (it[0], it[1].under_way, len(it[1].lost)))

    def _divided_alike(self, shares: Shares) -> bool:
        """Whether it is divided between those that are here, or will be when this worker has caught up."""
        here = sorted([*self._known, *self._newcomers])
        return (not shares.lost and shares.members == here) or shares.perhaps == self.divided_between() == here

    def gifts(self, pair: int) -> list[Gift]:
        """In the order in which they are given: all newcomers need, and what others have not completed."""
        model = self._first(lambda it: it.updates[pair] == self.updates(pair))
        buffers = self._first(lambda it: it.exchanges[pair] == self.exchanges(pair))
        means = self._holder(pair)
        out = []
        for worker in sorted([*self._known, *self._newcomers]):
            it = self._known.get(worker)
            if it is None:
                out.append(Gift(What.MODEL, model, worker))
            if it is None or it.exchanges[pair] < self.exchanges(pair):
                out.append(Gift(What.BUFFERS, buffers, worker))
            if means is not None and (it is None or it.passes[pair] < self.passes(pair)):
                out.append(Gift(What.MEANS, means, worker))
        return out

    def _farthest(self) -> list[Position]:
        updates = max(sum(it.updates) for it in self._known.values())
        return [it for it in self._known.values() if sum(it.updates) == updates]

    def _obstacle_of(self, pair: int) -> str | None:
        known = self._known.values()
        if self.passes(pair) and self._holder(pair) is None:
            return "nobody has the mean gradients of the last reduction any more"
        behind = min(min(it.passes[pair] - self.passes(pair), it.updates[pair] - self.updates(pair)) for it in known)
        return "some workers are more than a step behind" if behind < -1 else None

    def _holder(self, pair: int) -> int | None:
        """Who has the means of the last reduction."""
        reached = self.passes(pair)
        return next((w for w, it in self._known.items() if it.passes[pair] == reached and it.holds[pair]), None)

    def _first(self, fits: Any) -> int:
        return next(worker for worker, it in self._known.items() if fits(it))
