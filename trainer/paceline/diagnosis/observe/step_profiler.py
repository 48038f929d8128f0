"""The rank's side of `paceline profile`: record the next steps with torch.profiler, and serve the trace."""

from __future__ import annotations

import base64
import gzip
import hmac
import logging
import os
import re
import tempfile
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.hooks import RemovableHandle

from paceline.base._torch.module_hooks import never_compiled
from paceline.diagnosis._torch import profiler as torch_profiler
from paceline_core.errors import UsageError
from paceline_core.lifecycle import signatures
from paceline_core.reporting import profiling
from paceline_core.reporting.profiling import ProfileState

QUERY = re.compile(r"id=(?P<id>[0-9a-f]{32})(&steps=(?P<steps>[0-9]{1,6})|&part=(?P<part>[0-9]{1,6}))?")
SCRIPT_PROFILES = (
    "the script uses torch.profiler itself, and a process can run only one profiler; use the script's trace, or try "
    "again after its `with profile(...)` block has ended"
)
UNSIGNED = (
    "the request is not signed with the training's key; use the current `paceline profile`, as a user who may get the "
    "training's Secret NAME-tls-ID, or read its run folder"
)
TOO_LARGE = "the trace has {size} MiB, and the limit is {limit} MiB; record fewer steps with --steps"
log = logging.getLogger("paceline")


@dataclass
class _Request:
    """One client's request for a profile."""

    id: str
    steps: int
    polled_at: float
    state: ProfileState = ProfileState.WAITING
    recorded: int = 0
    error: str = ""
    trace: BinaryIO | None = None  # A file without a name, so that nothing is left behind.
    parts: int = 0


@dataclass
class _Recording:
    """A running profiler. It outlives a canceled request, because only the thread that started it can stop it."""

    request: _Request
    profiler: torch.profiler.profile
    thread: int
    timer: threading.Timer
    overdue_hook: RemovableHandle | None = None  # It is set once the time limit has passed.


