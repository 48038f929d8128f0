"""Complete checkpoints on the control server: collect what has been written, then write the manifest.

A checkpoint that is due while another is being written is skipped with a warning. One with a part that cannot be
written is abandoned. This module does not need torch.

A checkpoint consists of parts, which the servers or the ring's workers write themselves, and of each worker's state,
which is sent here. The manifest is written only when all of them have arrived. A folder without a manifest is not a
checkpoint, so a crash at any point leaves the earlier checkpoints as they were.

Reports arrive in the threads of many connections, and storage can be slow. So those threads only queue jobs, and the
`checkpoints` thread runs them in order. If a worker is lost before it has sent its state, its latest snapshot is used
where that is possible. Otherwise the checkpoint is abandoned.
"""

import hashlib
import logging
import queue
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from paceline.base.files.content import Content
from paceline.base.terminal.text import printable
from paceline.training.checkpoint.manifest import (
    FROZEN,
    RUN_ID_KEY,
    SHARDED,
    WHOLE,
    WITH_FROZEN_FILES,
    WITH_SHARDED_OBJECTS,
    WITH_TABLES,
    Manifest,
    StoredFile,
)
from paceline.training.checkpoint.part_report import (
    FROZEN_CHANGED,
    OBJECTS_FILE,
    SHARD,
    TABLES_KIND,
    PartReport,
    check_file,
)
from paceline.training.checkpoint.record import CheckpointRecord
from paceline.training.checkpoint.storage import folder_probe, lookup
from paceline.training.checkpoint.storage.checkpoint_folder import reason
from paceline.training.checkpoint.storage.location import CheckpointLocation
from paceline_core.errors import PacelineError, ProtocolError
from paceline_core.lifecycle.launch import ProcessSettings

SILENT_SECONDS = 30.0  # How long to wait for a worker's state if the others can continue without its steps.
STATE_SECONDS = 1800.0  # The longest wait for a worker's state while the training keeps making steps.
LAST = 0  # Used instead of a step to mark a worker's final state.
REASON_LENGTH = 1000  # Maximum characters of the reason why a part could not be written.
NOT_SAVED = "a checkpoint could not be saved, and the training continues: "
SHARDS_MISSING = (
    "only some workers have sharded tensors in the objects of paceline.state(), so shards are missing; keep such "
    "tensors on every worker"
)
log = logging.getLogger("paceline")


@dataclass
class PendingCheckpoint:
    """A checkpoint in progress."""

    step: int
    began: float
    versions: tuple[int, ...] | None = None  # By optimizer group. All parts must agree.
    # The files of each process that has written its part.
    parts: dict[int, list[StoredFile]] = field(default_factory=dict)
    workers: dict[int, StoredFile] = field(default_factory=dict)  # Each worker's state file.
    last_arrival: float = 0.0  # When the latest part or state arrived.

    def takes(self, step: int) -> bool:
        """Return True if a part or state of `step` belongs to this checkpoint.

        A ring saves only once the step that it polled in is complete, so the first arrival may advance `self.step`.
        """
        if not (self.parts or self.workers):
            self.step = max(self.step, step)
        return self.step == step


