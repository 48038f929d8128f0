"""Write a pod's part of the training's record, without ever making the training wait for the storage.

The threads that read the processes' output only add lines to a buffer. The `record` thread uploads one piece in each
interval, and at once when processes end or the operator reports an event. A failed upload is tried again in the next
interval. That thread may block for long, so the `record-watch` thread reports how far behind it is.

A restart in place does not wait for the uploads of the attempt before. Only the pod's exit does, for a few seconds.
The compiler caches share the record's folder, so the recorder also starts and stops their carrier.
"""

import math
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from paceline.base import secret_masks, storage
from paceline.base.terminal.standard_streams import say
from paceline.launch.pod import cache_carrier
from paceline.launch.pod.attempt_record import AttemptRecord
from paceline.launch.pod.cache_carrier import CacheCarrier
from paceline.launch.processes.signals import start_without_signals
from paceline.launch.record import layout
from paceline_core.errors import PacelineError, StoreRefused
from paceline_core.failures.ends import End
from paceline_core.lifecycle.in_place import DETAILS_LENGTH, RecordState
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.manifest.record_policy import RecordSettings
from paceline_core.story import description, events
from paceline_core.story.description import Description
from paceline_core.story.events import Events

EXIT_SECONDS = 10.0  # The longest that the last uploads may take.
FAILING_EXIT_SECONDS = 1.0  # The same if the storage is already known to fail.
LATE_INTERVALS = 2  # The record is behind once a line has waited for this many intervals.
REFUSED_INTERVALS = 4  # The pause after an error that only a person can cure.
GROWTH = 1.25  # A delay is reported again once it has grown by this factor.
MAX_ATTEMPTS = 4  # The most attempts whose uploads wait in memory.
MAX_EVENTS = 200  # The latest incidents and attempts that each piece repeats.
NO_ANSWER = "the storage has not answered"


