"""A store in a bucket. Files are streamed to and from it in parallel requests.

Credentials come from the environment, an AWS profile or the machine's own account, never from a manifest.

obstore is one small package for three stores, and has the conditional puts that fsspec's common interface lacks.
"""

import os
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from functools import cache, partial
from typing import Any, NamedTuple, TypeVar

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import from_url

from paceline.base.files.content import Piece
from paceline.base.storage import aws_profile, daemon_threads, store_errors
from paceline.base.storage.store import RECORD_BYTES, Store, WrongSize
from paceline_core.errors import SpecError, StoreRefused

URL = re.compile(r"((?:s3|gs|az)://[A-Za-z0-9][A-Za-z0-9._-]*)(?:/([^?#@]*))?")
REQUEST_SECONDS = 60.0  # Timeout of one request, which carries at most one chunk.
LIBRARY_SECONDS = 10.0  # How long the library retries a request itself before it reports the error.
PIECE = 8 << 20  # The largest file that is uploaded in one request.
STEP_BYTES = 256 << 10  # A download advances if a request brings this much.
LEAST_PIECE = 5 << 20  # The smallest part that S3 accepts.
CONNECTIONS = 32  # The most per file. One to S3 carries 85 to 90 MB/s, according to its performance guide.
LARGE_FILE = 512 << 20
MAX_PIECES = 9_000  # Per file. S3 allows 10,000.
ENDPOINTS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT", "AZURE_STORAGE_ENDPOINT")
ENDPOINT = re.compile(r"https?://[\w.:\[\]-]+(/[^\s?#]*)?")
PREFIXES = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}
# The library reads these from variables such as AWS_PROXY_URL only if it is given no client options at all.
CLIENT_OPTIONS = ("allow_http", "proxy_url", "proxy_ca_certificate", "proxy_excludes", "connect_timeout")
T = TypeVar("T")