class StepProfiler:
    """The profiler of one worker, which serves one request at a time.

    Other threads call `answer`. The training thread calls `step_ended` and `close`, and does all the recording. A timer
    thread calls `_mark_overdue`. No error of the profiler reaches the script. With a `key`, it serves only the
    requests whose ID is signed with it.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic, key: str = "") -> None:
        self._key = key
        self._clock = clock
        self._lock = threading.Lock()
        self._request: _Request | None = None
        self._recording: _Recording | None = None
        self._step = 0
        self._rests_until = 0.0

    def answer(self, query: str) -> dict[str, Any]:
        """Answer a query of `paceline_core.reporting.profiling`. Raises ValueError if it is invalid."""
        asked = QUERY.fullmatch(query)
        if asked is None or not 1 <= int(asked["steps"] or 1) <= profiling.MAX_STEPS:
            raise ValueError("invalid query")
        signed = signatures.profile_id(self._key, asked["id"][: signatures.NONCE_LENGTH])
        if self._key and not hmac.compare_digest(asked["id"], signed):
            return {"state": ProfileState.FAILED, "error": UNSIGNED}
        with self._lock:
            self._drop_if_abandoned()
            if self._request is None and asked["steps"]:
                self._request = _Request(asked["id"], int(asked["steps"]), self._clock())
            request = self._request
            if request is None:
                return {"state": ProfileState.FAILED, "error": "the worker no longer has this profile; try again"}
            if request.id != asked["id"]:
                return {"state": ProfileState.BUSY}
            request.polled_at = self._clock()
            if asked["part"]:
                return {"state": request.state, "data": _read_part(request, int(asked["part"]))}
            if not asked["steps"]:
                self._drop()
            is_resting = request.state is ProfileState.WAITING and self._clock() < self._rests_until
            return {
                "state": ProfileState.RESTING if is_resting else request.state,
                "step": self._step,
                "recorded": request.recorded,
                "error": request.error,
                "parts": request.parts,
            }

    def step_ended(self, number: int) -> None:
        """Start, continue or finish a recording, if one is requested."""
        self._step = number
        if self._request is None and self._recording is None:
            return
        with self._lock:
            self._drop_if_abandoned()
        request = self._request
        recording = self._recording
        if recording is not None and recording.thread == threading.get_ident():
            _mark_end_of_step(number)
            recording.request.recorded += 1
            is_complete = recording.request.recorded == recording.request.steps or recording.overdue_hook is not None
            if is_complete or recording.request is not request or _is_taken_over():
                self._finish(recording)
        elif (
            recording is None
            and request
            and request.state is ProfileState.WAITING
            and self._clock() >= self._rests_until
        ):
            self._start(request, number)

    def close(self) -> None:
        """End any request and its recording, because the script has ended."""
        with self._lock:
            self._drop()
        if self._recording is not None and self._recording.thread == threading.get_ident():
            self._finish(self._recording)

    def _start(self, request: _Request, number: int) -> None:
        try:
            if torch_profiler.is_recording() or torch_profiler.script_has_profiler():
                raise UsageError(SCRIPT_PROFILES)
            profiler = torch_profiler.start()
        except Exception as error:
            _fail(request, error)
            return
        timer = threading.Timer(profiling.MAX_SECONDS, self._mark_overdue)
        timer.daemon = True
        self._recording = _Recording(request, profiler, threading.get_ident(), timer)
        timer.start()
        request.state = ProfileState.RECORDING
        log.warning("paceline profile is recording the steps after step %d", number)
        _mark_end_of_step(number)

    def _mark_overdue(self) -> None:
        """Have the training thread stop recording even if it makes no step, because events use more and more memory."""
        with self._lock:
            if self._recording is not None and self._recording.overdue_hook is None:
                self._recording.overdue_hook = register_module_forward_pre_hook(
                    never_compiled(self._stop_in_evaluation)
                )

    def _stop_in_evaluation(self, *_: Any) -> None:
        if torch.is_grad_enabled():
            return
        recording = self._recording
        if recording is not None and recording.thread == threading.get_ident():
            self._finish(recording)

    def _finish(self, recording: _Recording) -> None:
        """Stop the profiler, and export its trace if the request is still open."""
        request = recording.request
        with self._lock:
            self._recording = None
        recording.timer.cancel()
        if recording.overdue_hook is not None:
            recording.overdue_hook.remove()
        request.state = ProfileState.EXPORTING
        began = self._clock()
        try:
            if _is_taken_over():  # Stopping would end the script's own session.
                raise UsageError(SCRIPT_PROFILES)
            recording.profiler.stop()
            if request is self._request:
                self._publish(request, _export(recording.profiler))
        except Exception as error:
            _fail(request, error)
        self._rests_until = self._clock() + profiling.REST_FACTOR * (self._clock() - began)

    def _publish(self, request: _Request, trace: BinaryIO) -> None:
        with self._lock:
            if request is not self._request:
                trace.close()
                return
            request.polled_at = self._clock()
            request.trace = trace
            request.parts = -(-os.fstat(trace.fileno()).st_size // profiling.PART_BYTES)
            request.state = ProfileState.DONE

    def _drop_if_abandoned(self) -> None:
        request = self._request
        # An export holds the GIL, which delays the polls.
        if request is None or request.state is ProfileState.EXPORTING:
            return
        if self._clock() - request.polled_at > profiling.ABANDONED_SECONDS:
            self._drop()

    def _drop(self) -> None:
        if self._request is not None and self._request.trace is not None:
            self._request.trace.close()
        self._request = None


def _is_taken_over() -> bool:
    """Return True if the script has created a profiler of its own during the recording."""
    return torch_profiler.script_has_profiler() or not torch_profiler.is_recording()


def _mark_end_of_step(number: int) -> None:
    """Add a marker to the trace. A range would overlap that of `optimizer.step()`, in which each step ends."""
    with torch.profiler.record_function(f"end of step {number}"):
        pass


def _export(profiler: torch.profiler.profile) -> BinaryIO:
    """Return the trace as an open file. Raises UsageError if it is too large."""
    with tempfile.TemporaryDirectory(prefix="paceline-") as folder:
        path = Path(folder, "profile.json")
        profiler.export_chrome_trace(str(path))
        size = path.stat().st_size
        if size > profiling.MAX_BYTES:
            raise UsageError(TOO_LARGE.format(size=size >> 20, limit=profiling.MAX_BYTES >> 20))
        return path.open("rb")


def _read_part(request: _Request, number: int) -> str:
    if request.trace is None or number >= request.parts:
        raise ValueError("no such part")
    data = os.pread(request.trace.fileno(), profiling.PART_BYTES, number * profiling.PART_BYTES)
    return base64.b64encode(gzip.compress(data, compresslevel=1)).decode()


def _fail(request: _Request, error: Exception) -> None:
    request.error = str(error) if isinstance(error, UsageError) else f"torch.profiler failed: {error!r}"
    request.state = ProfileState.FAILED
