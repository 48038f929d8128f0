"""An administrator's calls to the API server: plain objects in and out."""

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from types import MappingProxyType, TracebackType
from typing import Any, Self

import aiohttp

Object = dict[str, Any]
JSON, MERGE = "application/json", "application/merge-patch+json"
NOTHING: Mapping[str, str] = MappingProxyType({})
TRAININGS = "/apis/paceline.dev/v1alpha1/namespaces/{}/distributedtrainings"
CLOSE_SECONDS = 0.25  # for connections with TLS to be closed, as aiohttp's documentation has it
LONGEST_LINE = 1 << 24  # of a watch: one object


class Refused(Exception):
    """The API server answered with an error."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code


class Admin:
    """To be used in `async with`."""

    def __init__(self, url: str, token: str) -> None:
        self._url, self._token = url, token

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(
            self._url,
            headers={"Authorization": f"Bearer {self._token}"},
            connector=aiohttp.TCPConnector(ssl=False, limit=0),
            read_bufsize=LONGEST_LINE,
        )
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._session.close()
        await asyncio.sleep(CLOSE_SECONDS)

    async def call(
        self, method: str, path: str, body: Object | None = None, kind: str = JSON, query: Mapping[str, str] = NOTHING
    ) -> Object:
        """One call. Raises Refused."""
        headers = {"Content-Type": kind} if body is not None else {}
        data = None if body is None else json.dumps(body)
        async with self._session.request(method, path, data=data, headers=headers, params=query) as response:
            text = await response.text()
            if response.status >= 400:  # of a path that is not served there is no object
                raise Refused(response.status, json.loads(text)["message"] if text.startswith("{") else text)
            return dict(json.loads(text))

    async def text(self, path: str) -> str:
        """Return a plain-text response, such as metrics."""
        async with self._session.get(path) as response:
            return await response.text()

    async def get(self, path: str) -> Object | None:
        """An object; None when there is none."""
        try:
            return await self.call("GET", path)
        except Refused as error:
            if error.code == 404:
                return None
            raise

    async def items(self, path: str, selector: str = "") -> list[Object]:
        """The objects of a list, or those with these labels."""
        return list((await self.call("GET", path, query={"labelSelector": selector}))["items"])

    async def create(self, path: str, body: Object) -> Object:
        """Create an object in this folder."""
        return await self.call("POST", path, body)

    async def change(self, path: str, part: Object) -> Object:
        """Merge this into an object; None removes a field."""
        return await self.call("PATCH", path, part, MERGE)

    async def delete(self, path: str, **options: Any) -> None:
        """Delete an object, if it is there."""
        try:
            await self.call("DELETE", path, options or None)
        except Refused as error:
            if error.code not in (404, 409):
                raise

    async def watch(self, path: str, version: str, accept: str = JSON) -> AsyncIterator[Object]:
        """The events after this version, until the API server ends the watch."""
        query = {"watch": "true", "resourceVersion": version}
        timeout = aiohttp.ClientTimeout(total=None)
        async with self._session.get(path, params=query, headers={"Accept": accept}, timeout=timeout) as response:
            async for line in response.content:
                yield dict(json.loads(line))
