"""Faults that the proxy can inject into API calls and watch events."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable

from tests.control_plane.admin import Object
from tests.control_plane.operator_process import OperatorProcess
from tests.control_plane.proxy import Answer, Ask, Call, ConnectionBroken, EventFault, Fault

Chosen = Callable[[int], bool]  # whether it concerns the n-th; the first is 1
Concerned = Callable[[Call], bool]
LATE_WRITES, LATE_LOOKS = 3, 30  # the latter ten in a second
EXPIRED = {"kind": "Status", "code": 410, "reason": "Expired", "message": "too old resource version"}


class KillAfterWrites:
    """Kills the operator when the API server has taken a write, before it sees the answer, and starts it again.

    Writes are let through one by one, so that each point between two of them is met.
    """

    def __init__(self, operator: OperatorProcess, chosen: Chosen) -> None:
        self._operator, self._chosen = operator, chosen
        self._count, self._one = 0, asyncio.Lock()

    async def __call__(self, call: Call, ask: Ask) -> Answer:
        if not call.is_write:
            return await ask()
        process = self._operator.starts
        async with self._one:
            if process != self._operator.starts:
                raise ConnectionBroken  # it died while this waited
            answer = await ask()
            self._count += answer.ok
            if answer.ok and self._chosen(self._count):
                self._operator.end()
                self._operator.start()
                raise ConnectionBroken
            return answer


class LateWrites:
    """Kills the operator while some of its writes are on their way: they arrive when another has begun to work."""

    def __init__(self, operator: OperatorProcess, chosen: Chosen) -> None:
        self._operator, self._chosen = operator, chosen
        self._count = 0
        self._late = set[asyncio.Task[None]]()

    async def __call__(self, call: Call, ask: Ask) -> Answer:
        self._count += call.is_write
        if not (call.is_write and self._chosen(self._count)):
            return await ask()
        self._operator.end()
        self._operator.start()
        late = asyncio.create_task(self._arrive(ask, self._count + LATE_WRITES))
        self._late.add(late)
        late.add_done_callback(self._late.discard)
        raise ConnectionBroken

    async def _arrive(self, ask: Ask, count: int) -> None:
        """After some writes of the other operator, or when it has nothing to write."""
        for _ in range(LATE_LOOKS):
            if self._count >= count:
                break
            await asyncio.sleep(0.1)
        await ask()


def refuse(
    chosen: Chosen, code: int, reason: str, of: Concerned = lambda _: True, again_after: int | None = None
) -> Fault:
    """Some calls are answered with an error, and change nothing; `again_after`: seconds that are to be waited."""

    async def instead(_: Ask) -> Answer:
        return Answer.refusal(code, reason, {} if again_after is None else {"Retry-After": str(again_after)})

    return _of_some(chosen, instead, of)


def lose_answers(chosen: Chosen) -> Fault:
    """The connection breaks after the API server has done what it was asked."""

    async def lose(ask: Ask) -> Answer:
        await ask()
        raise ConnectionBroken

    return _of_some(chosen, lose)


def stay_silent(chosen: Chosen) -> Fault:
    """The connection stays open, and no answer comes."""

    async def wait(_: Ask) -> Answer:
        await asyncio.Event().wait()
        raise AssertionError("nobody sets it")

    return _of_some(chosen, wait)


def _of_some(chosen: Chosen, instead: Callable[[Ask], Awaitable[Answer]], of: Concerned = lambda _: True) -> Fault:
    numbers = itertools.count(1)

    async def fault(call: Call, ask: Ask) -> Answer:
        return await (instead(ask) if of(call) and chosen(next(numbers)) else ask())

    return fault


class StaleLists:
    """Each GET is answered with what it was the time before."""

    def __init__(self) -> None:
        self._before: dict[tuple[str, str], Answer] = {}

    async def __call__(self, call: Call, ask: Ask) -> Answer:
        answer = await ask()
        if call.method != "GET" or not answer.ok:
            return answer
        key = call.path, str(sorted(call.query.items()))
        self._before[key], before = answer, self._before.get(key, answer)
        return before


def drop_events(chosen: Chosen) -> EventFault:
    """The operator misses some events."""
    numbers = itertools.count(1)

    async def fault(_: Call, event: Object) -> Object | None:
        return None if chosen(next(numbers)) else event

    return fault


def delay_events(chosen: Chosen, seconds: float) -> EventFault:
    """Some events, and those after them, come later."""
    numbers = itertools.count(1)

    async def fault(_: Call, event: Object) -> Object | None:
        if chosen(next(numbers)):
            await asyncio.sleep(seconds)
        return event

    return fault


def expire_watches(chosen: Chosen) -> EventFault:
    """Replace some events with a notice that the watch must restart with a list."""
    numbers = itertools.count(1)

    async def fault(_: Call, event: Object) -> Object | None:
        return {"type": "ERROR", "object": EXPIRED} if chosen(next(numbers)) else event

    return fault
