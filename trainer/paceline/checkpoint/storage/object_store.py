"""An object store client with retries, timeouts and readable errors.

Credentials come from the environment or the machine's own account, never from a manifest. The library renews them.

obstore is one small package for three stores, and has the conditional puts that fsspec's common interface lacks.
"""

import logging
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import timedelta
from functools import cache, partial
from pathlib import Path
from typing import Any, TypeVar

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import from_url

from paceline.checkpoint.storage import daemon_threads, store_errors
from paceline.files.content import Piece
from paceline_core.errors import StoreRefused, StoreUnreachable

TIMEOUT_SECONDS = 120.0  # How long to retry a store that is unreachable or temporarily unavailable.
MAX_RENEWED = 3  # The most retry periods per operation; see STABLE_SECONDS.
STABLE_SECONDS = 120.0  # An attempt that ran this long made progress, so its failure starts a new retry period.
PAUSE_SECONDS = 3.0
REQUEST_SECONDS = 60.0  # Timeout of one request, which carries at most one chunk.
LIBRARY_SECONDS = 10.0  # How long the library retries a request itself before it reports the error.
PIECE = 8 << 20  # Bytes per request.
STEP_BYTES = 256 << 10  # A download advances if a request brings this much.
LEAST_PIECE = 5 << 20  # The smallest part that S3 accepts.
CONCURRENT_PIECES = 4  # Chunks in memory during an upload or download.
MAX_PIECES = 9_000  # Per file. S3 allows 10,000.
ENDPOINTS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT", "AZURE_STORAGE_ENDPOINT")
ENDPOINT = re.compile(r"https?://[\w.:\[\]-]+(/[^\s?#]*)?")
PREFIXES = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}
# The library reads these from variables such as AWS_PROXY_URL only if it is given no client options at all.
CLIENT_OPTIONS = ("allow_http", "proxy_url", "proxy_ca_certificate", "proxy_excludes", "connect_timeout")
log = logging.getLogger("paceline")
T = TypeVar("T")


