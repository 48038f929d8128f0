"""Watch a kind that trainings own: a paginated list, then events from its version on (see Kubernetes API concepts).

kopf watches only the trainings. It keeps a queue and a task per object, and reads all pending events before it yields.
For ten thousand pods that would take a quarter of the operator's time and block the event loop for seconds.

Secrets are not watched, because permission to list them exposes them all.
"""

import asyncio
import itertools
import logging
from collections.abc import Callable

import aiohttp

from paceline_operator.kubernetes_api.api_errors import GONE, TEMPORARY_ERRORS, CallFailed
from paceline_operator.kubernetes_api.cluster import Cluster, Object

AT_ONCE = 20  # Events handled before yielding to the event loop.
FIRST_PAUSE_SECONDS = 0.1
LONGEST_PAUSE_SECONDS = 15.0
EventHandler = Callable[[str | None, Object], None]
log = logging.getLogger("paceline.operator")


def is_cancelled() -> bool:
    """Return True if this task itself is being cancelled.

    kopf cancels every task started after it, including tasks that others are awaiting.
    """
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


class ListWatch:
    """A list and watch of one kind. It calls `on_event(None, item)` per listed object, then once per event.

    `missed` is called after a relist, because a list does not report the objects deleted in the meantime. `listed` is
    set after the first list.
    """

    def __init__(
        self,
        cluster: Cluster,
        kind: str,
        namespace: str | None,
        on_event: EventHandler,
        missed: Callable[[], None] = lambda: None,
        listed: asyncio.Event | None = None,
    ) -> None:
        self._cluster = cluster
        self._kind = kind
        self._namespace = namespace
        self._on_event = on_event
        self._missed = missed
        self._listed = listed or asyncio.Event()
        self._has_delivered = False  # True once at least one page of a list has been delivered.
        self._version: str | None = None  # Everything up to this version is delivered. None if a list is needed.
        self._pause = FIRST_PAUSE_SECONDS

    async def run(self) -> None:
        """Watch until cancelled."""
        while True:
            try:
                if self._version is None:
                    await self._list()
                await self._follow()
                await asyncio.sleep(FIRST_PAUSE_SECONDS)  # A proxy may close every watch immediately.
            except aiohttp.SocketTimeoutError:  # If nothing changes, there may be no bookmarks either.
                log.debug("the %s watch has been idle for too long; restarting it", self._kind)
            except (*TEMPORARY_ERRORS, ValueError) as error:  # ValueError means that the response is not JSON.
                if isinstance(error, CallFailed) and error.code == GONE:
                    self._version = None  # The version has expired.
                else:
                    log.warning("the %s watch failed; restarting it: %s: %s", self._kind, type(error).__name__, error)
                await self._rest()
            except asyncio.CancelledError:
                if is_cancelled():
                    raise
                log.warning("the %s watch was disconnected; restarting it", self._kind)
                await self._rest()
            except Exception:  # The watch must survive any error, or this kind would get no more updates.
                log.exception("the %s watch failed; relisting", self._kind)
                self._version = None
                await self._rest()

    async def _rest(self) -> None:
        await asyncio.sleep(self._pause)
        self._pause = min(2 * self._pause, LONGEST_PAUSE_SECONDS)

    async def _list(self) -> None:
        listed = None
        is_relist = self._has_delivered
        async for items, version in self._cluster.in_parts(self._kind, self._namespace):
            listed = version
            self._has_delivered = True
            for number, item in enumerate(items, 1):
                self._deliver(None, item)
                if not number % AT_ONCE:
                    await asyncio.sleep(0)
        self._version = listed
        if is_relist:
            self._missed()
        self._listed.set()

    async def _follow(self) -> None:
        """Deliver events until the API server closes the watch, which it does periodically."""
        assert self._version is not None, "there was a list"
        numbers = itertools.count(1)
        async for event in self._cluster.changes(self._kind, self._namespace, self._version):
            self._pause = FIRST_PAUSE_SECONDS
            if event["type"] != "BOOKMARK":
                self._deliver(event["type"], event["object"])
            self._version = event["object"]["metadata"]["resourceVersion"]
            if not next(numbers) % AT_ONCE:
                await asyncio.sleep(0)

    def _deliver(self, event: str | None, item: Object) -> None:
        try:
            self._on_event(event, item)
        except Exception:  # One malformed object must not affect the others.
            log.exception("could not parse a %s: %.200r", self._kind, item.get("metadata"))
