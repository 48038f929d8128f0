"""Run many calls for one training with limited concurrency, so that other trainings are not starved."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from paceline_operator.kubernetes_api.api_errors import TEMPORARY_ERRORS, Conflict, ObjectRefused

AT_ONCE = 16  # More would only queue in the API server, ahead of other trainings' calls.
T = TypeVar("T")
R = TypeVar("R")


async def for_each(
    items: Sequence[T], call: Callable[[T], Awaitable[R]], stops: bool = False
) -> tuple[list[R], Exception | None]:
    """Run `call` on each item. Return the results in any order, and the error of the first item that failed.

    "First" is by item order, so that messages do not depend on timing. If `stops` is True, no new call starts after an
    error.
    """
    waiting = iter(enumerate(items))
    answers = list[R]()
    problems = dict[int, Exception]()

    async def call_some() -> None:
        for number, item in waiting:
            try:
                answers.append(await call(item))
            except (ObjectRefused, Conflict, *TEMPORARY_ERRORS) as problem:
                problems[number] = problem
            if problems and stops:
                return

    async with asyncio.TaskGroup() as group:
        for _ in range(min(AT_ONCE, len(items))):
            group.create_task(call_some())
    return answers, problems[min(problems)] if problems else None
