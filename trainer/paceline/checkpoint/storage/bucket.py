"""Checkpoints in an object store. Files are streamed to and from it in parallel requests; the manifest comes last.

The commit is a conditional put of the manifest, which succeeds only if there is none. A crash before it leaves objects
that are not a checkpoint, and a later save removes them.
"""

import math
import os
import re
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from paceline.checkpoint import manifest as checkpoint_manifest
from paceline.checkpoint.manifest import DAMAGE_NOTE, FILE, CheckpointTooNew, Manifest, StoredFile
from paceline.checkpoint.storage.checkpoint_folder import NAME, step_of
from paceline.checkpoint.storage.location import Advance, CheckpointLocation, Tally, ignore
from paceline.checkpoint.storage.object_store import TIMEOUT_SECONDS, ObjectStore
from paceline.files.content import PIECE, Content, Piece
from paceline_core.errors import CheckpointDamaged, StoreRefused, StoreUnreachable

URL = re.compile(r"((?:s3|gs|az)://[A-Za-z0-9][A-Za-z0-9._-]*)(?:/([^?#@]*))?")
CONNECTIONS = 32  # Per file. One connection to S3 carries 85 to 90 MB/s, according to its performance guide.
RANGE_BYTES = 2 << 20  # Per download request. Each connection keeps one in memory.