class Completion:
    """The thread that completes checkpoints of `parts` parts in `root`.

    `away` returns the workers that are gone, and `store` the values that the workers share.

    Other threads only start a checkpoint, read whether one is in progress, and queue jobs. The `checkpoints` thread
    runs the jobs in order, so it alone changes the pending checkpoint and touches the storage.
    """

    def __init__(
        self,
        launch: ProcessSettings,
        root: CheckpointLocation,
        keep: int,
        parts: int,
        away: Callable[[], set[int]],
        store: Callable[[], dict[str, str]],
        record: CheckpointRecord,
    ) -> None:
        self._record = record
        self._launch = launch
        self._root = root
        self._keep = keep
        self._count = parts
        self._away = away
        self._store = store
        self._pending: PendingCheckpoint | None = None
        self._gone = set[int]()  # Workers that are not waited for.
        self._last_states: dict[int, bytes | memoryview] = {}  # For workers that have left.
        # A lost worker or changed frozen weights ended the latest checkpoint, so another is due at once.
        self.is_owed = False
        self._lock = threading.Lock()
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="checkpoints", daemon=True)
        self._thread.start()

    @property
    def busy(self) -> bool:
        """Return True if a checkpoint is in progress."""
        return self._pending is not None

    def makes(self, step: int) -> bool:
        """Return True if the checkpoint of this step, or an earlier one, is in progress."""
        pending = self._pending
        return pending is not None and pending.step <= step

    def waits_for(self, workers: set[int]) -> bool:
        """Return True if the checkpoint in progress still needs something from one of these workers."""
        pending = self._pending
        if pending is None:
            return False
        sent = set(pending.workers) & set(pending.parts) if self._launch.spec.ring else set(pending.workers)
        return bool(workers - sent)

    def begin(self, step: int) -> bool:
        """Start a checkpoint after this step. Returns False if another is in progress."""
        self._record.due()
        with self._lock:
            if self._pending is not None:
                writing = self._pending.step
                log.warning("step %d is not saved: the checkpoint of step %d is still being written", step, writing)
                self._jobs.put(self._abandon_if_overdue)
                return False
            self._pending = PendingCheckpoint(step, time.monotonic())
            self.is_owed = False
        self._jobs.put(lambda: self._prepare_location(step))
        return True

    def add_part(self, ordinal: int, report: PartReport) -> None:
        """Handle a process's report that it wrote its part or failed to. Raises ProtocolError."""
        if report.error is not None:
            why = printable(report.error, REASON_LENGTH)
            self._jobs.put(lambda: self._part_failed(report.step, ordinal, why))
            return
        files = list(report.files or ())
        try:
            for file in files:
                check_file(file, ordinal)
        except ValueError as problem:
            raise ProtocolError("bad_payload", f"malformed report of a checkpoint part: {problem}") from problem
        self._jobs.put(lambda: self._part_written(report.step, ordinal, files, report.versions or ()))

    def add_worker_state(self, worker: int, step: int, data: bytes | memoryview | str) -> None:
        """Accept a worker's state for `step`, or its final state for LAST. A string is the reason why there is none."""
        self._jobs.put(lambda: self._add_state(worker, step, data))

    def record_dropped(self, worker: int, state: bytes) -> None:
        """Save later checkpoints with `state` for a lost worker that the others continue without.

        The state may be ahead of the checkpoint in progress, which does not include the worker's last step.
        """
        self._jobs.put(lambda: self._worker_gone(worker, state))

    def replaced(self, worker: int, snapshot_at: Callable[[int], bytes | None]) -> None:
        """Handle a worker's replacement: use the snapshot for a state that it never sent, or abandon the checkpoint."""
        self._jobs.put(lambda: self._worker_replaced(worker, snapshot_at))

    def poll(self) -> None:
        """Stop waiting for workers that are gone. Must be called regularly."""
        away = self._away()  # Anything that they sent earlier is already in the queue.
        self._jobs.put(lambda: self._not_waiting_for(away))

    def use_snapshots(self, snapshot_at: Callable[[int], bytes | None]) -> None:
        """Use the snapshots of workers that have made no step for a long time, for example during evaluation.

        Only for strategies that do not wait for all workers. In the others, no update happens without them.
        """
        pending = self._pending
        if pending is None or time.monotonic() - pending.began < SILENT_SECONDS:
            return
        for worker in set(range(self._launch.world_size)) - pending.workers.keys():
            if data := snapshot_at(worker):
                self.add_worker_state(worker, pending.step, data)

    @property
    def final_states(self) -> dict[int, bytes]:
        """Return the final states of the workers that have left. The result is complete only after `close`."""
        return {worker: bytes(data) for worker, data in self._last_states.copy().items()}

    def saved(self, manifest: Manifest, seconds: float) -> None:
        """Record a checkpoint that was completed `seconds` after it started."""
        self._record.saved(manifest, seconds)

    def close(self) -> None:
        """Finish the queued writes and stop the thread."""
        self._jobs.put(None)
        self._thread.join()
        folder_probe.remove_probes(self._root)

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            try:
                job()
            except Exception as error:  # A failed save is reported and must not stop the training.
                self._abandon(None, reason(error))

    def _prepare_location(self, step: int) -> None:
        folder_probe.remove_probes(self._root)  # Every writer checked the folder before the first update.
        lookup.discard_unfinished(self._root, step)
        lookup.of_step(self._root, step).begin()

    def _writer(self, ordinal: int) -> str:
        return f"worker-{ordinal}" if self._launch.spec.ring else f"ps-{ordinal}"

    def _part_failed(self, step: int, ordinal: int, why: str) -> None:
        self.is_owed |= FROZEN_CHANGED in why and self.makes(step)
        self._abandon(step, f"{self._writer(ordinal)}: {why}")

    def _part_written(self, step: int, ordinal: int, files: list[StoredFile], versions: tuple[int, ...]) -> None:
        pending = self._pending
        if pending is None or not pending.takes(step):
            return
        if pending.versions not in (None, versions):
            others = list(pending.versions or ())
            self._abandon(step, f"{self._writer(ordinal)} is at updates {list(versions)}, others at {others}")
            return
        pending.versions = versions
        pending.parts[ordinal] = files
        self._record.part_saved(ordinal)
        pending.last_arrival = time.monotonic()
        self._commit_if_complete()

    def _add_state(self, worker: int, step: int, data: bytes | memoryview | str) -> None:
        pending = self._pending
        if isinstance(data, str):
            self._abandon(None if step == LAST else step, f"the state of worker-{worker}: {data}")
        elif step == LAST:
            self._last_states[worker] = data
        elif pending is not None and pending.takes(step) and worker not in pending.workers:
            # A second state would be from the worker's replacement.
            self._write_state(pending, worker, data)
            self._commit_if_complete()

    def _worker_gone(self, worker: int, state: bytes) -> None:
        pending = self._pending
        self._last_states[worker] = state
        if pending is None or worker in pending.workers:
            return
        if self._launch.spec.knobs.waits_for_all:
            self._abandon_and_retry(pending, f"worker-{worker} was lost before it had sent its state")
        else:
            self._commit_if_complete()

    def _worker_replaced(self, worker: int, snapshot_at: Callable[[int], bytes | None]) -> None:
        pending = self._pending
        final_state = self._last_states.pop(worker, None)
        if pending is None or worker in pending.workers:
            return
        data = snapshot_at(pending.step) if final_state is None else final_state
        if data is None or (self._launch.spec.ring and worker not in pending.parts):
            self._abandon_and_retry(pending, f"worker-{worker} was lost before it had sent its state")
        else:
            self._add_state(worker, pending.step, data)

    def _write_state(self, pending: PendingCheckpoint, worker: int, data: bytes | memoryview) -> None:
        pending.workers[worker] = write_state(lookup.of_step(self._root, pending.step), worker, data)
        pending.last_arrival = time.monotonic()

    def _abandon_if_overdue(self) -> None:
        """Abandon the pending checkpoint if all of its parts are written, but a worker's state is overdue."""
        pending = self._pending
        if pending and len(pending.parts) == self._count and time.monotonic() > pending.last_arrival + STATE_SECONDS:
            missing = set(range(self._launch.world_size)) - pending.workers.keys()
            self._abandon_and_retry(pending, f"the state of worker-{min(missing)} did not arrive")

    def _not_waiting_for(self, away: set[int]) -> None:
        self._gone = away
        pending = self._pending
        if pending is not None and self._launch.spec.ring and (without := away - pending.parts.keys()):
            self._abandon_and_retry(pending, f"worker-{min(without)} exited without writing its part")
        self._commit_if_complete()

    def _commit_if_complete(self) -> None:
        pending = self._pending
        if pending is None or len(pending.parts) < self._count:
            return
        if len(pending.workers) + len(self._gone) < self._launch.world_size:  # Do not scan all workers for each state.
            return
        missing = set(range(self._launch.world_size)) - pending.workers.keys()
        gone = self._gone & self._last_states.keys() if self._launch.spec.knobs.minimum is not None else self._gone
        if missing - gone:
            return
        for worker in sorted(missing & self._last_states.keys()):
            self._write_state(pending, worker, self._last_states[worker])
        files = [*(file for _, part in sorted(pending.parts.items()) for file in part), *pending.workers.values()]
        if 0 < sum(file.name.endswith(OBJECTS_FILE) for file in files) < self._count:
            self._abandon(pending.step, SHARDS_MISSING)
            return
        manifest = new_manifest(self._launch, pending.step, pending.versions or (), self._count, self._store(), files)
        lookup.of_step(self._root, pending.step).commit(manifest)
        with self._lock:
            self._pending = None
        seconds = time.monotonic() - pending.began
        self._record.check_grace(manifest, seconds, self._launch.grace)
        self.saved(manifest, seconds)
        log.info("step %d is saved (%.1f s)", pending.step, seconds)
        try:
            self._root.prune(self._keep, pending.step)
        except (OSError, PacelineError) as error:
            log.warning("older checkpoints cannot be removed: %s", reason(error))

    def _abandon_and_retry(self, pending: PendingCheckpoint, why: str) -> None:
        self.is_owed = True
        self._abandon(pending.step, why)

    def _abandon(self, step: int | None, why: str) -> None:
        with self._lock:
            pending = self._pending
            ended = pending is not None and (step is None or pending.takes(step))
            self._pending = None if ended else pending
        if pending is not None and ended:
            lookup.of_step(self._root, pending.step).discard()
        if ended or step is None:  # Report once, not for each process that failed to write its part.
            self._record.failed(why)
            log.warning("%s%s", NOT_SAVED, why)


