"""Write one process's part of each checkpoint. It is copied between two updates and written in the background.

A parameter server writes its shard, and an all-reduce worker writes its share of the replicated state. The result,
success or failure, is reported to the process that writes the manifest.

torch.distributed.checkpoint does not write the parts. By default it pickles its metadata, so loading can run code. Its
writers also coordinate through collectives, while servers belong to no process group and a ring may lose a member
during a save.
"""

import logging
import queue
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, TypeVar

import torch

from paceline.base import json_text
from paceline.base._torch.tensors import plain
from paceline.base.files.content import Content
from paceline.base.storage import daemon_threads
from paceline.training.checkpoint.frozen_files import FrozenPart
from paceline.training.checkpoint.manifest import StoredFile
from paceline.training.checkpoint.part_report import PartReport
from paceline.training.checkpoint.progress import ProgressReporter
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.storage.checkpoint_folder import reason
from paceline.training.checkpoint.storage.location import CheckpointLocation
from paceline.training.model import optimizer_state, tensor_files
from paceline_core.reporting import finiteness
from paceline_core.updates.buckets import Slice

LARGE_BYTES = 64 << 20  # Tensors of at least this size are copied in parallel.
COPYING = 4  # Threads per parallel copy.
WRITING = 2  # Files that are written at once. One thread hashes each.
LINKING = 8  # Files that are linked at once. An object store takes seconds to copy one.
log = logging.getLogger("paceline")
T = TypeVar("T")


class Writable(Protocol):
    """A copy of one process's share of one optimizer group, ready to be written. `Part` describes the fields."""

    step: int
    pair: int
    pairs: int
    version: int
    signature: Mapping[str, Any] | None
    frozen: Sequence[FrozenPart]
    started: Sequence[Future[StoredFile]]

    def contents(self, ordinal: int) -> dict[str, Content]:
        """Return the contents of the part's files, except the frozen ones, by name.

        Raises ValueError for non-finite weights.
        """


@dataclass
class Part:
    """A snapshot of one process's share of one optimizer group, taken after an update."""

    step: int
    pair: int
    pairs: int  # The number of optimizer groups.
    version: int  # Updates of this optimizer group.
    # Keyed by `parameter:start`. The first process also has the untrained tensors, keyed by name.
    tensors: dict[str, torch.Tensor]
    optimizer: Sequence[tuple[Slice, optimizer_state.State]]
    signature: Mapping[str, Any] | None  # Only the first process has it.
    frozen: Sequence[FrozenPart] = ()
    started: Sequence[Future[StoredFile]] = ()  # Files that another thread is writing.

    def contents(self, ordinal: int) -> dict[str, Content]:
        """Return the files of the parameters and the optimizer."""
        _check_finite(self)
        name = f"ps-{ordinal}.{self.pair}"
        return {
            f"{name}.parameters.safetensors": tensor_files.content(self.tensors),
            f"{name}.optimizer.safetensors": tensor_files.content(optimizer_state.tensors(self.optimizer)),
        }


class PartWriter:
    """The background checkpoint writer of one process.

    `report` receives a report for each step: the files once every optimizer group's part is written, or the error.
    The caller's thread only queues parts. The `checkpoint-part` thread writes them and calls `report`.
    """

    def __init__(self, ordinal: int, root: CheckpointLocation, report: Callable[[PartReport], None]) -> None:
        self._ordinal = ordinal
        self._root = root
        self._report = report
        self._files: dict[int, list[StoredFile]] = {}  # By step, until all optimizer groups are written.
        self._versions: dict[int, dict[int, int]] = {}
        self._progress = ProgressReporter()
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._streamed = threading.Event()
        self._streamed.set()
        self._waited = 0.0
        self._thread = threading.Thread(target=self._run, name="checkpoint-part", daemon=True)
        self._thread.start()

    def write(self, step: int, part: Writable | str) -> None:
        """Queue a part for writing. A string is the reason why the copy failed, and is reported as an error."""
        self._jobs.put(partial(self._write, step, part))

    def stream(self, parts: Sequence[Writable | str], timeout: float | None, spare_bytes: Callable[[], int]) -> None:
        """Write the frozen files that have neither a copy nor a stored version, ahead of the rest of their parts.

        The caller waits, so that its script cannot change them, for example by merging an adapter. All calls together
        wait for `timeout` seconds at most. The rest is then copied if it fits in `spare_bytes`. Otherwise, a change
        before it is written fails the save.
        """
        taken = [part for part in parts if not isinstance(part, str)]
        files = [file for part in taken for file in part.frozen if file.is_live and not file.earlier()]
        if not files:
            return
        if self._streamed.is_set():
            self._streamed.clear()
            self._jobs.put(partial(self._stream, taken[0].step, files))
        began = time.monotonic()
        self._streamed.wait(None if timeout is None else max(0.0, timeout - self._waited))
        self._waited += time.monotonic() - began
        rest = [file for file in files if not file.earlier()]
        if rest and sum(file.nbytes for file in rest) <= spare_bytes():
            for file in rest:
                attempt(partial(file.detach, copy))

    def progress(self, step: int) -> ProgressReporter:
        """Return the `ProgressReporter` that counts the bytes that this process writes for a step's checkpoint."""
        if self._progress.step != step:
            self._progress = ProgressReporter(step, self._report)
        return self._progress

    def close(self) -> None:
        """Finish the queued writes and stop the thread."""
        self._jobs.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            job()
            del job  # Otherwise the copy would stay in memory until the next job arrives.

    def _stream(self, step: int, files: Sequence[FrozenPart]) -> None:
        with suppress(Exception):  # `_write` tries the missing files again, and reports the error.
            _write_files({}, files, lookup.of_step(self._root, step), self.progress(step))
        self._streamed.set()

    def _write(self, step: int, part: Writable | str) -> None:
        try:
            report = self._failed(step, part) if isinstance(part, str) else self._written(part)
        except Exception as error:  # A failed save must not stop the training.
            report = self._failed(step, reason(error))
        self._try_to_report(report)

    def _try_to_report(self, report: PartReport | None) -> None:
        try:
            if report is not None:
                self._report(report)
        except Exception as error:  # A failed save must not stop the training.
            log.warning("could not report a checkpoint part; training continues: %s", error)

    def _written(self, part: Writable) -> PartReport | None:
        files = write_part(part, lookup.of_step(self._root, part.step), self._ordinal, self.progress(part.step))
        self._files.setdefault(part.step, []).extend(files)
        versions = self._versions.setdefault(part.step, {})
        versions[part.pair] = part.version
        if len(versions) < part.pairs:
            return None
        files = self._files.pop(part.step)
        versions = self._versions.pop(part.step)
        in_order = tuple(version for _, version in sorted(versions.items()))
        return PartReport(part.step, in_order, tuple(files))

    def _failed(self, step: int, message: str) -> PartReport:
        self._files.pop(step, None)
        self._versions.pop(step, None)
        return PartReport(step, error=message)


