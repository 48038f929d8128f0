"""Keep frozen weights in files of their own, which are written once and linked into each later checkpoint.

A file's bytes follow from its tensors alone. So a resume can hash the weights that the script has loaded, and need not
open a file that has the same checksum.

Large weights that have not changed since paceline.distribute() are streamed from the model, without a copy. The bytes
that are written must have the fingerprint from the checkpoint's instant, which also reveals a change that was undone.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import torch

from paceline.base.parameters import checksums
from paceline.base.storage import daemon_threads
from paceline.training.checkpoint.manifest import FROZEN, StoredFile
from paceline.training.checkpoint.part_report import FROZEN_CHANGED
from paceline.training.checkpoint.progress import ProgressReporter
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.storage.location import Advance, CheckpointLocation
from paceline.training.model import tensor_files
from paceline.training.model.signature import Signature
from paceline.training.model.weight_checksum import fingerprinted_pieces, fingerprints

FILE_BYTES = 256 << 20  # A changed tensor rewrites its file, and S3 copies at most 5 GB in one request.
LARGE_BUFFER = 1 << 20  # A buffer of this many bytes is usually constant: a mask, or quantized weights.
COPIED_BYTES = 64 << 20  # Frozen weights up to this size are copied, so that training need not wait for storage.
THREADS = 4
Tensors = Mapping[str, torch.Tensor]


class Fingerprint(NamedTuple):
    """A hash of a frozen-weights file's header and tensors, which changes if any bit of the file does."""

    header: object
    sums: dict[str, list[int]]


class StoredFrozenFile(NamedTuple):
    """The location of the newest stored copy of a frozen-weights file, and the fingerprint of its tensors."""

    fingerprint: Fingerprint
    location: CheckpointLocation
    file: StoredFile


@dataclass(frozen=True, eq=False)
class FrozenFile:
    """The tensors of one frozen-weights file, by their keys in that file."""

    name: str
    tensors: Tensors
    metadata: Mapping[str, str] = field(default_factory=dict)

    def fingerprint(self) -> Fingerprint:
        """Compute the fingerprint on the tensors' device."""
        layout = [(key, each.shape, each.dtype) for key, each in self.tensors.items()]
        return Fingerprint((layout, self.metadata), fingerprints(self.tensors))

    def checksums(self) -> set[tuple[str, int]]:
        """Return each key with its tensor's checksum, which is faster than a fingerprint, but misses some changes."""
        return set(zip(self.tensors, checksums([*self.tensors.values()]).tolist(), strict=True))


@dataclass
class FrozenPart:
    """One frozen-weights file of a checkpoint in progress."""

    name: str
    tensors: Tensors
    metadata: Mapping[str, str]
    fingerprint: Fingerprint
    is_live: bool  # The tensors are the model's own, and not copies.
    known: dict[str, StoredFrozenFile]
    on_change: Callable[[], None]

    @property
    def nbytes(self) -> int:
        """Return the size of the file."""
        return tensor_files.content(self.tensors, self.metadata).nbytes

    def earlier(self) -> StoredFrozenFile | None:
        """Return the stored file with the same values, if there is one."""
        stored = self.known.get(self.name)
        return stored if stored is not None and stored.fingerprint == self.fingerprint else None

    def detach(self, copy: Callable[[torch.Tensor], torch.Tensor]) -> None:
        """Replace the model's tensors with copies. Another thread may be writing them."""
        self.tensors = {key: copy(tensor) for key, tensor in self.tensors.items()}
        self.is_live = False

    def link(self, where: CheckpointLocation) -> StoredFile | None:
        """Link the earlier copy into a checkpoint, or return None if there is none to link."""
        earlier = self.earlier()
        if earlier is None or not (earlier.location == where or where.link(earlier.location, earlier.file)):
            return None
        self.known[self.name] = earlier._replace(location=where)
        return earlier.file

    def write(self, where: CheckpointLocation, progress: ProgressReporter) -> StoredFile:
        """Write the file. Raises a storage error, or ValueError if live tensors have changed meanwhile."""
        written: dict[str, list[int]] = {}
        was_live = self.is_live

        def read(key: str) -> Iterator[memoryview]:
            written[key] = []  # A retried upload reads the tensor again.
            return fingerprinted_pieces(self.tensors[key], written[key])

        self.known.pop(self.name, None)
        content = tensor_files.content(self.tensors, self.metadata, read if was_live else None)
        file = where.write(self.name, content, progress.advance)
        if was_live and written != self.fingerprint.sums:
            self.on_change()
            raise ValueError(FROZEN_CHANGED)
        self.known[self.name] = StoredFrozenFile(self.fingerprint, where, file)
        return file