def write_state(location: CheckpointLocation, worker: int, data: bytes | memoryview) -> StoredFile:
    """Write a worker's state into a checkpoint."""
    return location.write(f"worker-{worker}.state", Content.of(data))


def new_manifest(
    launch: ProcessSettings,
    step: int,
    versions: Sequence[int],
    parts: int,
    store: Mapping[str, str],
    files: Sequence[StoredFile],
) -> Manifest:
    """Return the manifest of a checkpoint that is complete now."""
    return Manifest(
        step=step,
        versions=tuple(versions),
        training=launch.training,
        specification=specification(launch),
        saved=time.time(),
        shards=parts,
        workers=launch.world_size,
        store={**store, RUN_ID_KEY: launch.run_id} if launch.run_id else store,
        files=tuple(files),
        format=_format(files),
    )


def _format(files: Sequence[StoredFile]) -> int:
    if any(FROZEN in file.name for file in files):
        return WITH_FROZEN_FILES
    if any(file.name.startswith(SHARD) for file in files):
        return WITH_SHARDED_OBJECTS if any(file.name.endswith(OBJECTS_FILE) for file in files) else SHARDED
    return WITH_TABLES if any(f".{TABLES_KIND}." in file.name for file in files) else WHOLE


def specification(launch: ProcessSettings) -> str:
    """Return the SHA-256 of the training's spec."""
    text = launch.spec.model_dump_json(by_alias=True, exclude_defaults=True)
    return hashlib.sha256(text.encode()).hexdigest()
