"""Track a training's checkpoints for /status and metrics: the newest one, transfers, and failed saves."""

import errno
import logging
import math
import os
import threading
import time

from paceline.base.terminal import script_warnings
from paceline.base.terminal.text import printable
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.metrics import Instruments
from paceline.training.checkpoint.manifest import FROZEN, Manifest
from paceline.training.checkpoint.part_report import PartProgress
from paceline.training.checkpoint.progress import CheckpointTransfer
from paceline_core.lifecycle import limits
from paceline_core.status import CheckpointStatus

# Values of the `op` label.
SAVE = "save"
RESTORE = "restore"
ERROR_LENGTH = 600  # Characters. The error is part of the termination message, which holds 4096 bytes.
NO_ROOM = (os.strerror(errno.ENOSPC), os.strerror(errno.EDQUOT))
LOG_SECONDS = 10.0  # Between two lines about a transfer.
GRACE_MARGIN = 1.5  # A save on SIGTERM also waits for the end of a step.
SHORT_GRACE = (
    "a save takes about {seconds:.0f} s, but SIGTERM leaves only {limit:.3g} s for it, so a preemption loses the steps "
    "since the last checkpoint; set spec.workers.template.spec.terminationGracePeriodSeconds to {needed}"
)
log = logging.getLogger("paceline")


class CheckpointRecord:
    """The checkpoint history of one training, kept on the control server.

    The `checkpoints` thread records saves, the thread that decides an update records that one is due, connection
    threads record progress, and HTTP threads read.
    """

    def __init__(self, instruments: Instruments) -> None:
        self._metrics = instruments
        self._newest: Manifest | None = None
        self._resumed: int | None = None
        self._failed = 0
        self._missed = 0
        self._error: str | None = None  # Why the latest save failed; None if it succeeded.
        self._grace_warning: str | None = None
        self._restore = CheckpointTransfer(0)
        self._restoring = set[int]()  # The processes that have yet to load their first optimizer group.
        self._save = CheckpointTransfer(0)
        self._logged = -math.inf
        self.advanced = time.monotonic()  # When a process last reported progress.
        self._lock = threading.Lock()

    @property
    def step(self) -> int:
        """Return the step of the newest checkpoint, or 0 if there is none."""
        newest = self._newest
        return newest.step if newest else 0

    def resumed(self, manifest: Manifest, parts: int, passed_over: int) -> None:
        """Record the checkpoint that `parts` processes load, and the number of newer ones skipped as damaged."""
        with self._lock:
            self._resumed = manifest.step
            self._restore = CheckpointTransfer(manifest.step, manifest.nbytes)
            self._restoring = set(range(parts))
            if passed_over:
                self._metrics.add(metrics.CHECKPOINT_FAILURES, passed_over, RESTORE, "checksum")
            self._keep(manifest)

    def progressed(self, ordinal: int, step: int, progress: PartProgress) -> None:
        """Record one process's progress, and periodically log the total progress."""
        with self._lock:
            self.advanced = time.monotonic()
            if not progress.is_restore and self._save.step != step:
                self._save = CheckpointTransfer(step)
            transfer = self._restore if progress.is_restore else self._save
            transfer.parts[ordinal] = progress
            if progress.is_over and ordinal in self._restoring:
                self._restoring.remove(ordinal)
                if not self._restoring:
                    self._metrics.observe(metrics.CHECKPOINT_SECONDS, transfer.seconds, RESTORE)
                    log.info("step %d is restored (%.1f s)", step, transfer.seconds)
            elif self.advanced > self._logged + LOG_SECONDS and (shown := transfer.status()):
                self._logged = self.advanced
                log.info("%s", shown.message)

    def part_saved(self, ordinal: int) -> None:
        """Record that a process has written all its bytes."""
        with self._lock:
            if part := self._save.parts.get(ordinal):
                self._save.parts[ordinal] = PartProgress(part.total, part.total, part.seconds, is_over=True)

    def check_grace(self, manifest: Manifest, seconds: float, grace: float) -> None:
        """Warn once if a save like the one that has just ended would not fit the grace period."""
        if self._newest is None:  # Later saves do not write the frozen weights again.
            seconds *= sum(file.nbytes for file in manifest.files if FROZEN not in file.name) / max(manifest.nbytes, 1)
        if grace and seconds > limits.to_end(grace) and self._grace_warning is None:
            needed = 10 * math.ceil((GRACE_MARGIN * seconds + limits.MARGIN_SECONDS) / 10)
            self._grace_warning = SHORT_GRACE.format(seconds=seconds, limit=limits.to_end(grace), needed=needed)
            script_warnings.warn("%s", self._grace_warning)

    def known(self, newest: Manifest) -> None:
        """Record the newest checkpoint that a previous coordinator saved."""
        with self._lock:
            self._keep(newest)

    def due(self) -> None:
        """Record that a checkpoint is due."""
        with self._lock:
            self._missed += 1
            self._metrics.set(metrics.CHECKPOINT_MISSED, self._missed)

    def saved(self, manifest: Manifest, seconds: float) -> None:
        """Record a checkpoint that was completed `seconds` after it started."""
        with self._lock:
            self._missed = 0
            self._error = None
            self._save = CheckpointTransfer(0)
            self._metrics.set(metrics.CHECKPOINT_MISSED, 0)
            self._metrics.observe(metrics.CHECKPOINT_SECONDS, seconds, SAVE)
            self._keep(manifest)

    def failed(self, why: str) -> None:
        """Record a failed save."""
        with self._lock:
            self._failed += 1
            self._save = CheckpointTransfer(0)
            self._error = printable(why, ERROR_LENGTH).encode("ascii", "replace").decode()
            reason = "space" if any(text in why for text in NO_ROOM) else "store" if "://" in why else "io"
            self._metrics.add(metrics.CHECKPOINT_FAILURES, 1, SAVE, reason)

    def status(self, version: int) -> CheckpointStatus:
        """Return the checkpoint section of /status after `version` updates."""
        with self._lock:
            newest = self._newest
            return CheckpointStatus(
                step=newest.step if newest else None,
                time=newest.saved if newest else None,
                updates_since=max(0, version - newest.step) if newest else None,
                failed=self._failed,
                resumed_from=self._resumed,
                error=self._error,
                transfer=self._restore.status() or self._save.status(),
                grace_warning=self._grace_warning,
            )

    def _keep(self, newest: Manifest) -> None:
        self._newest = newest
        self._metrics.set(metrics.CHECKPOINT_STEP, newest.step)
        self._metrics.set(metrics.CHECKPOINT_TIME, newest.saved)
        self._metrics.set(metrics.CHECKPOINT_BYTES, newest.nbytes)
