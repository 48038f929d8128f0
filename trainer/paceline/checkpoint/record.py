"""Track a training's checkpoints for /status and metrics: the newest one, and failed saves."""

import errno
import os
import threading
from typing import Any

from paceline.checkpoint.manifest import Manifest
from paceline.telemetry import metrics
from paceline.telemetry.metrics import Instruments
from paceline.terminal.text import printable

# Values of the `op` label.
SAVE = "save"
RESTORE = "restore"
ERROR_LENGTH = 600  # Characters. The error is part of the termination message, which holds 4096 bytes.
NO_ROOM = (os.strerror(errno.ENOSPC), os.strerror(errno.EDQUOT))


class CheckpointRecord:
    """The checkpoint history of one training, kept on server 0.

    The `checkpoints` thread records saves, the thread that decides an update records that one is due, and HTTP threads
    read.
    """

    def __init__(self, instruments: Instruments) -> None:
        self._metrics = instruments
        self._newest: Manifest | None = None
        self._resumed: int | None = None
        self._failed = 0
        self._missed = 0
        self._error: str | None = None  # Why the latest save failed; None if it succeeded.
        self._lock = threading.Lock()

    @property
    def step(self) -> int:
        """Return the step of the newest checkpoint, or 0 if there is none."""
        newest = self._newest
        return newest.step if newest else 0

    def resumed(self, manifest: Manifest, seconds: float, passed_over: int) -> None:
        """Record the restored checkpoint, its read time, and the number of newer ones skipped as damaged."""
        with self._lock:
            self._resumed = manifest.step
            self._metrics.observe(metrics.CHECKPOINT_SECONDS, seconds, RESTORE)
            if passed_over:
                self._metrics.add(metrics.CHECKPOINT_FAILURES, passed_over, RESTORE, "checksum")
            self._keep(manifest)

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
            self._metrics.set(metrics.CHECKPOINT_MISSED, 0)
            self._metrics.observe(metrics.CHECKPOINT_SECONDS, seconds, SAVE)
            self._keep(manifest)

    def failed(self, why: str) -> None:
        """Record a failed save."""
        with self._lock:
            self._failed += 1
            self._error = printable(why, ERROR_LENGTH).encode("ascii", "replace").decode()
            reason = "space" if any(text in why for text in NO_ROOM) else "store" if "://" in why else "io"
            self._metrics.add(metrics.CHECKPOINT_FAILURES, 1, SAVE, reason)

    def to_json(self, version: int) -> dict[str, Any]:
        """Return the checkpoint section of /status after `version` updates."""
        with self._lock:
            newest = self._newest
            return {
                "step": newest.step if newest else None,
                "time": newest.saved if newest else None,
                "updates_since": max(0, version - newest.step) if newest else None,
                "failed": self._failed,
                "resumed_from": self._resumed,
                **({} if self._error is None else {"error": self._error}),
            }

    def _keep(self, newest: Manifest) -> None:
        self._newest = newest
        self._metrics.set(metrics.CHECKPOINT_STEP, newest.step)
        self._metrics.set(metrics.CHECKPOINT_TIME, newest.saved)
        self._metrics.set(metrics.CHECKPOINT_BYTES, newest.nbytes)
