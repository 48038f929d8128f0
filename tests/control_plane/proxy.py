"""A proxy between one operator and the API server, into which a test can inject faults.

A fault is a function that receives a call and its real handler, and may answer differently, late or not at all.
"""

import asyncio
import json
import re
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Self

import aiohttp
from aiohttp import web

from tests.control_plane.admin import LONGEST_LINE, Object
from tests.control_plane.control_plane import TOKEN, ControlPlane

PASSED_ON = ("Content-Type", "Accept", "Retry-After")
BAD_REQUEST = 400
UNTIL_KNOWN = 3  # turns of the event loop, until a runner knows, and can close, a connection that was just accepted


async def close(runner: web.AppRunner) -> None:
    """End a server with all its connections, also one that it has only just accepted."""
    for site in runner.sites:  # asyncio drops, unclosed, what it has accepted for a server that is closed meanwhile
        for listening in getattr(site._server, "sockets", ()):
            asyncio.get_running_loop().remove_reader(listening)
    for _ in range(UNTIL_KNOWN):
        await asyncio.sleep(0)
    await runner.cleanup()


class ConnectionBroken(Exception):
    """Raised by a fault: the operator gets no answer."""


@dataclass(frozen=True)
class Call:
    """One request of the operator."""

    method: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]
    body: bytes

    @property
    def is_write(self) -> bool:
        """Return True if the request may change something."""
        return self.method != "GET" and "dryRun" not in self.query

    @property
    def is_watch(self) -> bool:
        """Return True if the request is a watch."""
        return self.query.get("watch") == "true"

    @cached_property
    def about(self) -> str:
        """For example `POST pods digits-worker-0`."""
        folders = re.sub(r"^/(api|apis/[^/]+)/v[^/]+(/namespaces/[^/]+)?/", "", self.path).split("/")
        sent = json.loads(self.body) if self.body.startswith(b"{") else {}  # a patch may be a list
        name = (sent.get("metadata") or {}).get("name")
        return " ".join([self.method, *folders, *([name] if name and name not in folders else [])])


@dataclass
class Answer:
    """A response from the API server, or from an injected fault."""

    status: int
    body: bytes
    headers: dict[str, str] = field(default_factory=dict)

    @property
    def ok(self) -> bool:
        """Return True if the request succeeded."""
        return self.status < BAD_REQUEST

    @classmethod
    def refusal(cls, code: int, reason: str, headers: Mapping[str, str]) -> Self:
        """A Status object."""
        status = {"kind": "Status", "apiVersion": "v1", "code": code, "reason": reason, "message": f"a test: {reason}"}
        return cls(code, json.dumps(status).encode(), {"Content-Type": "application/json", **headers})


Ask = Callable[[], Awaitable[Answer]]
Fault = Callable[[Call, Ask], Awaitable[Answer]]
EventFault = Callable[[Call, Object], Awaitable[Object | None]]  # None drops the event.


class Proxy:
    """Passes on what it is asked; `faults` are asked first, the first of them before the others."""

    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane
        self.faults: list[Fault] = []
        self.event_faults: list[EventFault] = []
        self.asked = Counter[str]()  # how often for what
        self.writes: list[str] = []  # that the API server has taken
        self.events = 0  # in its watches
        self.port = 0

    @property
    def url(self) -> str:
        """Return the proxy's address."""
        return f"http://127.0.0.1:{self.port}"

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[Self]:
        """Pass on, until the end of the block."""
        connector = aiohttp.TCPConnector(ssl=False, limit=0)
        timeout = aiohttp.ClientTimeout(total=None)
        self._session = aiohttp.ClientSession(
            self._plane.url, connector=connector, timeout=timeout, read_bufsize=LONGEST_LINE
        )
        app = web.Application(client_max_size=LONGEST_LINE)
        app.router.add_route("*", "/{path:.*}", self._handle)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1, handler_cancellation=True)
        await runner.setup()
        site = web.TCPSite(runner, "127.0.0.1", self.port)
        await site.start()
        self.port = runner.addresses[0][1]
        try:
            yield self
        finally:
            await close(runner)
            await self._session.close()

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        headers = {name: request.headers[name] for name in PASSED_ON if name in request.headers}
        call = Call(request.method, request.path, dict(request.query), headers, await request.read())
        if call.is_watch:
            return await self._watch(call, request)
        self.asked[call.about] += 1
        ask: Ask = partial(self._ask, call)
        for fault in reversed(self.faults):
            ask = partial(fault, call, ask)
        try:
            answer = await ask()
        except ConnectionBroken:
            assert request.transport is not None, "it is there until it is broken"
            request.transport.abort()
            return web.Response()
        return web.Response(status=answer.status, body=answer.body, headers=answer.headers)

    async def _ask(self, call: Call) -> Answer:
        async with self._request(call) as response:
            body = await response.read()
            answer = Answer(response.status, body, {k: v for k, v in response.headers.items() if k in PASSED_ON})
        if call.is_write and answer.ok:
            self.writes.append(call.about)
        return answer

    def _request(self, call: Call) -> "aiohttp.client._RequestContextManager":
        headers = {**call.headers, "Authorization": f"Bearer {TOKEN}", "Accept-Encoding": "identity"}
        return self._session.request(call.method, call.path, params=call.query, data=call.body or None, headers=headers)

    async def _watch(self, call: Call, request: web.Request) -> web.StreamResponse:
        """Pass on events, one by one; the connection is broken when that to the API server is."""
        async with self._request(call) as upstream:
            response = web.StreamResponse(status=upstream.status, headers={"Content-Type": "application/json"})
            with suppress(ConnectionResetError):  # the operator has gone
                await response.prepare(request)
                async for line in upstream.content:
                    self.events += 1
                    if not self.event_faults:
                        await response.write(line)
                        continue
                    event: Object | None = json.loads(line)
                    for fault in self.event_faults:
                        event = event and await fault(call, event)
                    if event is not None:
                        await response.write(json.dumps(event).encode() + b"\n")
        return response
