"""Polls the read-only /status of the shard 0 or coordinator of each running training."""

import asyncio
import json
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import aiohttp

from paceline_operator.decisions.observe import Pod
from paceline_operator.decisions.training_answer import WRONG, TrainingProgress
from paceline_operator.kubernetes_api.cluster import Key
from paceline_operator.kubernetes_api.namespace_limit import NamespaceLimit
from paceline_operator.objects.pods import METRICS_PORT

ASK_SECONDS = 3.0
AT_ONCE, OF_ONE_NAMESPACE = 64, 32
LIMIT_BYTES, WORKER_BYTES = 1 << 20, 4096  # of an answer: in any case, and more for each worker, which tells of 1 kB
log = logging.getLogger("paceline.operator")


@dataclass(frozen=True)
class _Asked:
    """A pod, and how long its answer may be. An address may be another pod's later."""

    uid: str
    ip: str
    limit: int


class StatusPoller:
    """Knows the newest progress of the trainings that it was told to follow; tells `changed` of news."""

    def __init__(self, period: float, changed: Callable[[Key], None]) -> None:
        self._period, self._changed = period, changed
        self._followed: dict[Key, _Asked] = {}
        self._known: dict[Key, TrainingProgress] = {}
        self._unasked = set[Key]()
        self._limit = NamespaceLimit(AT_ONCE, OF_ONE_NAMESPACE)

    def follow(self, key: Key, server: Pod | None, workers: int) -> TrainingProgress | None:
        """Ask this pod from now on (none, if None), and give what is known of the training of so many workers."""
        if server is None or server.ip is None:
            self.forget(key)
            return None
        asked = _Asked(server.uid, server.ip, LIMIT_BYTES + workers * WORKER_BYTES)
        if self._followed.get(key) != asked:
            self._known.pop(key, None)
            self._followed[key] = asked
            self._unasked.add(key)
        return self._known.get(key)

    @property
    def followed(self) -> int:
        """How many trainings are asked."""
        return len(self._followed)

    def forget(self, key: Key) -> None:
        """Ask no more."""
        self._followed.pop(key, None)
        self._known.pop(key, None)
        self._unasked.discard(key)

    async def ask_first(self, key: Key) -> bool:
        """Ask a pod that was never asked, now; gives whether it has answered, within ASK_SECONDS."""
        if key not in self._unasked:
            return False
        self._unasked.discard(key)
        with suppress(TimeoutError):
            async with asyncio.timeout(ASK_SECONDS), aiohttp.ClientSession() as session:
                await self._ask(session, key, self._followed[key])
        return key in self._known

    async def run(self) -> None:
        """Ask all, again and again, until cancelled; nobody waits for one that is slow to answer."""
        timeout, asking = aiohttp.ClientTimeout(total=ASK_SECONDS), dict[Key, asyncio.Task[None]]()
        async with aiohttp.ClientSession(timeout=timeout) as session, asyncio.TaskGroup() as group:
            while True:
                asking = {key: task for key, task in asking.items() if not task.done()}
                keys = list(self._followed)
                for key in keys:  # spread over the period: a thousand at once would hold up all else
                    if key in self._followed and key not in asking:
                        asking[key] = group.create_task(self._ask(session, key, self._followed[key]))
                    await asyncio.sleep(self._period / len(keys))
                if not keys:
                    await asyncio.sleep(self._period)

    async def _ask(self, session: aiohttp.ClientSession, key: Key, asked: _Asked) -> None:
        async with self._limit.turn(key.namespace):
            try:
                found = await asyncio.to_thread(_progress, await _answer(session, asked), time.time())
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                log.debug("%s: no progress from %s: %s", key, asked.ip, error)
                return
            except (*WRONG, RecursionError) as error:  # pods are not trusted
                log.warning("%s: %s answers something that is not a status: %s", key, asked.ip, error)
                return
            finally:
                self._unasked.discard(key)
        if self._followed.get(key) != asked:
            return
        changed = self._known.get(key) != found
        self._known[key] = found
        if changed:
            self._changed(key)


async def _answer(session: aiohttp.ClientSession, asked: _Asked) -> bytes:
    """What a pod answers. Raises ValueError when it is too long."""
    body, place = bytearray(), f"[{asked.ip}]" if ":" in asked.ip else asked.ip
    async with session.get(f"http://{place}:{METRICS_PORT}/status", allow_redirects=False) as response:
        async for part in response.content.iter_any():
            body += part
            if len(body) > asked.limit:
                raise ValueError(f"longer than {asked.limit} bytes")
    return bytes(body)


def _progress(answer: bytes, at: float) -> TrainingProgress:
    """What it says, if it is the JSON of a status. Raises RecursionError, and what `WRONG` has."""
    return TrainingProgress.from_status(json.loads(answer, cls=json.JSONDecoder), at)  # which reads nothing too deep
