"""Many calls for one training, a few at a time: others have their turn meanwhile."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from paceline_operator.kubernetes_api.api_errors import TEMPORARY_ERRORS, Conflict, ObjectRefused

AT_ONCE = 16  # more only wait in the API server, and each call of another training waits behind them
T = TypeVar("T")
R = TypeVar("R")


async def for_each(
    items: Sequence[T], call: Callable[[T], Awaitable[R]], stops: bool = False
) -> tuple[list[R], Exception | None]:
    """Give the answers, in any order, and what went wrong with the first item of which something did.

    So a message does not change with who was answered first. `stops`: begin no further call then.
    """
    waiting, answers, problems = iter(enumerate(items)), list[R](), dict[int, Exception]()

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
