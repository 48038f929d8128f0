"""The watch of a kind that trainings own: a list in parts, then events from its version on (Kubernetes' API concepts).

kopf watches the trainings. For each object it keeps a queue and a task, and it reads all that has come before others
have their turn: for ten thousand pods that is a quarter of the operator's time, and seconds in which all else waits.
"""

import asyncio
import itertools
import logging
from collections.abc import Callable

import aiohttp

from paceline_operator.kubernetes_api.api_errors import GONE, TEMPORARY_ERRORS, CallFailed
from paceline_operator.kubernetes_api.cluster import Cluster, Object

AT_ONCE = 20  # events, until others have their turn
FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 0.1, 15.0
Tell = Callable[[str | None, Object], None]
log = logging.getLogger("paceline.operator")


def is_cancelled() -> bool:
    """Whether this task is to end. kopf cancels what was begun after it, also what others wait for."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


class ListWatch:
    """`tell(type, item)` is told of each object of this kind, with the type None, and then of each that changes.

    `missed` is called where objects may have gone without a word: a list does not tell of them.
    `listed` is set after the first list.
    """

    def __init__(
        self,
        cluster: Cluster,
        kind: str,
        namespace: str | None,
        tell: Tell,
        missed: Callable[[], None] = lambda: None,
        listed: asyncio.Event | None = None,
    ) -> None:
        self._cluster, self._kind, self._namespace = cluster, kind, namespace
        self._tell, self._missed = tell, missed
        self._listed, self._has_told = listed or asyncio.Event(), False  # the latter: a part of a list at least
        self._version: str | None = None  # up to which all was told; None: a list is needed
        self._pause = FIRST_PAUSE_SECONDS

    async def run(self) -> None:
        """Watch until cancelled."""
        while True:
            try:
                if self._version is None:
                    await self._list()
                await self._follow()
                await asyncio.sleep(FIRST_PAUSE_SECONDS)  # something between may end it at once, each time
            except aiohttp.SocketTimeoutError:  # where nothing changes there may be no bookmark either
                log.debug("the %s watch has told nothing for long, and begins anew", self._kind)
            except (*TEMPORARY_ERRORS, ValueError) as error:  # the latter: what came is no JSON
                if isinstance(error, CallFailed) and error.code == GONE:
                    self._version = None  # it is too old
                else:
                    log.warning("the %s watch broke, and begins anew: %s: %s", self._kind, type(error).__name__, error)
                await self._rest()
            except asyncio.CancelledError:
                if is_cancelled():
                    raise
                log.warning("the %s watch was cut off, and begins anew", self._kind)
                await self._rest()
            except Exception:  # whatever else came: nobody would hear of them any more
                log.exception("the %s watch broke, and begins with a list", self._kind)
                self._version = None
                await self._rest()

    async def _rest(self) -> None:
        await asyncio.sleep(self._pause)
        self._pause = min(2 * self._pause, LONGEST_PAUSE_SECONDS)

    async def _list(self) -> None:
        listed, has_told = None, self._has_told
        async for items, version in self._cluster.in_parts(self._kind, self._namespace):
            listed, self._has_told = version, True
            for number, item in enumerate(items, 1):
                self._pass_on(None, item)
                if not number % AT_ONCE:
                    await asyncio.sleep(0)
        self._version = listed
        if has_told:
            self._missed()
        self._listed.set()

    async def _follow(self) -> None:
        """Until the API server ends the watch, which it does after a while."""
        assert self._version is not None, "there was a list"
        numbers = itertools.count(1)
        async for event in self._cluster.changes(self._kind, self._namespace, self._version):
            self._pause = FIRST_PAUSE_SECONDS
            if event["type"] != "BOOKMARK":
                self._pass_on(event["type"], event["object"])
            self._version = event["object"]["metadata"]["resourceVersion"]
            if not next(numbers) % AT_ONCE:
                await asyncio.sleep(0)

    def _pass_on(self, event: str | None, item: Object) -> None:
        try:
            self._tell(event, item)
        except Exception:  # what is odd about one is not the others' trouble
            log.exception("a %s is not understood: %.200r", self._kind, item.get("metadata"))
