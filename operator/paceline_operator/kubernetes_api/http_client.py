"""HTTP with the API server: a call, a list in pages, a watch.

They go through the Kubernetes client's lowest layer. Its typed methods check bodies against models of their own, which
refuse what the API server takes: a limit written as a number, or a field of a newer Kubernetes in a pod template.
"""

import asyncio
import json
import math
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from types import MappingProxyType
from typing import Any

import aiohttp
from kubernetes.aio import client

from paceline_operator.kubernetes_api import partial_objects
from paceline_operator.kubernetes_api.api_errors import BAD_REQUEST, BUSY, CallFailed, failure
from paceline_operator.kubernetes_api.partial_objects import Read
from paceline_operator.observability.metrics import Metrics

Object = dict[str, Any]
JSON = "application/json"
NO_QUERY: Mapping[str, str] = MappingProxyType({})
PAGE_BYTES = 4 << 20  # of more than one object: a pod takes some 10 kB, and may take a thousand times that
WATCH_SECONDS, CONNECT_SECONDS = 300, 10  # after the former a watch is begun anew
SILENT_SECONDS = 70.0  # in which a bookmark comes through a watch that lives: kube-apiserver sends one each minute
CALL_SECONDS = 30.0
TRIES, LONGEST_PAUSE_SECONDS = 4, 10.0  # of a call that the API server has no time for


class _TooLong(Exception):
    """An answer was not read to its end."""


class HttpClient:
    """Plain objects in and out. Raises CallFailed, and what aiohttp does."""

    def __init__(self, api: client.ApiClient, metrics: Metrics, may_write: Callable[[], bool]) -> None:
        self._api, self._metrics, self._may_write = api, metrics, may_write

    async def call(
        self,
        method: str,
        path: str,
        query: Mapping[str, str] = NO_QUERY,
        body: Object | None = None,
        read: Read = json.loads,
    ) -> Object:
        """One call; it is made again where the API server says when (Retry-After)."""
        return _object(await self._answer(method, *await self._request(method, path, query), body), read)

    async def pages(
        self, path: str, query: Mapping[str, str], most: int, accept: str = JSON, read: Read = partial_objects.page
    ) -> AsyncGenerator[tuple[list[Object], str]]:
        """A list, so many objects at a time, and fewer where they are large; with each page the list's version."""
        limit, more = most, dict[str, str]()
        while True:
            request = await self._request("GET", path, {**query, **more, "limit": str(limit)}, accept)
            try:
                answer = await self._answer("GET", *request, most_bytes=PAGE_BYTES if limit > 1 else math.inf)
            except _TooLong:
                limit = max(1, limit // 8)
                continue
            page = _object(answer, read)
            yield page["items"] or [], page["metadata"]["resourceVersion"]
            if not page["metadata"].get("continue"):
                return
            more["continue"] = page["metadata"]["continue"]
            limit = min(most, max(1, limit * PAGE_BYTES // (2 * len(answer))))

    async def watch(self, path: str, query: Mapping[str, str], version: str) -> AsyncIterator[Object]:
        """The events after this version, with partial objects, until the API server has said enough."""
        how = {"watch": "true", "allowWatchBookmarks": "true", "timeoutSeconds": str(WATCH_SECONDS)}
        limit = aiohttp.ClientTimeout(
            total=WATCH_SECONDS + CALL_SECONDS, sock_connect=CONNECT_SECONDS, sock_read=SILENT_SECONDS
        )
        url, headers = await self._request("GET", path, {**query, **how, "resourceVersion": version})
        response: Any = (await self._api.call_api("GET", url, headers, _request_timeout=limit)).response
        async with response:
            if response.status >= BAD_REQUEST:
                raise failure(response.status, await response.read())
            async for line in _lines(response.content):
                event = partial_objects.event(line)
                if event["type"] == "ERROR":
                    raise failure(event["object"].get("code", 0), json.dumps(event["object"]).encode())
                yield event

    async def _request(
        self, method: str, path: str, query: Mapping[str, str], accept: str = JSON
    ) -> tuple[str, dict[str, str]]:
        """The URL of a call, and its headers with who asks. Without a body: the client would copy it."""
        _, url, headers, _, _ = await self._api.param_serialize(
            method, path, query_params=list(query.items()), header_params={"Accept": accept},
            auth_settings=["BearerToken"],
        )  # fmt: skip
        return url, headers

    async def _answer(
        self, method: str, url: str, headers: dict[str, str], body: Object | None = None, most_bytes: float = math.inf
    ) -> bytes:
        for left in reversed(range(TRIES)):
            if method != "GET" and not self._may_write():
                raise CallFailed(0, "this operator does not hold the lease any more, and writes nothing")
            try:
                response: Any = (await self._api.call_api(method, url, headers, body, None, CALL_SECONDS)).response
                async with response:
                    answer = await _whole(response.content, most_bytes)
            except (aiohttp.ClientError, OSError):  # also when it takes too long
                self._metrics.api_error("none")
                raise
            if response.status < BAD_REQUEST:
                break
            self._metrics.api_error(str(response.status))
            pause = _pause(response)
            if pause is None or not left:
                raise failure(response.status, answer)
            await asyncio.sleep(pause)
        return answer


def _object(answer: bytes, read: Read) -> Object:
    try:
        return dict(read(answer))
    except (ValueError, TypeError) as error:
        raise CallFailed(0, f"the answer is not an object: {error}") from error


async def _whole(content: aiohttp.StreamReader, most_bytes: float) -> bytes:
    parts, size = list[bytes](), 0
    while part := await content.readany():
        parts.append(part)
        if (size := size + len(part)) > most_bytes:
            raise _TooLong
    return b"".join(parts)


async def _lines(content: aiohttp.StreamReader) -> AsyncIterator[bytes]:
    """However long: aiohttp gives up on one of 4 MiB, which a single pod can fill."""
    begun = bytearray()
    async for part in content.iter_any():
        *ends, rest = part.split(b"\n")
        for end in ends:
            yield bytes(begun + end)
            begun.clear()
        begun += rest


def _pause(response: Any) -> float | None:
    """Seconds for which an API server that has no time wants to be left alone (Retry-After); None: it did not say."""
    said = response.headers.get("Retry-After", "")
    return min(float(said), LONGEST_PAUSE_SECONDS) if response.status in BUSY and said.isdecimal() else None
