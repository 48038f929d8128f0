"""Simulated entrypoints, which speak the contract of a restart in place but run no processes."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from paceline_core.lifecycle.in_place import RELEASE, Exit, Order, OrderAction, Report
from paceline_operator.objects import labels

TERMINATED = 143


def order_of(pod: dict[str, Any]) -> Order | None:
    return Order.parse(pod["metadata"].get("annotations", {}).get(labels.ORDER, ""))


class Entrypoint:
    """One pod's entrypoint. `released` is called with its exit code when the operator lets it exit."""

    def __init__(self, pod: dict[str, Any], released: Callable[[int], object] = lambda _: None) -> None:
        self.uid = pod["metadata"]["uid"]
        self.report = Report(attempt=int(pod["metadata"]["labels"][labels.ATTEMPT]))
        self._released = released
        self._links = set[asyncio.StreamWriter]()

    def exits(self, code: int, was_ordered: bool = False) -> None:
        self._publish(Report(attempt=self.report.attempt, exit=Exit(code=code, was_ordered=was_ordered)))

    def obey(self, pod: dict[str, Any]) -> None:
        """Carry out the order in this version of its pod."""
        order = order_of(pod)
        assert order is not None
        if self.report.exit is None and (order.action, order.attempt) == (OrderAction.STOP, self.report.attempt):
            self.exits(TERMINATED, was_ordered=True)
        elif order.action is OrderAction.START and order.attempt > self.report.attempt:
            assert self.report.exit is not None, "no attempt starts beside the processes of another"
            self._publish(Report(attempt=order.attempt))

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve a connection that has sent this pod's UID."""
        self._links.add(writer)
        self._publish(self.report)
        with suppress(ConnectionError):
            while line := await reader.readline():
                if line == RELEASE and self.report.exit is not None:
                    self._released(self.report.exit.code)
        self._links.discard(writer)

    def close(self) -> None:
        for writer in self._links:
            writer.close()

    def _publish(self, report: Report) -> None:
        self.report = report
        for writer in self._links:
            writer.write(report.to_text().encode() + b"\n")


class Entrypoints:
    """The entrypoints of some pods, by UID. `handle` serves a connection to any of them."""

    def __init__(self) -> None:
        self.by_uid: dict[str, Entrypoint] = {}

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with suppress(ConnectionError):
                if entrypoint := self.by_uid.get((await reader.readline()).decode().strip()):
                    await entrypoint.serve(reader, writer)
        finally:
            writer.close()
