"""Write one process's part of each checkpoint. It is copied between two updates and written in the background.

A parameter server writes its shard, and an all-reduce worker writes its share of the replicated state. The result,
success or failure, is reported to the process that writes the manifest.
"""

import logging
import queue
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

import torch
from safetensors.torch import save_file

from paceline.checkpoint.manifest import StoredFile
from paceline.checkpoint.part_report import PartReport
from paceline.checkpoint.storage import lookup
from paceline.checkpoint.storage.checkpoint_folder import reason
from paceline.checkpoint.storage.location import CheckpointLocation
from paceline.model import optimizer_state
from paceline.model.tensor_bytes import storable
from paceline.telemetry import json_text
from paceline_core import finiteness
from paceline_core.buckets import Slice

LARGE_BYTES = 64 << 20  # Tensors of at least this size are copied in parallel.
COPYING = 4  # Threads per parallel copy.
log = logging.getLogger("paceline")
T = TypeVar("T")


class Writable(Protocol):
    """A copy of one process's share of one optimizer group, with the first four fields of `Part`."""

    step: int
    pair: int
    pairs: int
    version: int

    def write(self, where: CheckpointLocation, ordinal: int) -> list[StoredFile]:
        """Write the files. Raises ValueError for non-finite weights, or a storage error."""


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

    def write(self, where: CheckpointLocation, ordinal: int) -> list[StoredFile]:
        """Write the files."""
        return write_part(self, where, ordinal)


class PartWriter:
    """The background checkpoint writer of one process.

    `report` receives a report for each step: the files once every optimizer group's part is written, or the error.
    The caller's thread only queues copies. The `checkpoint-part` thread writes them and calls `report`.
    """

    def __init__(self, ordinal: int, root: CheckpointLocation, report: Callable[[PartReport], None]) -> None:
        self._ordinal = ordinal
        self._root = root
        self._report = report
        self._files: dict[int, list[StoredFile]] = {}  # By step, until all optimizer groups are written.
        self._versions: dict[int, dict[int, int]] = {}
        self._jobs: queue.SimpleQueue[tuple[int, Writable | str] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="checkpoint-part", daemon=True)
        self._thread.start()

    def write(self, step: int, part: Writable | str) -> None:
        """Queue a part for writing. A string is the reason why the copy failed, and is reported as an error."""
        self._jobs.put((step, part))

    def close(self) -> None:
        """Finish the queued writes and stop the thread."""
        self._jobs.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            step, part = job
            try:
                report = self._failed(step, part) if isinstance(part, str) else self._written(part)
            except Exception as error:  # safetensors raises its own exception type, even for a full disk.
                report = self._failed(step, reason(error))
            self._try_to_report(report)
            del job, part  # Otherwise the copy would stay in memory until the next job arrives.

    def _try_to_report(self, report: PartReport | None) -> None:
        try:
            if report is not None:
                self._report(report)
        except Exception as error:  # A failed save must not stop the training.
            log.warning("could not report a checkpoint part; training continues: %s", error)

    def _written(self, part: Writable) -> PartReport | None:
        files = part.write(lookup.of_step(self._root, part.step), self._ordinal)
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
    """Copy a part now, or return why that failed. The training then continues without this checkpoint."""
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


def write_part(part: Part, where: CheckpointLocation, ordinal: int) -> list[StoredFile]:
    """Write one process's part of one optimizer group. Raises ValueError for non-finite weights, or a storage error."""
    _check_finite(part)
    where.check_replaceable()  # Parts are written without waiting for `begin`, which another process calls.
    name = f"ps-{ordinal}.{part.pair}"
    state = optimizer_state.tensors(part.optimizer)
    tensors = {n: storable(t) for n, t in part.tensors.items()}
    files = [
        where.write(f"{name}.parameters.safetensors", lambda path: save_file(tensors, path)),
        where.write(f"{name}.optimizer.safetensors", lambda path: save_file(state, path)),
    ]
    if part.signature is not None:
        signature = json_text.dumps(part.signature)
        files.append(where.write(f"pair-{part.pair}.json", lambda path: path.write_text(signature)))
    return files