class TransferLimits(NamedTuple):
    """The limits on moving one file, in bytes: the smallest and largest request, and all that run at once."""

    least: int
    most: int
    memory: int

    def plan(self, size: int) -> tuple[int, int]:
        """Return the bytes per request and the number of connections.

        A large file gets larger requests on fewer connections, because stores limit the rate of requests.
        """
        piece = self.most if size > LARGE_FILE else self.least
        return piece, min(CONNECTIONS, self.memory // piece)


UPLOAD = TransferLimits(LEAST_PIECE, LEAST_PIECE, 20 << 20)
DOWNLOAD = TransferLimits(4 << 20, 4 << 20, 16 << 20)
BULK_UPLOAD = TransferLimits(LEAST_PIECE, 32 << 20, 160 << 20)
BULK_DOWNLOAD = TransferLimits(2 << 20, 16 << 20, 128 << 20)


class ObjectStore(Store):
    """A key prefix in a bucket, such as `s3://NAME/PREFIX`."""

    def __init__(self, url: str, timeout: float | None = None, bulk: bool = False) -> None:
        super().__init__(url, timeout)
        match = URL.fullmatch(url)
        if match is None:
            forms = "s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX"
            raise StoreRefused(f"{url}: is not a valid checkpoint URL: use {forms}")
        self.bucket = match[1]
        self.prefix = f"{match[2] or ''}/".lstrip("/")
        self._upload = BULK_UPLOAD if bulk else UPLOAD
        self._download = BULK_DOWNLOAD if bulk else DOWNLOAD
        self._store: Any = _opened(self.bucket)

    def read(self, path: str, most: int = RECORD_BYTES) -> bytes | None:
        """Return an object's bytes, or None if it is missing."""

        def get(key: str) -> bytes:  # In one request, because the object may be replaced between two.
            response = obstore.get(self._store, key)
            if (size := response.meta["size"]) > most:
                raise SpecError([f"{self.url}/{path}: has {size} bytes, more than {most}"])
            return bytes(response.bytes())

        try:
            return self._do(path, get)
        except FileNotFoundError:
            return None

    def size(self, path: str) -> int | None:
        """Return an object's size, or None if it is missing."""
        try:
            return int(self._do(path, lambda key: obstore.head(self._store, key))["size"])
        except FileNotFoundError:
            return None

    def pieces(self, path: str, size: int) -> Iterator[bytes]:
        """Yield an object in pieces, prefetching the next ones."""
        if size == 0 and self.size(path) != 0:
            raise FileNotFoundError(path)
        piece, connections = self._download.plan(size)
        download = partial(self._range, path, size, piece)
        for received in daemon_threads.map_ahead(download, range(0, size, piece), connections):
            yield from received

    def _range(self, path: str, size: int, piece: int, start: int) -> list[bytes]:
        """Download a range. A request that fails after some bytes is continued, and does not count as a failure."""
        end = min(start + piece, size)
        received: list[bytes] = []

        def get(key: str) -> None:
            nonlocal start
            while start < end:
                before = start
                try:
                    response = obstore.get(self._store, key, options={"range": (start, end)})
                    if response.meta["size"] != size:
                        raise WrongSize(path)
                    for data in response.stream(STEP_BYTES):
                        received.append(bytes(data))
                        start += len(data)
                    return
                except BaseError as error:
                    if store_errors.is_past_the_end(error):
                        raise WrongSize(path) from None
                    if start == before:
                        raise

        self._do(path, get)
        return received

    def put(self, path: str, pieces: Callable[[], Iterable[Piece]], size: int) -> None:
        """Upload an object, in parallel parts if it is large."""
        if size <= PIECE:
            self._do(path, lambda key: obstore.put(self._store, key, b"".join(pieces()), use_multipart=False))
            return
        piece, connections = self._upload.plan(size)

        def upload(key: str) -> None:
            nonlocal piece, connections
            began = time.monotonic()
            part = max(piece, -(-size // MAX_PIECES))
            try:
                obstore.put(self._store, key, iter(pieces()), chunk_size=part, max_concurrency=connections)
            except BaseError as error:
                if store_errors.has_timed_out(str(error)) and time.monotonic() - began >= REQUEST_SECONDS:
                    # Send an eighth as much at once, so that each part gets through a slow link in time.
                    connections = max(1, connections * piece // LEAST_PIECE // 8)
                    piece = LEAST_PIECE
                raise

        self._do(path, upload)

    def commit(self, name: str, data: bytes) -> bool:
        """Create an object with a conditional put."""
        try:
            self._do(name, lambda key: obstore.put(self._store, key, data, mode="create", use_multipart=False))
        except AlreadyExistsError:
            return self.read(name) == data  # If so, our put succeeded and only its response was lost.
        return True

    def remove(self, paths: Sequence[str]) -> None:
        """Remove objects, in bulk where the store allows it."""
        try:
            if paths:
                self._do(paths[0], lambda _: obstore.delete(self._store, [self.prefix + path for path in paths]))
        # GCS and Azure raise this for a missing object. Others may have been skipped, so remove each separately.
        except FileNotFoundError:
            for path in paths if len(paths) > 1 else ():
                self.remove([path])

    def clear(self, first: str | None = None) -> None:
        """Remove all objects under the prefix."""
        self.remove([first] if first else [])
        self.remove(self.walk(""))

    def names(self, folder: str) -> list[str]:
        """Return the names of the objects and prefixes directly under a folder."""
        listed = self._do(folder, lambda key: obstore.list_with_delimiter(self._store, prefix=key))
        keys = (*listed["common_prefixes"], *(entry["path"] for entry in listed["objects"]))
        return [key.rpartition("/")[2] for key in keys]

    def sizes(self, folder: str) -> Mapping[str, int]:
        """Return the size of each object under a folder."""

        def listing(key: str) -> dict[str, int]:
            pages = obstore.list(self._store, prefix=key, chunk_size=1000)
            entries = (entry for page in pages for entry in page if entry["path"] != key)  # Not a folder's marker.
            return {entry["path"].removeprefix(f"{key}/"): entry["size"] for entry in entries}

        return self._do(folder, listing)

    def _copy(self, origin: Store, source: str, target: str) -> bool:
        if not isinstance(origin, ObjectStore) or origin.bucket != self.bucket:
            return False
        self._do(target, partial(obstore.copy, self._store, origin.prefix + source))
        return True

    def _do(self, path: str, request: Callable[[str], T]) -> T:
        """Run a request on a path's key. FileNotFoundError and AlreadyExistsError are passed on to the caller."""
        key = (self.prefix + path).rstrip("/")
        return self._retried(path, lambda: daemon_threads.interruptible(partial(request, key)))

    def _transient(self, where: str, error: Exception) -> str | None:
        if isinstance(error, AlreadyExistsError | WrongSize) or not isinstance(error, BaseError | FileNotFoundError):
            return None
        scheme = self.url.partition(":")[0]
        if (reason := store_errors.refused(error, scheme)) is not None:
            raise StoreRefused(f"{where}: {reason}") from error
        return None if isinstance(error, FileNotFoundError) else f"the store {store_errors.failed(error, scheme)}"


@cache
def _opened(url: str) -> Any:
    endpoints = {name: value for name in ENDPOINTS if (value := os.environ.get(name))}
    for name, value in endpoints.items():
        if not ENDPOINT.fullmatch(value):
            raise StoreRefused(f"{url}: {name} is {value!r}: use https://HOST:PORT or http://HOST:PORT")
    scheme = url.partition(":")[0]
    options: Any = {name: text for name in CLIENT_OPTIONS if (text := os.environ.get(PREFIXES[scheme] + name.upper()))}
    options["timeout"] = timedelta(seconds=REQUEST_SECONDS)
    profile = aws_profile.options(url) if scheme == "s3" else {}
    if any(value.startswith("http://") for value in (*endpoints.values(), profile.get("endpoint", ""))):
        options["allow_http"] = True
    try:
        if ca_file := profile.pop("ca_file", None):
            options["root_certificate"] = ca_file.read_bytes()
        return from_url(
            url,
            client_options=options,
            retry_config={"retry_timeout": timedelta(seconds=LIBRARY_SECONDS)},
            **profile,
        )
    except OSError as error:
        raise StoreRefused(f"{url}: the AWS profile's ca_bundle cannot be read: {error}") from error
    except (BaseError, ValueError) as error:
        reason = str(error).splitlines()[0]
        if scheme == "gs" and (login := re.search(r"unknown variant `(\w+)`", reason)):
            fix = "use a service account's key, or `gcloud auth application-default login` without impersonation"
            raise StoreRefused(
                f"{url}: Google's credentials of the type {login[1]} are not supported: {fix}"
            ) from error
        raise StoreRefused(f"{url}: {reason}: set {store_errors.ENVIRONMENT[scheme]}") from error
