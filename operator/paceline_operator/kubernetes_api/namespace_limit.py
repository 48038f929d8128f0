"""A concurrency limit that no namespace can exhaust, so that one tenant's slow webhook leaves room for others."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary


class NamespaceLimit:
    """A first-come, first-served concurrency limit, both in total and per namespace."""

    def __init__(self, in_all: int, of_one: int) -> None:
        self._all = asyncio.Semaphore(in_all)
        self._of_one = of_one
        self._each = WeakValueDictionary[str, asyncio.Semaphore]()  # An entry lives while it is held or awaited.

    @asynccontextmanager
    async def turn(self, namespace: str) -> AsyncIterator[None]:
        """Wait for a slot and hold it for the duration of the context."""
        semaphore = self._each.setdefault(namespace, asyncio.Semaphore(self._of_one))
        async with semaphore, self._all:
            yield