class FrozenFiles:
    """One writer's record of its stored files. The writer's thread updates it, through the parts that it is given."""

    def __init__(self) -> None:
        self._known: dict[str, StoredFrozenFile] = {}
        self._initial: set[tuple[str, int]] = set()  # The checksums of the tensors that may be streamed.

    def watch(self, files: Sequence[FrozenFile]) -> None:
        """Record checksums of large frozen weights before training, to tell constant weights from a moving average."""
        if sum(tensor.nbytes for file in files for tensor in file.tensors.values()) > COPIED_BYTES:
            with suppress(TypeError, RuntimeError):  # A tensor that cannot be read fails the save, not the training.
                self._initial.update(*(file.checksums() for file in files))

    def take(self, file: FrozenFile, copy: Callable[[torch.Tensor], torch.Tensor]) -> FrozenPart:
        """Return the `FrozenPart` that saves a file in a checkpoint.

        The tensors are copied, unless an earlier file can be linked or they can be written without a copy.
        """
        tensors = {key: tensor.detach() for key, tensor in file.tensors.items()}
        part = FrozenPart(file.name, tensors, file.metadata, file.fingerprint(), True, self._known, self._initial.clear)
        if part.earlier() or (file.name not in self._known and self._initial and file.checksums() <= self._initial):
            return part
        part.detach(copy)
        return part

    def retake(self, part: FrozenPart, newer: Tensors, copy: Callable[[torch.Tensor], torch.Tensor]) -> FrozenPart:
        """Return `part` rebuilt with the `newer` values of its tensors, or unchanged if none of them is in `newer`."""
        if newer.keys().isdisjoint(part.tensors):
            return part
        return self.take(FrozenFile(part.name, {key: newer.get(key, each) for key, each in part.tensors.items()}), copy)

    @contextmanager
    def restoring(
        self, files: Sequence[FrozenFile], restored: Restored, progress: ProgressReporter
    ) -> Iterator[list[FrozenFile]]:
        """Yield the files whose tensors already have the checkpoint's values. The caller loads the others.

        The next save links every file that then equals the checkpoint's, instead of writing it.
        """
        different = self._compare(files, restored, progress.advance)
        yield [file for file in files if file not in different]
        self._compare(different, restored, lambda _: progress.advance(0))

    def _compare(self, files: Sequence[FrozenFile], restored: Restored, advance: Advance) -> list[FrozenFile]:
        """Record the files that equal the checkpoint's, and return the others."""

        def is_same(file: FrozenFile) -> bool:
            stored = restored.stored.get(file.name)
            content = tensor_files.content(file.tensors, file.metadata)
            if stored is None or stored.nbytes != content.nbytes:
                return False
            digest = hashlib.sha256()
            for piece in content.pieces():
                digest.update(piece)
            return digest.hexdigest() == stored.sha256

        different = []
        for file, same in zip(files, daemon_threads.map_ahead(is_same, files, THREADS), strict=True):
            if same:
                self._known[file.name] = StoredFrozenFile(
                    file.fingerprint(), restored.place, restored.stored[file.name]
                )
            else:
                different.append(file)
            advance(restored.stored[file.name].nbytes if same else 0)
        return different


def divide(prefix: str, *groups: Tensors) -> list[FrozenFile]:
    """Divide tensors into files. Different groups may change at different times, so they share no file."""
    files: list[dict[str, torch.Tensor]] = []
    for group in groups:
        room = -1
        for key, tensor in group.items():
            if tensor.nbytes > room:
                files.append({})
                room = FILE_BYTES
            files[-1][key] = tensor
            room -= tensor.nbytes
    return [FrozenFile(f"{prefix}{FROZEN}{number}.safetensors", each) for number, each in enumerate(files)]


def of_whole_model(pair: int, signature: Signature, untrained: Tensors, in_optimizer: Tensors) -> list[FrozenFile]:
    """Return the files of a whole model's frozen parameters and large buffers, which the first writer saves."""
    outside = {info.name: untrained[info.name] for info in signature.frozen}
    return divide(
        f"ps-0.{pair}",
        {name: each for name, each in outside.items() if not each.requires_grad},
        {name: each for name, each in outside.items() if each.requires_grad},  # Another optimizer may train these.
        {info.name: untrained[info.name] for info in signature.buffers if info.nbytes >= LARGE_BUFFER},
        in_optimizer,
    )


def without(tensors: Tensors, files: Iterable[FrozenFile]) -> dict[str, torch.Tensor]:
    """Return the tensors that are in none of the files."""
    keys = {key for file in files for key in file.tensors}
    return {key: tensor for key, tensor in tensors.items() if key not in keys}
