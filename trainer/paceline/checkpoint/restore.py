"""The checkpoint that a training resumes from, checked for intact files and a matching model.

Shard 0 or the coordinator verifies every file before training starts. Other processes check the sizes, and verify only
the files that they read. This module does not need torch; paceline/checkpoint/saved_tensors.py loads the tensors.
"""

import json
import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from paceline.checkpoint import manifest as checkpoint_manifest
from paceline.checkpoint.manifest import SHARDED, WITH_SHARDED_OBJECTS, Manifest
from paceline.checkpoint.part_report import shard_name
from paceline.checkpoint.storage import lookup
from paceline.checkpoint.storage.location import CheckpointLocation
from paceline.model.signature import Signature
from paceline_core.errors import CheckpointDamaged, ModelMismatch
from paceline_core.launch import NEWEST, Launch

OTHER_KIND = (
    "the checkpoint {place} is of a {saved} model, but this one is {current}; resume with the script that saved it, or "
    "load its weights from `paceline checkpoint export` into a new run"
)
log = logging.getLogger("paceline")


class Restored:
    """A checkpoint opened for reading. Opening raises CheckpointDamaged or CheckpointTooNew."""

    def __init__(
        self,
        place: CheckpointLocation,
        manifest: Manifest | None = None,
        passed_over: Sequence[str] = (),
        warns: bool = True,
    ) -> None:
        manifest = manifest or place.manifest()
        if manifest is None:
            raise CheckpointDamaged(f"{place}: there is no {checkpoint_manifest.FILE} in it")
        self.place = place
        self.manifest = manifest
        self.passed_over = passed_over
        self._stored = {file.name: file for file in manifest.files}
        self._verified = set[str]()  # The files whose checksums have been verified.
        self._root: CheckpointLocation | None = None  # The location of the training's other checkpoints.
        self.warns = warns  # Only one of the resuming processes logs warnings.
        # The state for all workers if their number has changed and they were at different data positions.
        self.common_state: bytes | None = None

    @classmethod
    def of(cls, launch: Launch) -> "Restored | None":
        """Return the checkpoint to resume from, if any. Raises CheckpointDamaged, CheckpointTooNew."""
        if launch.resume is None:
            return None
        reads = launch.ordinal == 0
        if launch.resume != NEWEST:
            restored = cls(lookup.place_of(launch.resume))
            restored.verify(reads)
        else:
            root = lookup.root(launch)
            newest = None if root is None else lookup.newest(root, reads)
            if newest is None:
                return None
            restored = cls(*newest)
            restored._root = root
            restored._verified = set(restored._stored) if reads else set()
            for problem in restored.passed_over:
                log.warning("skipping a checkpoint: %s", problem)
        restored.warns = launch.ordinal == 0
        return restored

    def use_common_state(self, state: bytes | None) -> None:
        """Have all workers resume from this state instead of their own."""
        self.common_state = state

    def verify(self, reads: bool = True) -> None:
        """Verify every file's checksum, or only its size if `reads` is False. Raises CheckpointDamaged."""
        if problems := self.place.problems(self.manifest, reads):
            raise CheckpointDamaged("; ".join(problems))
        self._verified = set(self._stored) if reads else set()

    def follow(self, step: int) -> None:
        """Switch to this step's checkpoint if it exists. Used when shard 0 skipped the one that looked newest here."""
        location = None if self._root is None else lookup.of_step(self._root, step)
        manifest = None if location is None else location.manifest()
        if location is not None and manifest is not None:
            self.place = location
            self.manifest = manifest
            self._stored = {file.name: file for file in manifest.files}
            self._verified = set()

    def worker_state(self, worker: int) -> bytes:
        """Return a worker's saved state, or b"" if it saved none. Raises CheckpointDamaged.

        An added worker gets the last worker's state, because worker 0's script may do extra work, such as peeking at a
        batch.
        """
        if self.common_state is not None:
            return self.common_state
        name = f"worker-{min(worker, max(0, self.manifest.workers - 1))}.state"
        if name not in self._stored:
            return b""
        with self.local(name) as path:
            try:
                return path.read_bytes()
            except OSError as error:
                raise CheckpointDamaged(f"{self.inside(name)}: cannot be read: {error.strerror}") from error

    @property
    def is_sharded(self) -> bool:
        """Return True for the checkpoint of a sharded model."""
        return self.manifest.format in (SHARDED, WITH_SHARDED_OBJECTS)

    def check_model(self, pair: int, signature: Signature, is_sharded: bool = False) -> None:
        """Raise ModelMismatch if the model or optimizer differs from the saved one. Can raise CheckpointDamaged.

        The optimizer's settings may have different values, such as a learning rate that scales with the number of
        workers. The checkpoint's values take precedence, as with torch's `load_state_dict`.
        """
        if is_sharded != self.is_sharded:
            kinds = ("whole", "sharded")
            raise ModelMismatch(
                OTHER_KIND.format(place=self.place, saved=kinds[self.is_sharded], current=kinds[is_sharded])
            )
        saved = self.signature(pair)
        if difference := saved.difference(signature, ignore_values=True):
            raise ModelMismatch(f"the checkpoint {self.place} is for a different model: {difference}")
        if self.warns and (difference := saved.difference(signature)):
            log.warning("%s: using the checkpoint's settings; to change them, set them in the loop", difference)

    def lacks(self, pair: int) -> bool:
        """Return True, and warn, if the checkpoint lacks this optimizer group. The group then starts fresh."""
        is_new = pair >= len(self.manifest.versions)
        if is_new and self.warns:
            log.warning("the checkpoint %s has no optimizer %d: it keeps its initial state", self.place, pair + 1)
        return is_new

    def version(self, pair: int) -> int:
        """Return an optimizer group's update count, or 0 if the checkpoint lacks the group."""
        versions = self.manifest.versions
        return versions[pair] if pair < len(versions) else 0

    def files(self, pair: int, kind: str) -> list[str]:
        """Return an optimizer group's file names, one per writer. `kind` is `parameters`, `optimizer` or `tables`."""
        ordinals = range(self.manifest.shards)
        names = (shard_name(ordinal, pair) if self.is_sharded else f"ps-{ordinal}.{pair}" for ordinal in ordinals)
        return [f"{name}.{kind}.safetensors" for name in names]

    @contextmanager
    def local(self, name: str, partly: bool = False) -> Iterator[Path]:
        """Yield a local path to a verified file. Raises CheckpointDamaged.

        If `partly` is True, verification is skipped, and the caller must call `check_verified` before it uses any data.
        """
        if name not in self._stored:
            raise CheckpointDamaged(f"{self.inside(name)}: is not listed in the checkpoint's manifest")
        with self.place.local(self._stored[name]) as path:
            if not partly:
                self.check_verified(name, path)
            yield path

    def check_verified(self, name: str, path: Path) -> None:
        """Verify a file's size and checksum unless it is already verified. Raises CheckpointDamaged."""
        if name not in self._verified:
            nbytes = path.stat().st_size
            where = self.inside(name)
            checksum = partial(checkpoint_manifest.sha256, path)
            if problem := checkpoint_manifest.difference(where, self._stored[name], nbytes, checksum):
                raise CheckpointDamaged(problem)
            self._verified.add(name)

    def inside(self, name: str) -> str:
        """Return a file's path or URL, for messages."""
        return str(self.place.inside(name))

    def signature(self, pair: int) -> Signature:
        """Return the saved signature of an optimizer group. Raises CheckpointDamaged."""
        name = f"pair-{pair}.json"
        with self.local(name) as path:
            try:
                return Signature.from_json(json.loads(path.read_text()))
            except (OSError, ValueError) as error:
                raise CheckpointDamaged(f"{self.inside(name)}: {error}") from error