@dataclass(frozen=True)
class ObjectFolder:
    """A key prefix in an object store that implements `CheckpointLocation`.

    Failed operations raise StoreRefused, or StoreUnreachable after retrying for `timeout` seconds.
    """

    url: str  # Without a trailing slash.
    timeout: float = TIMEOUT_SECONDS

    def __str__(self) -> str:
        return self.url

    @property
    def name(self) -> str:
        """Return the last component of the URL."""
        return self.url.rpartition("/")[2]

    @property
    def absolute(self) -> str:
        """Return the URL."""
        return self.url

    def inside(self, name: str) -> "ObjectFolder":
        """Return the child location with this name."""
        return ObjectFolder(f"{self.url}/{name}", self.timeout)

    def at_once(self) -> "ObjectFolder":
        """Return the same location, set to fail instead of waiting for an unreachable store."""
        return replace(self, timeout=0.0)

    def check_usable(self) -> None:
        """Check the permissions by listing objects, then writing and deleting one."""
        bucket = self._bucket()
        key = self._key(f".paceline-{os.getpid()}-{os.urandom(4).hex()}")
        bucket.children(self._key())
        bucket.create(key, b"Paceline tries whether it may write here.\n")
        bucket.remove([key])

    def complete(self) -> Sequence["ObjectFolder"]:
        """Return the complete checkpoints, newest first, without verifying them."""
        return [self.inside(name) for name, keys in self._steps() if self._key(name, FILE) in keys]

    def unfinished(self) -> Sequence["ObjectFolder"]:
        """Return the step folders without a manifest, which are being written or were abandoned."""
        return [self.inside(name) for name, keys in self._steps() if self._key(name, FILE) not in keys]

    def prune(self, keep: int, newest: float = math.inf) -> None:
        """Remove all but the newest `keep` checkpoints, and older unfinished ones. Ignore steps after `newest`."""
        steps = self._steps()
        bucket = self._bucket()
        checkpoints = [name for name, keys in steps if self._key(name, FILE) in keys and step_of(name) <= newest]
        for name, keys in steps:
            if checkpoints and name not in checkpoints[:keep] and step_of(name) < step_of(checkpoints[0]):
                try:
                    self.inside(name).check_replaceable()
                except CheckpointTooNew:
                    continue
                manifest = self._key(name, FILE)
                # Remove the manifest first, so that a partly removed checkpoint never looks complete.
                bucket.remove([key for key in keys if key == manifest])
                bucket.remove([key for key in keys if key != manifest])

    def check_replaceable(self) -> None:
        """Raise CheckpointTooNew if a newer release saved this checkpoint."""
        # The write that follows reports a refusal.
        with suppress(CheckpointDamaged, StoreRefused):
            self.manifest()

    def begin(self) -> None:
        """Start a save by removing the manifest that an earlier attempt may have left. Raises CheckpointTooNew."""
        self.check_replaceable()
        self._bucket().remove([self._key(FILE), self._key(DAMAGE_NOTE)])

    def write(
        self, name: str, content: Content, advance: Advance = ignore, on_staged: Callable[[], None] | None = None
    ) -> StoredFile:
        """Upload one file. With `on_staged`, it passes through TMPDIR, whose errors raise OSError."""
        if on_staged is None:
            tally = Tally(name, advance)
            self._bucket().stream(self._key(name), lambda: tally.of(content.pieces()), content.nbytes, CONNECTIONS)
            return tally.file
        with tempfile.TemporaryFile() as staged:  # It has no name, so it disappears with a killed process.

            def pieces() -> Iterator[Piece]:
                staged.seek(0)
                return iter(partial(staged.read, PIECE), b"")

            staged.writelines(content.pieces())
            on_staged()
            return self.write(name, Content(content.nbytes, pieces), advance)

    def link(self, source: CheckpointLocation, file: StoredFile) -> bool:
        """Copy another checkpoint's object inside the bucket."""
        if not isinstance(source, ObjectFolder) or split_url(source.url)[0] != split_url(self.url)[0]:
            return False
        try:
            self._bucket().copy(split_url(f"{source}/{file.name}")[1], self._key(file.name))
        except (FileNotFoundError, StoreRefused, StoreUnreachable):  # It may be too large, or the store cannot copy.
            return False
        return self.size(file.name) == file.nbytes

    def upload(self, name: str, path: Path) -> None:
        """Upload an existing file."""
        self._bucket().send(self._key(name), path)

    def download(self, name: str, path: Path) -> bool:
        """Download an object to a file. Return False if it does not exist."""
        size = self.size(name)
        if size is not None:
            with path.open("wb") as target:
                target.writelines(self.pieces(name, size))
        return size is not None

    def size(self, name: str) -> int | None:
        """Return an object's size, or None if it does not exist."""
        return self._bucket().size(self._key(name))

    def pieces(self, name: str, size: int) -> Iterator[bytes]:
        """Yield an object's bytes in pieces. Raises FileNotFoundError if it is gone."""
        return self._bucket().pieces(self._key(name), size, RANGE_BYTES, CONNECTIONS)

    def read(self, name: str, most: int) -> bytes | None:
        """Return an object's bytes, or None if it does not exist. Raises ValueError if it exceeds `most` bytes."""
        return self._bucket().read(self._key(name), most)

    def commit(self, contents: Manifest) -> None:
        """Write the manifest, after checking that every file that it lists exists with the right size."""
        bucket = self._bucket()
        key = self._key(FILE)
        data = contents.to_text().encode()
        sizes = self.sizes()
        for file in contents.files:
            if sizes.get(file.name) != file.nbytes:
                raise StoreRefused(f"{self}/{file.name}: was changed or deleted after it was written: {LOCATION_HINT}")
        # An identical existing manifest means that our put succeeded and only its response was lost.
        if not bucket.create(key, data) and bucket.read(key, len(data)) != data:
            raise StoreRefused(f"{self}: another process has completed this checkpoint: {LOCATION_HINT}")

    def discard(self) -> None:
        """Remove this checkpoint if it is unfinished. Errors are ignored, because a later save removes the rest."""
        try:
            keys = list(self._bucket(timeout=0).sizes(self._key()))
            if self._key(FILE) not in keys:
                self._bucket(timeout=0).remove(keys)
        except (StoreRefused, StoreUnreachable):
            pass

    def manifest(self) -> Manifest | None:
        """Return the manifest, or None if there is none. Raises CheckpointDamaged, CheckpointTooNew."""
        where = f"{self}/{FILE}"
        try:
            data = self.read(FILE, checkpoint_manifest.MAX_BYTES)
        except ValueError as error:
            raise CheckpointDamaged(f"{where}: {error}") from error
        return None if data is None else checkpoint_manifest.parsed(data, where)

    def sizes(self) -> Mapping[str, int]:
        """Return the size of each object, by name."""
        return {key.removeprefix(self._key("")): size for key, size in self._bucket().sizes(self._key()).items()}

    def _steps(self) -> list[tuple[str, list[str]]]:
        """Return the name and object keys of each step folder, newest first."""
        bucket = self._bucket()
        # Listing everything at once would include the results, which can be any number of files.
        names = sorted(filter(NAME.fullmatch, bucket.children(self._key())), key=step_of, reverse=True)
        return [(name, keys) for name in names if (keys := list(bucket.sizes(self._key(name))))]

    def _bucket(self, timeout: float | None = None) -> ObjectStore:
        return ObjectStore(split_url(self.url)[0], self.timeout if timeout is None else timeout)

    def _key(self, *names: str) -> str:
        return "/".join((*filter(None, [split_url(self.url)[1]]), *names))


LOCATION_HINT = "give trainings with the same name different checkpoint locations"


def split_url(url: str) -> tuple[str, str]:
    """Split a URL into the bucket's URL and the key prefix."""
    match = URL.fullmatch(url)
    if match is None:
        raise StoreRefused(
            f"{url}: is not a valid checkpoint URL: use s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX"
        )
    return match[1], match[2] or ""
