"""Polls the read-only /status of the shard 0 or coordinator of each running training."""

import asyncio
import json
import logging
import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass

import aiohttp

from paceline_operator import clock
from paceline_operator.decisions.observe import Pod
from paceline_operator.decisions.persisted_state import backoff
from paceline_operator.decisions.training_answer import WRONG, TrainingProgress
from paceline_operator.kubernetes_api.cluster import Key
from paceline_operator.kubernetes_api.namespace_limit import NamespaceLimit
from paceline_operator.objects.pods import METRICS_PORT

ASK_SECONDS = 3.0
AT_ONCE, OF_ONE_NAMESPACE = 64, 32
# Of an answer: in any case, more for each worker, and at most, for anybody may claim to have 640,000 of them.
BYTES, WORKER_BYTES, MOST_BYTES = 1 << 20, 4096, 16 << 20  # a worker tells of 1 kB
VALUES, WORKER_VALUES, MOST_VALUES = 10_000, 160, 600_000  # and of 40 values, beside up to 100 of its script
MANY_WORKERS, LARGE_AT_ONCE = 128, 2  # of trainings with more, so many are asked at once, and one of a namespace
REST = 4  # after the answer of such a one, times as long as it took to read: all else waits while JSON is read
MOST_SKIPPED = 4  # rounds, after wrong answers in a row: a failure waits a minute for a right one
log = logging.getLogger("paceline.operator")


@dataclass(frozen=True)
class _Asked:
    """A pod, and of how many workers it may tell. An address may be another pod's later."""

    uid: str
    ip: str
    workers: int


class StatusPoller:
    """Knows the newest progress of the trainings that it was told to follow; tells `changed` of news."""

    def __init__(self, period: float, changed: Callable[[Key], None]) -> None:
        self._period, self._changed = period, changed
        self._followed: dict[Key, _Asked] = {}
        self._known: dict[Key, TrainingProgress] = {}
        self._unasked = set[Key]()
        self._wrong: dict[Key, tuple[int, float]] = {}  # answers in a row, and until when it is not asked
        self._limit = NamespaceLimit(AT_ONCE, OF_ONE_NAMESPACE)
        self._large = NamespaceLimit(LARGE_AT_ONCE, 1)

    def follow(self, key: Key, server: Pod | None, workers: int) -> TrainingProgress | None:
        """Ask this pod from now on (none, if None), and give what is known of the training of so many workers."""
        if server is None or server.ip is None:
            self.forget(key)
            return None
        asked = _Asked(server.uid, server.ip, workers)
        if self._followed.get(key) != asked:
            self._known.pop(key, None)
            self._wrong.pop(key, None)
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
        self._wrong.pop(key, None)
        self._unasked.discard(key)

    async def ask_first(self, key: Key) -> bool:
        """Ask a pod that was never asked, now and before all other small ones; gives whether an answer is known."""
        if key in self._unasked:
            async with _session() as session:
                await self._ask_in_turn(session, key, self._followed[key], is_first=True)
        return key in self._known

    async def run(self) -> None:
        """Ask all, again and again, until cancelled; nobody waits for one that is slow to answer."""
        asking, loop = dict[Key, asyncio.Task[None]](), asyncio.get_running_loop()
        async with _session() as session, asyncio.TaskGroup() as group:
            while True:
                asking = {key: task for key, task in asking.items() if not task.done()}
                keys, begun = list(reversed(self._followed)), loop.time()  # the newest have waited for this round
                for number, key in enumerate(keys):  # spread over the period: a thousand at once would hold up all else
                    if (early := begun + self._period * number / len(keys) - loop.time()) > 0:
                        await asyncio.sleep(early)
                    if self._is_due(key) and (key not in asking or asking[key].done()):
                        asking[key] = group.create_task(self._ask_in_turn(session, key, self._followed[key]))
                await asyncio.sleep(begun + self._period - loop.time())

    def _is_due(self, key: Key) -> bool:
        return key in self._followed and (key not in self._wrong or self._wrong[key][1] <= time.monotonic())

    async def _ask_in_turn(
        self, session: aiohttp.ClientSession, key: Key, asked: _Asked, is_first: bool = False
    ) -> None:
        if asked.workers > MANY_WORKERS:
            async with self._large.turn(key.namespace):
                await asyncio.sleep(REST * await self._ask(session, key, asked))
        else:
            async with nullcontext() if is_first else self._limit.turn(key.namespace):
                await self._ask(session, key, asked)

    async def _ask(self, session: aiohttp.ClientSession, key: Key, asked: _Asked) -> float:
        """Gives the processor's seconds that its answer took to read."""
        found, spent = None, 0.0

        def read(answer: bytes, at: float) -> TrainingProgress:
            nonlocal spent
            begun = time.thread_time()
            try:
                return _progress(answer, asked, at)
            finally:
                spent = time.thread_time() - begun

        try:
            found = await asyncio.to_thread(read, await _answer(session, asked), clock.now())
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            log.debug("%s: no progress from %s: %s", key, asked.ip, error)
        except (*WRONG, RecursionError) as error:  # pods are not trusted
            self._back_off(key, asked, error)
        if self._followed.get(key) == asked:
            self._keep(key, found)
        return spent

    def _back_off(self, key: Key, asked: _Asked, error: Exception) -> None:
        """Ask less and less often; the log tells of the first wrong answer in a row."""
        if self._followed.get(key) != asked:
            return
        times = 1 + self._wrong.get(key, (0, 0.0))[0]
        self._wrong[key] = times, time.monotonic() + self._period * backoff(times, 1, MOST_SKIPPED)
        level = logging.WARNING if times == 1 else logging.DEBUG
        log.log(level, "%s: %s answers something that is not a status: %s", key, asked.ip, error)

    def _keep(self, key: Key, found: TrainingProgress | None) -> None:
        self._unasked.discard(key)
        if found is not None:
            self._wrong.pop(key, None)
            changed, self._known[key] = self._known.get(key) != found, found
            if changed:
                self._changed(key)


def _session() -> aiohttp.ClientSession:
    connector = aiohttp.TCPConnector(force_close=True)  # there may be more trainings than files that can be open
    return aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=ASK_SECONDS))


async def _answer(session: aiohttp.ClientSession, asked: _Asked) -> bytes:
    """What a pod answers. Raises ValueError when it is too long."""
    body, place = bytearray(), f"[{asked.ip}]" if ":" in asked.ip else asked.ip
    most = min(BYTES + asked.workers * WORKER_BYTES, MOST_BYTES)
    async with session.get(f"http://{place}:{METRICS_PORT}/status", allow_redirects=False) as response:
        async for part in response.content.iter_any():
            body += part
            if len(body) > most:
                raise ValueError(f"longer than {most} bytes")
    return bytes(body)


def _progress(answer: bytes, asked: _Asked, at: float) -> TrainingProgress:
    """What it says, if it is the JSON of a status. Raises RecursionError, and what `WRONG` has."""
    most = min(VALUES + asked.workers * WORKER_VALUES, MOST_VALUES)
    if sum(map(answer.count, b",[{")) > most:  # time and memory follow from these: `[]` is two bytes, and sixty here
        raise ValueError(f"more than {most} values")
    return TrainingProgress.from_status(json.loads(answer, cls=json.JSONDecoder), at)  # which reads nothing too deep
