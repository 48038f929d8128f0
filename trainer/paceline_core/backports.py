"""Features of Python 3.10 and 3.11, for the modules that the probe also imports on Python 3.9.

On Python 3.11 and newer, each name is the standard library's own.
"""

import sys

__all__ = ["StrEnum", "bisect_left", "bisect_right", "dataclass", "pairwise", "zip"]

if sys.version_info >= (3, 11):
    from enum import StrEnum
else:
    from enum import Enum

    class StrEnum(str, Enum):
        """An enum whose members are strings, and print as their values."""

        __str__ = str.__str__
        __format__ = str.__format__

        @staticmethod
        def _generate_next_value_(name: str, *_: object) -> str:
            return name.lower()


if sys.version_info >= (3, 10):
    from bisect import bisect_left, bisect_right
    from builtins import zip  # noqa: UP029
    from dataclasses import dataclass
    from itertools import pairwise
else:
    import bisect
    import builtins
    import dataclasses
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from functools import partial
    from itertools import islice, tee
    from typing import Any

    class _Keys:
        """A view of a sequence's keys, which computes only those that are read."""

        def __init__(self, items: Sequence[Any], key: Callable[[Any], Any]) -> None:
            self._items = items
            self._key = key

        def __len__(self) -> int:
            return len(self._items)

        def __getitem__(self, index: int) -> Any:
            return self._key(self._items[index])

    def _search(search: Callable[..., int], items: Sequence[Any], value: Any, *, key: Any = None, **bounds: int) -> int:
        return search(items if key is None else _Keys(items, key), value, **bounds)

    bisect_left = partial(_search, bisect.bisect_left)
    bisect_right = partial(_search, bisect.bisect_right)

    def dataclass(*classes: type, slots: bool = False, **options: bool) -> Any:
        """Decorate a dataclass. `slots` is ignored, because it only saves memory."""
        del slots
        return dataclasses.dataclass(*classes, **options)

    def pairwise(items: Iterable[Any]) -> Iterator[tuple[Any, Any]]:
        """Yield each item with the next one."""
        first, second = tee(items)
        return builtins.zip(first, islice(second, 1, None))

    def zip(*iterables: Iterable[Any], strict: bool = False) -> Iterator[tuple[Any, ...]]:
        """Zip the iterables. `strict` is ignored here, and is enforced when the tests run on newer Pythons."""
        del strict
        return builtins.zip(*iterables)