def attempt(copied: Callable[[], T]) -> T | str:
    """Return the result of `copied()`, or the reason why it failed, in which case the checkpoint is skipped."""
    try:
        return copied()
    except Exception as error:  # For example, out of memory.
        return reason(error)


def copy(value: Any) -> Any:
    """Return a contiguous CPU copy of a tensor, or any other value unchanged.

    A large copy spends most of its time in the kernel, allocating pages, which is faster with several threads. torch
    provides them unless the script has limited it to one thread; in that case a thread pool is used.
    """
    if not isinstance(value, torch.Tensor):
        return value
    value = plain(value)
    if value.device.type != "cpu" or value.nbytes < LARGE_BYTES or torch.get_num_threads() > 1:
        return value.detach().to("cpu", copy=True).contiguous()
    result = torch.empty(value.shape, dtype=value.dtype, device="cpu")
    with ThreadPoolExecutor(COPYING) as threads:
        list(threads.map(torch.Tensor.copy_, result.tensor_split(COPYING), value.detach().tensor_split(COPYING)))
    return result


def _check_finite(part: Part) -> None:
    """Raise ValueError for non-finite weights. They are useless for resuming and would displace good checkpoints."""
    for name, tensor in part.tensors.items():
        index, colon, _ = name.partition(":")
        trained = bool(colon) and index.isdigit() and tensor.numel() > 0 and tensor.is_floating_point()
        if trained and not bool(torch.isfinite(torch.stack(torch.aminmax(tensor))).all()):
            raise ValueError(finiteness.of_weights(f"parameter {index} of model {part.pair + 1}"))


def write_part(
    part: Writable, where: CheckpointLocation, ordinal: int, progress: ProgressReporter | None = None
) -> list[StoredFile]:
    """Write one process's part of one optimizer group. Raises ValueError for non-finite weights, or a storage error."""
    progress = progress or ProgressReporter()
    files = [file.result() for file in part.started]
    contents = part.contents(ordinal)
    if part.signature is not None:
        contents[f"pair-{part.pair}.json"] = Content.of(json_text.dumps(part.signature).encode())
    return files + _write_files(contents, part.frozen, where, progress)


def _write_files(
    contents: Mapping[str, Content], frozen: Sequence[FrozenPart], where: CheckpointLocation, progress: ProgressReporter
) -> list[StoredFile]:
    where.check_replaceable()  # Parts are written without waiting for `begin`, which another process calls.
    links = list(daemon_threads.map_ahead(lambda file: file.link(where), frozen, LINKING))
    unlinked = [file for file, link in zip(frozen, links, strict=True) if link is None]
    progress.expect(sum(each.nbytes for each in contents.values()) + sum(file.nbytes for file in unlinked))
    files = list(
        daemon_threads.map_ahead(lambda name: where.write(name, contents[name], progress.advance), contents, WRITING)
    )
    files += daemon_threads.map_ahead(lambda file: file.write(where, progress), unlinked, WRITING)
    return [*files, *filter(None, links)]
