"""Runs trainings side by side, each with its own namespace, operator and proxy."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from tests.control_plane.admin import Admin
from tests.control_plane.control_plane import ControlPlane
from tests.control_plane.kubelet import Kubelet
from tests.control_plane.operator_process import OperatorProcess
from tests.control_plane.proxy import Proxy

AT_ONCE = 6
T = TypeVar("T")


@dataclass(frozen=True)
class Operated:
    """A namespace that an operator looks after through a proxy."""

    namespace: str
    admin: Admin
    kubelet: Kubelet
    proxy: Proxy
    operator: OperatorProcess


class Nodes:
    """A control plane with simulated nodes, on which namespaces are operated."""

    def __init__(self, plane: ControlPlane, admin: Admin, kubelet: Kubelet, folder: Path) -> None:
        self.plane, self.admin, self.kubelet, self._folder = plane, admin, kubelet, folder

    @asynccontextmanager
    async def operated(self, name: str, **settings: str) -> AsyncIterator[Operated]:
        """A new namespace with an operator that sees it alone; that must not end by itself."""
        namespace = f"{name}-{secrets.token_hex(3)}"
        await self.admin.create("/api/v1/namespaces", {"metadata": {"name": namespace}})
        proxy, file = Proxy(self.plane), self._folder / namespace
        async with proxy.serving():
            self.plane.write_kubeconfig(file.with_suffix(".kubeconfig"), proxy.url)
            operator = OperatorProcess(
                file.with_suffix(".kubeconfig"), file.with_suffix(".log"), WATCH=namespace, **settings
            )
            operator.start()
            try:
                yield Operated(namespace, self.admin, self.kubelet, proxy, operator)
                assert operator.exit_code is None, f"the operator has ended:\n{operator.log}"
            except AssertionError as error:
                error.add_note("\n".join(operator.log.splitlines()[-30:]))
                raise
            finally:
                operator.end()


@asynccontextmanager
async def nodes(plane: ControlPlane, folder: Path) -> AsyncIterator[Nodes]:
    """Nodes on which pods run, until the end of the block."""
    async with plane.admin() as admin:
        kubelet = Kubelet(admin)
        running, block = asyncio.create_task(kubelet.run()), asyncio.current_task()
        running.add_done_callback(lambda _: running.cancelled() or (block and block.cancel()))  # or it waits in vain
        try:
            yield Nodes(plane, admin, kubelet, folder)
        finally:
            running.cancel()
            with suppress(asyncio.CancelledError):
                await running


async def beside(work: Mapping[str, Callable[[], Awaitable[T]]], at_once: int = AT_ONCE) -> dict[str, T]:
    """Run them a few at a time, and return their results. Raises an ExceptionGroup of all failures, by name."""
    limit, wrong = asyncio.Semaphore(at_once), list[Exception]()

    async def one(name: str, what: Callable[[], Awaitable[T]]) -> tuple[str, T] | None:
        async with limit:
            try:
                return name, await what()
            except Exception as error:
                error.add_note(f"in {name}")
                wrong.append(error)
                return None

    done = await asyncio.gather(*(one(name, what) for name, what in work.items()))
    if wrong:
        raise ExceptionGroup(f"{len(wrong)} of {len(work)}", wrong)
    return dict(result for result in done if result is not None)
