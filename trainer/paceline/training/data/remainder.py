"""The part of an epoch that remains when the set of workers changes. The code is pure.

All workers draw the same order, and each takes every n-th item. What has been used is therefore a prefix of the order,
except for single items that a lost worker received and nobody trained on.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, TypeVar

T = TypeVar("T")


@dataclass(frozen=True)
class Division:
    """A worker's index among the workers that share the data, and the number of those workers."""

    index: int
    workers: int


@dataclass(frozen=True)
class Remainder:
    """The part of an epoch that has not been trained on yet.

    It starts with the `missed` indices, in ascending order, which were handed out but not trained on. Every index from
    `base` on follows. Indices count in the epoch's order or, if `uneven` is set, in the items that it leaves.
    """

    base: int = 0
    missed: tuple[int, ...] = ()
    uneven: "Uneven | None" = None

    def __bool__(self) -> bool:
        return bool(self.base or self.missed or self.uneven)

    @property
    def first(self) -> int:
        """Return an index before which no item belongs to the remainder."""
        if self.uneven is not None:
            return 0
        return self.missed[0] if self.missed else self.base

    def of(self, order: Iterable[T], begins: int = 0) -> Iterator[T]:
        """Yield the remaining items of an order that starts at index `begins`."""
        source = iter(order if self.uneven is None else self.uneven.of(order))
        reached = begins
        for number in self.missed:
            yield from islice(source, number - reached, number - reached + 1)
            reached = number + 1
        yield from islice(source, self.base - reached, None)

    def after(self, given: int, workers: int, missed: Mapping[int, int] | None = None) -> "Remainder":
        """Return what remains after each of `workers` workers has received `given` items.

        `missed` says, by worker index, how many of its last items nobody trained on.
        """
        again = [
            self._number(index + workers * item)
            for index, count in (missed or {}).items()
            for item in range(given - count, given)
        ]
        handed_out = given * workers
        base = self.base + max(0, handed_out - len(self.missed))
        return replace(self, base=base, missed=tuple(sorted([*self.missed[handed_out:], *again])))

    def _number(self, item: int) -> int:
        """Convert an index in the remainder to an index in the epoch's order."""
        return self.missed[item] if item < len(self.missed) else self.base + item - len(self.missed)


@dataclass(frozen=True)
class Uneven:
    """The items of `rest` that remain after workers consumed it at different rates.

    `given` holds the number of items that each worker received, or None if it received its whole share.
    """

    rest: Remainder
    given: tuple[int | None, ...]

    @classmethod
    def from_stored(cls, saved: Mapping[str, Any]) -> "Uneven":
        """Parse the result of `dataclasses.asdict`."""
        rest = dict(saved["rest"])
        before = rest.pop("uneven")
        return cls(Remainder(**rest, uneven=before and cls.from_stored(before)), tuple(saved["given"]))

    def of(self, order: Iterable[T]) -> Iterator[T]:
        """Yield the remaining items of an order."""
        for number, item in enumerate(self.rest.of(order)):
            turn, index = divmod(number, len(self.given))
            given = self.given[index]
            if given is not None and turn >= given:
                yield item


WHOLE = Remainder()