class ObjectStore:
    """A thread-safe client for one bucket, such as `s3://NAME`. Keys are paths in the bucket.

    Every method can raise StoreRefused, or StoreUnreachable after retrying for `timeout` seconds.
    """

    def __init__(self, url: str, timeout: float = TIMEOUT_SECONDS) -> None:
        self._url = url
        self._timeout = timeout
        self._scheme = url.partition(":")[0]
        self._store: Any = _opened(url)

    def send(self, key: str, path: Path) -> None:
        """Upload a file atomically."""
        piece = max(PIECE, -(-path.stat().st_size // MAX_PIECES))
        self._do(
            key,
            lambda: obstore.put(self._store, key, path, chunk_size=piece, max_concurrency=CONCURRENT_PIECES),
        )

    def stream(
        self, key: str, pieces: Callable[[], Iterable[Piece]], size: int, connections: int = CONCURRENT_PIECES
    ) -> None:
        """Upload at most `size` bytes atomically. Each try calls `pieces` again.

        A try that timed out is repeated with fewer connections, so that each part gets through a slow link in time.
        """
        if size <= PIECE:
            self._do(key, lambda: obstore.put(self._store, key, b"".join(pieces()), use_multipart=False))
            return
        piece = max(LEAST_PIECE, -(-size // MAX_PIECES))

        def put() -> None:
            nonlocal connections
            began = time.monotonic()
            try:
                obstore.put(self._store, key, iter(pieces()), chunk_size=piece, max_concurrency=connections)
            except BaseError as error:
                if store_errors.has_timed_out(str(error)) and time.monotonic() - began >= REQUEST_SECONDS:
                    connections = max(1, connections // 8)
                raise

        self._do(key, put)

    def copy(self, source: str, target: str) -> None:
        """Copy an object inside the store. Raises FileNotFoundError if it is gone."""
        self._do(target, lambda: obstore.copy(self._store, source, target))

    def create(self, key: str, data: bytes) -> bool:
        """Create an object unless it exists. Return False if it exists."""
        try:
            self._do(key, lambda: obstore.put(self._store, key, data, mode="create", use_multipart=False))
        except AlreadyExistsError:
            return False
        return True

    def read(self, key: str, most: int) -> bytes | None:
        """Return an object's bytes, or None if it does not exist. Raises ValueError if it exceeds `most` bytes."""

        def get() -> bytes:  # In one request, because the object may be replaced between two.
            response = obstore.get(self._store, key)
            if (size := response.meta["size"]) > most:
                raise ValueError(f"has {size} bytes, more than {most}")
            return bytes(response.bytes())

        try:
            return self._do(key, get)
        except FileNotFoundError:
            return None

    def size(self, key: str) -> int | None:
        """Return an object's size in bytes, or None if it does not exist."""
        try:
            return int(self._do(key, lambda: obstore.head(self._store, key))["size"])
        except FileNotFoundError:
            return None

    def pieces(self, key: str, size: int, piece: int, connections: int = CONCURRENT_PIECES) -> Iterator[bytes]:
        """Yield an object's bytes in chunks, prefetching the next ones. Raises FileNotFoundError if it is gone."""
        ranges = ((start, min(start + piece, size)) for start in range(0, size, piece))
        for received in daemon_threads.map_ahead(lambda bounds: self._range(key, *bounds), ranges, connections):
            yield from received

    def _range(self, key: str, start: int, end: int) -> list[bytes]:
        """Download a range. A request that fails after some bytes is continued, and does not count as a failure."""
        received: list[bytes] = []

        def get() -> None:
            nonlocal start
            while start < end:
                before = start
                try:
                    for data in obstore.get(self._store, key, options={"range": (start, end)}).stream(STEP_BYTES):
                        received.append(bytes(data))
                        start += len(data)
                    return
                except BaseError as error:
                    if store_errors.is_past_the_end(error):  # The caller notices that the object is too short.
                        return
                    if start == before:
                        raise

        self._do(key, get)
        return received

    def sizes(self, prefix: str) -> Mapping[str, int]:
        """Return the size in bytes of every object under a prefix, by key."""
        pages = partial(obstore.list, self._store, prefix=prefix, chunk_size=1000)
        return self._do(prefix, lambda: {str(entry["path"]): int(entry["size"]) for page in pages() for entry in page})

    def children(self, prefix: str) -> list[str]:
        """Return the names of the objects and folders directly under a prefix."""
        listed = self._do(prefix, lambda: obstore.list_with_delimiter(self._store, prefix=prefix))
        keys = (*listed["common_prefixes"], *(entry["path"] for entry in listed["objects"]))
        return [key.rpartition("/")[2] for key in keys]

    def remove(self, keys: list[str]) -> None:
        """Remove objects, ignoring those that are already gone."""
        try:
            if keys:
                self._do(keys[0], lambda: obstore.delete(self._store, keys))
        # GCS and Azure raise this for a missing object. Other keys may have been skipped, so remove each separately.
        except FileNotFoundError:
            for key in keys if len(keys) > 1 else ():
                self.remove([key])

    def _do(self, key: str, request: Callable[[], T]) -> T:
        """Run a request with retries. FileNotFoundError and AlreadyExistsError are passed on to the caller."""
        where = f"{self._url}/{key}"
        deadline = 0.0
        renewed = 0
        while True:
            began = time.monotonic()
            try:
                return daemon_threads.interruptible(request)
            except AlreadyExistsError:
                raise
            except (BaseError, FileNotFoundError) as error:
                if (reason := store_errors.refused(error, self._scheme)) is not None:
                    raise StoreRefused(f"{where}: {reason}") from error
                if isinstance(error, FileNotFoundError):
                    raise
                if not deadline or (time.monotonic() - began > STABLE_SECONDS and renewed < MAX_RENEWED):
                    deadline = time.monotonic() + self._timeout
                    renewed = renewed + 1
                remaining = deadline - time.monotonic()
                reason = store_errors.failed(error, self._scheme)
                if remaining <= 0:
                    raise StoreUnreachable(f"{where}: the store {reason}") from error
                log.warning("%s: the store %s; retrying for up to %.0f s", where, reason, remaining)
                time.sleep(min(PAUSE_SECONDS, remaining))


@cache
def _opened(url: str) -> Any:
    endpoints = {name: value for name in ENDPOINTS if (value := os.environ.get(name))}
    for name, value in endpoints.items():
        if not ENDPOINT.fullmatch(value):
            raise StoreRefused(f"{url}: {name} is {value!r}: use https://HOST:PORT or http://HOST:PORT")
    scheme = url.partition(":")[0]
    options: Any = {name: text for name in CLIENT_OPTIONS if (text := os.environ.get(PREFIXES[scheme] + name.upper()))}
    options["timeout"] = timedelta(seconds=REQUEST_SECONDS)
    if any(value.startswith("http://") for value in endpoints.values()):
        options["allow_http"] = True
    try:
        return from_url(
            url,
            client_options=options,
            retry_config={"retry_timeout": timedelta(seconds=LIBRARY_SECONDS)},
        )
    except (BaseError, ValueError) as error:
        reason = str(error).splitlines()[0]
        raise StoreRefused(f"{url}: {reason}: set {store_errors.ENVIRONMENT[scheme]}") from error
