"""What is left of an epoch when the workers between which it is divided change: pure.

All draw the same order, and each takes every n-th item of it. So what has been handed out is its beginning, and what a
lost worker was given, and nobody trained with, are single items in it.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, TypeVar

T = TypeVar("T")


@dataclass(frozen=True)
class Division:
    """This worker's place among those between which data is divided."""

    place: int
    workers: int


@dataclass(frozen=True)
class Remainder:
    """Of an epoch's order the items from number `base` on, and before it the numbers that were `missed`, ascending.

    With `uneven` the numbers are those of what that has left of the order.
    """

    base: int = 0
    missed: tuple[int, ...] = ()
    uneven: "Uneven | None" = None

    def __bool__(self) -> bool:
        return bool(self.base or self.missed or self.uneven)

    @property
    def first(self) -> int:
        """Up to this number no item of the order is in it."""
        if self.uneven is not None:
            return 0
        return self.missed[0] if self.missed else self.base

    def of(self, order: Iterable[T], begins: int = 0) -> Iterator[T]:
        """These items of what is drawn, which `begins` with the item of this number."""
        source, reached = iter(order if self.uneven is None else self.uneven.of(order)), begins
        for number in self.missed:
            yield from islice(source, number - reached, number - reached + 1)
            reached = number + 1
        yield from islice(source, self.base - reached, None)

    def after(self, given: int, workers: int, missed: Mapping[int, int] | None = None) -> "Remainder":
        """What is left when each of so many workers was given so many items.

        `missed`: by a worker's place among them, how many of the last nobody trained with.
        """
        again = [
            self._number(place + workers * item)
            for place, count in (missed or {}).items()
            for item in range(given - count, given)
        ]
        handed_out = given * workers
        base = self.base + max(0, handed_out - len(self.missed))
        return replace(self, base=base, missed=tuple(sorted([*self.missed[handed_out:], *again])))

    def _number(self, item: int) -> int:
        """In the epoch's order, of this item of what is left."""
        return self.missed[item] if item < len(self.missed) else self.base + item - len(self.missed)


@dataclass(frozen=True)
class Uneven:
    """What is left of `rest` by workers that did not wait for each other: each was `given` so many items; None: all."""

    rest: Remainder
    given: tuple[int | None, ...]

    @classmethod
    def of_state(cls, saved: Mapping[str, Any]) -> "Uneven":
        """As `dataclasses.asdict` has written it."""
        rest = dict(saved["rest"])
        before = rest.pop("uneven")
        return cls(Remainder(**rest, uneven=before and cls.of_state(before)), tuple(saved["given"]))

    def of(self, order: Iterable[T]) -> Iterator[T]:
        """These items of what is drawn."""
        for number, item in enumerate(self.rest.of(order)):
            turn, place = divmod(number, len(self.given))
            given = self.given[place]
            if given is not None and turn >= given:
                yield item


WHOLE = Remainder()
