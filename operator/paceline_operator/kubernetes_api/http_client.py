"""HTTP access to the API server: single calls, paginated lists and watches.

Requests use the Kubernetes client's lowest layer. Its typed methods validate bodies against their own models, which
reject input that the API server accepts: a limit written as a number, or a pod template field from a newer Kubernetes.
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
MERGE_PATCH = "application/merge-patch+json"
NO_QUERY: Mapping[str, str] = MappingProxyType({})
PAGE_BYTES = 4 << 20  # Limit for a page of several objects. A pod is about 10 kB, but can be 1,000 times that.
WATCH_SECONDS = 300  # A watch is reopened after this long.
CONNECT_SECONDS = 10
SILENT_SECONDS = 70.0  # A live watch gets a bookmark within this time: kube-apiserver sends one each minute.
CALL_SECONDS = 30.0
TRIES = 4  # Attempts per call while the API server is busy.
LONGEST_PAUSE_SECONDS = 10.0


class _TooLong(Exception):
    """A response that exceeded the size limit and was not read to its end."""


class HttpClient:
    """An HTTP client that takes and returns plain dicts. Methods raise CallFailed and aiohttp's errors."""

    def __init__(self, api: client.ApiClient, metrics: Metrics, may_write: Callable[[], bool]) -> None:
        self._api = api
        self._metrics = metrics
        self._may_write = may_write

    async def call(
        self,
        method: str,
        path: str,
        query: Mapping[str, str] = NO_QUERY,
        body: Object | None = None,
        read: Read = json.loads,
    ) -> Object:
        """Make one call, retrying it if the API server sends Retry-After."""
        url, headers = await self._request(method, path, query)
        if method == "PATCH":
            headers["Content-Type"] = MERGE_PATCH
        return _object(await self._answer(method, url, headers, body), read)

    async def pages(
        self, path: str, query: Mapping[str, str], most: int, accept: str = JSON, read: Read = partial_objects.page
    ) -> AsyncGenerator[tuple[list[Object], str]]:
        """Yield a list in pages of up to `most` objects (fewer if they are large), each with the list's version."""
        limit = most
        more = dict[str, str]()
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
        """Yield the events after `version`, with partial objects, until the API server closes the watch."""
        options = {"watch": "true", "allowWatchBookmarks": "true", "timeoutSeconds": str(WATCH_SECONDS)}
        limit = aiohttp.ClientTimeout(
            total=WATCH_SECONDS + CALL_SECONDS, sock_connect=CONNECT_SECONDS, sock_read=SILENT_SECONDS
        )
        url, headers = await self._request("GET", path, {**query, **options, "resourceVersion": version})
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
        """Return a call's URL and headers, with credentials. The body is left out because the client would copy it."""
        _, url, headers, _, _ = await self._api.param_serialize(
            method,
            path,
            query_params=list(query.items()),
            header_params={"Accept": accept},
            auth_settings=["BearerToken"],
        )
        return url, headers

    async def _answer(
        self, method: str, url: str, headers: dict[str, str], body: Object | None = None, most_bytes: float = math.inf
    ) -> bytes:
        for left in reversed(range(TRIES)):
            if method != "GET" and not self._may_write():
                raise CallFailed(0, "write refused: this operator no longer holds the lease")
            try:
                response: Any = (await self._api.call_api(method, url, headers, body, None, CALL_SECONDS)).response
                async with response:
                    answer = await _whole(response.content, most_bytes)
            except (aiohttp.ClientError, OSError):  # This includes timeouts.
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
        raise CallFailed(0, f"the response is not a JSON object: {error}") from error


async def _whole(content: aiohttp.StreamReader, most_bytes: float) -> bytes:
    parts = list[bytes]()
    size = 0
    while part := await content.readany():
        parts.append(part)
        if (size := size + len(part)) > most_bytes:
            raise _TooLong
    return b"".join(parts)


async def _lines(content: aiohttp.StreamReader) -> AsyncIterator[bytes]:
    """Yield lines of any length. aiohttp's own reader fails at 4 MiB, which a single pod can reach."""
    pending = bytearray()
    async for part in content.iter_any():
        *ends, rest = part.split(b"\n")
        for end in ends:
            yield bytes(pending + end)
            pending.clear()
        pending += rest


def _pause(response: Any) -> float | None:
    """Return the seconds that a busy API server asks to wait (Retry-After), or None if it does not say."""
    retry_after = response.headers.get("Retry-After", "")
    return (
        min(float(retry_after), LONGEST_PAUSE_SECONDS) if response.status in BUSY and retry_after.isdecimal() else None
    )
