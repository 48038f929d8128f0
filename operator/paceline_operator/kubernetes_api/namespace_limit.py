"""A limit of what is done at once, of which no namespace gets all: somebody's slow webhook leaves room for others."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary


class NamespaceLimit:
    """So many turns at once in all, and so many in one namespace; first come, first served."""

    def __init__(self, in_all: int, of_one: int) -> None:
        self._all, self._of_one = asyncio.Semaphore(in_all), of_one
        self._each = WeakValueDictionary[str, asyncio.Semaphore]()  # while somebody has a turn there, or waits

    @asynccontextmanager
    async def turn(self, namespace: str) -> AsyncIterator[None]:
        """Wait for a turn."""
        there = self._each.setdefault(namespace, asyncio.Semaphore(self._of_one))
        async with there, self._all:
            yield