class PodRecorder:
    """The recorder of one pod, for all of its attempts. `on_state` is called when its delay has changed."""

    def __init__(
        self,
        settings: RecordSettings,
        interval: float,
        on_state: Callable[[RecordState], None],
        caches: CacheCarrier | None = None,
        described: Description | None = None,
    ) -> None:
        self._described = described or Description()
        self._settings = settings
        self._caches = caches
        self._interval = interval
        self._on_state = on_state
        self._lock = threading.Lock()  # Guards `_attempts`, and their events.
        self._attempts: list[AttemptRecord] = []  # Those with uploads to do, and always the current one.
        self._received = Events()  # The operator's latest message.
        self._has_pointer = False
        self._problem = ""  # The error of the last upload.
        self._state = RecordState()
        self._is_closing = False
        self._wake = threading.Event()
        self._uploader = threading.Thread(target=self._upload_until_closed, name="record", daemon=True)

    def begin(self, launch: ProcessSettings) -> dict[str, str]:
        """Begin the record of an attempt, and return the variables for its processes."""
        record = AttemptRecord(self._settings, launch, self._described)
        with self._lock:
            record.events = self._received if record.is_witness else Events()
            is_first = not self._attempts
            self._attempts.append(record)
            del self._attempts[1 : 1 - MAX_ATTEMPTS]
        if is_first:
            self._on_state(self._state)
            start_without_signals(self._uploader)
            start_without_signals(threading.Thread(target=self._watch, name="record-watch", daemon=True))
            if self._caches:
                self._caches.start()
        return record.variables

    def add_lines(self, process: str, lines: Sequence[bytes]) -> None:
        """Add the lines that a process of the current attempt has just printed."""
        if lines and self._settings.logs:
            log = self._attempts[-1].uploads.log
            log.add(process, lines, time.time())
            if log.has_full_piece and not self._problem:
                self._wake.set()

    def add_events(self, text: bytes) -> None:
        """Add the events that the operator has sent, as JSON."""
        with suppress(msgspec.DecodeError), self._lock:
            self._received = msgspec.json.decode(text, type=Events)
            if self._attempts and (record := self._attempts[-1]).is_witness:
                known = events.merged(record.events, self._received)
                known = replace(known, attempts=known.attempts[-MAX_EVENTS:], incidents=known.incidents[-MAX_EVENTS:])
                has_news = (known.incidents, known.result) != (record.events.incidents, record.events.result)
                record.events = known
                if has_news:
                    self._wake.set()

    def end(self, code: int, was_terminated: bool, cause: End | None) -> None:
        """Record the end of the current attempt's processes. This does not wait for the storage."""
        self._attempts[-1].end(code, was_terminated, cause)
        self._wake.set()

    def fail(self, code: int, message: str) -> None:
        """Record that the pod fails with an error of its entrypoint, even if its processes have succeeded."""
        pod = self._attempts[-1].uploads.writer.pod
        self.add_lines(pod, f"paceline: {message}".encode(errors="replace").splitlines())
        self.end(code, False, End(pod, message=message, time=time.time()))

    def close(self) -> None:
        """Wait briefly for the last uploads, and warn if something is not stored."""
        if self._caches:
            self._caches.close()
        self._is_closing = True
        self._wake.set()
        is_failing = bool(self._problem or self._state.behind_seconds)
        self._uploader.join(FAILING_EXIT_SECONDS if is_failing else EXIT_SECONDS)
        if not all(record.is_complete for record in self._attempts):
            say(f"paceline: the training's record lacks this pod's last output: {self._problem or NO_ANSWER}")

    def _upload_until_closed(self) -> None:
        while True:
            is_last = self._is_closing
            began = time.monotonic()
            pause = self._interval
            try:
                self._upload()
                self._problem = ""
            except Exception as error:  # No error may end this thread, or the record would end in silence.
                self._problem = _described(error)
                pause *= REFUSED_INTERVALS if isinstance(error, StoreRefused) else 1
            if is_last:
                return
            self._wake.wait(pause if self._problem else began + pause - time.monotonic())
            self._wake.clear()

    def _upload(self) -> None:
        for record in list(self._attempts):
            record.upload()
            while record.uploads.log.has_full_piece or (record.has_ended and not record.is_complete):
                record.upload()
            if record.is_witness and not self._has_pointer:
                folder, _, uid = self._settings.location.rpartition("/")
                storage.of(folder, timeout=0).write(layout.LATEST, uid.encode())
                self._has_pointer = True
            with self._lock:
                if record.is_complete and record in self._attempts[:-1]:
                    self._attempts.remove(record)

    def _watch(self) -> None:
        while not self._is_closing:
            time.sleep(self._interval / 3)
            times = [oldest for record in list(self._attempts) if (oldest := record.uploads.oldest) is not None]
            waited = time.time() - min(times, default=math.inf)
            state = RecordState()
            if waited > LATE_INTERVALS * self._interval:
                reported = self._state.behind_seconds
                seconds = reported if reported <= waited < GROWTH * reported else math.ceil(waited)
                state = RecordState(behind_seconds=seconds, problem=self._problem or NO_ANSWER)
            if state != self._state:
                self._state = state
                self._on_state(state)


def of_pod(environment: Mapping[str, str], on_state: Callable[[RecordState], None]) -> PodRecorder | None:
    """Return the recorder of the pod with this environment, or None if the pod writes no record."""
    try:
        launch = ProcessSettings.from_environment(environment)
    except PacelineError:
        return None  # The pod's process reports the same error.
    if launch is None:
        return None
    settings = RecordSettings.from_environment(environment)
    if settings is None or not settings.location:
        return None
    caches = cache_carrier.of_pod(launch, settings, environment)
    described = description.of_variable(environment.get(description.VARIABLE, ""))
    return PodRecorder(settings, launch.timeouts.record_interval, on_state, caches, described)


def _described(error: Exception) -> str:
    text = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) and error.filename else str(error)
    return secret_masks.masked(text.replace(" in spec.checkpoint.to", "") or repr(error))[:DETAILS_LENGTH]
