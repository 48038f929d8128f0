"""The checkpoint that a training resumes from, checked for intact files and a matching model.

It is chosen from a listing, and each process verifies the files that it reads as it loads them. This module does not
need torch.
"""

import json
import logging
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from paceline.base.files.content import Content, Piece, PieceReader
from paceline.training.checkpoint import manifest as checkpoint_manifest
from paceline.training.checkpoint.manifest import DAMAGE_NOTE, FROZEN, Manifest
from paceline.training.checkpoint.part_report import SHARD, shard_name
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.storage.checkpoint_folder import Folder
from paceline.training.checkpoint.storage.location import Advance, CheckpointLocation, ignore, verified
from paceline.training.model.signature import Signature
from paceline_core.errors import CheckpointDamaged, CheckpointSkipped, ModelMismatch, PacelineError
from paceline_core.lifecycle.launch import NEWEST, ProcessSettings

OTHER_KIND = (
    "the checkpoint {place} is of a {saved} model, but this one is {current}; resume with the script that saved it, or "
    "load its weights from `paceline checkpoint export` into a new run"
)
log = logging.getLogger("paceline")


class Restored:
    """A checkpoint opened for reading. Opening raises CheckpointDamaged or CheckpointTooNew.

    Damage in a file raises CheckpointSkipped. `paceline run` remembers which checkpoints are damaged. In a cluster, the
    next attempt chooses the checkpoint again, so with `leaves_note` the damage is recorded in the checkpoint.
    """

    def __init__(
        self,
        place: CheckpointLocation,
        manifest: Manifest | None = None,
        passed_over: Sequence[str] = (),
        warns: bool = True,
        leaves_note: bool = False,
    ) -> None:
        manifest = manifest or place.manifest()
        if manifest is None:
            raise CheckpointDamaged(f"{place}: there is no {checkpoint_manifest.FILE} in it")
        self.place = place
        self.manifest = manifest
        self.passed_over = passed_over
        self.stored = {file.name: file for file in manifest.files}
        self._leaves_note = leaves_note
        self._root: CheckpointLocation | None = None  # The location of the training's other checkpoints.
        self.warns = warns  # Only one of the resuming processes logs warnings.
        # The state for all workers if their number has changed and they were at different data positions.
        self.common_state: bytes | None = None

    @classmethod
    def of(cls, launch: ProcessSettings) -> "Restored | None":
        """Return the checkpoint to resume from, if any. Raises CheckpointDamaged, CheckpointTooNew."""
        if launch.resume is None:
            return None
        if launch.resume != NEWEST:
            restored = cls(lookup.place_of(launch.resume))
            if problems := lookup.problems(restored.place, restored.manifest, reads=False):
                raise CheckpointDamaged("; ".join(problems))
        else:
            root = lookup.root(launch)
            newest = None if root is None else lookup.newest(root, reads=False)
            if newest is None:
                return None
            restored = cls(*newest, leaves_note=True)
            restored._root = root
            for problem in restored.passed_over:
                log.warning("skipping a checkpoint: %s", problem)
        restored.warns = launch.ordinal == 0
        return restored

    def use_common_state(self, state: bytes | None) -> None:
        """Make all workers resume from `state`, instead of from the state that each of them saved."""
        self.common_state = state

    def follow(self, step: int) -> None:
        """Switch to the checkpoint of `step`, if it exists.

        This is needed when shard 0 has skipped a newer checkpoint.
        """
        location = None if self._root is None else lookup.of_step(self._root, step)
        manifest = None if location is None else location.manifest()
        if location is not None and manifest is not None:
            self.place = location
            self.manifest = manifest
            self.stored = {file.name: file for file in manifest.files}

    def worker_state(self, worker: int) -> bytes:
        """Return a worker's saved state, or b"" if it saved none. Raises CheckpointDamaged.

        An added worker gets the last worker's state, because worker 0's script may do extra work, such as peeking at a
        batch.
        """
        if self.common_state is not None:
            return self.common_state
        name = f"worker-{min(worker, max(0, self.manifest.workers - 1))}.state"
        return self.read(name) if name in self.stored else b""

    @property
    def is_sharded(self) -> bool:
        """Return True for the checkpoint of a sharded model."""
        return any(name.startswith(SHARD) for name in self.stored)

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
        is_sharded = self.is_sharded
        names = (shard_name(ordinal, pair) if is_sharded else f"ps-{ordinal}.{pair}" for ordinal in ordinals)
        return [f"{name}.{kind}.safetensors" for name in names]

    def frozen_files(self, pair: int) -> list[str]:
        """Return the names of all files with an optimizer group's frozen weights."""
        return [name for name in self.stored if f".{pair}{FROZEN}" in name]

    def read(self, name: str) -> bytes:
        """Return a verified file's bytes. Raises CheckpointDamaged."""
        return b"".join(self._pieces(name))

    @contextmanager
    def open(self, name: str, advance: Advance = ignore, may_skip: bool = False) -> Iterator[PieceReader]:
        """Open a file for one sequential read. It is verified when the block exits, so do not use its data before then.

        With `may_skip`, the caller either reads to the end or uses none of the data. Raises CheckpointDamaged.
        """
        pieces = self._pieces(name, advance)
        reader = PieceReader(pieces, self.stored[name].nbytes if name in self.stored else 0)
        try:
            yield reader
        except PacelineError:
            raise
        except Exception as error:  # A damaged header can cause any error.
            _drain(pieces)
            if isinstance(error, ValueError | LookupError):
                raise CheckpointDamaged(f"{self.inside(name)}: {error}") from error
            raise
        if not may_skip or reader.position == reader.nbytes:
            _drain(pieces)

    @contextmanager
    def local(self, name: str) -> Iterator[Path]:
        """Yield a local path to a verified file, for random access. Raises CheckpointDamaged or OSError."""
        if isinstance(self.place, Folder):
            _drain(self._pieces(name))
            yield self.place.path / name
            return
        with tempfile.TemporaryDirectory(prefix="paceline-checkpoint-") as folder:
            with Path(folder, name).open("wb") as file:
                file.writelines(self._pieces(name))
            yield Path(folder, name)

    def _pieces(self, name: str, advance: Advance = ignore) -> Iterator[Piece]:
        if name not in self.stored:
            raise CheckpointDamaged(f"{self.inside(name)}: is not listed in the checkpoint's manifest")
        try:
            yield from verified(self.place, self.stored[name], advance)
        except CheckpointDamaged as error:
            raise self.skipped(str(error)) from None

    def skipped(self, problem: str) -> CheckpointDamaged:
        """Mark this checkpoint as damaged so that the next attempt skips it, and return the error to raise."""
        try:
            if self._leaves_note and self.place.manifest() is not None:  # It may have been pruned.
                self.place.write(DAMAGE_NOTE, Content.of(f"{problem}\n".encode()))
        except (OSError, PacelineError) as error:
            if DAMAGE_NOTE not in self.place.sizes():  # Another process may have written it at the same time.
                return CheckpointDamaged(f"{problem}; move that checkpoint away, because it cannot be marked: {error}")
        return CheckpointSkipped(problem)

    def inside(self, name: str) -> str:
        """Return a file's path or URL, for messages."""
        return str(self.place.inside(name))

    def signature(self, pair: int) -> Signature:
        """Return the saved signature of an optimizer group. Raises CheckpointDamaged."""
        name = f"pair-{pair}.json"
        with self.open(name) as file:
            return Signature.from_json(json.loads(file.read(file.nbytes)))


def _drain(pieces: Iterator[Piece]) -> None:
    for _ in pieces:
        pass
