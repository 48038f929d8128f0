"""`paceline profile`: have one worker record its next steps with torch.profiler, and download the trace."""

import base64
import secrets
import time
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from pydantic import Field, ValidationError
from rich.console import Console

from paceline.base.terminal import standard_streams
from paceline.base.terminal.text import printable
from paceline.cli import trace_command
from paceline.diagnosis.reports.sources.training_source import POD, WORKER, PageSource, TrainingSource
from paceline.diagnosis.reports.status_answer import Answer, Clean
from paceline_core.errors import SpecError
from paceline_core.lifecycle import signatures
from paceline_core.reporting import profiling
from paceline_core.reporting.profiling import ProfileState

POLL_SECONDS = 0.25
GZIP = 16 + zlib.MAX_WBITS
PROGRESS = {
    ProfileState.RESTING: "waiting, because it has just been profiled",
    ProfileState.WAITING: "waiting for its current step to end",
    ProfileState.RECORDING: "recording",
    ProfileState.EXPORTING: "exporting the trace",
}
BUSY = (
    "another profile is running; try again when it has ended, which is at most "
    f"{profiling.ABANDONED_SECONDS:.0f} s after its command was killed"
)
NO_STEP = "made no optimizer step in {seconds} s; see what it does with `paceline stacks`, or raise --timeout"


class ProfileAnswer(Answer):
    """A worker's answer to a query of `paceline_core.reporting.profiling`."""

    state: ProfileState
    step: int = 0
    recorded: int = 0
    error: Clean = ""
    parts: int = Field(default=0, ge=0, le=profiling.MAX_BYTES // profiling.PART_BYTES)
    data: str = ""


def profile(source: TrainingSource, worker: str, steps: int, timeout: int, output: Path | None) -> None:
    """Write a worker's profile and print its path. Raises SpecError."""
    if not 1 <= steps <= profiling.MAX_STEPS:
        raise SpecError([f"--steps must be from 1 to {profiling.MAX_STEPS}, not {steps}"])
    if output is not None and not output.parent.is_dir():
        raise SpecError([f"{output}: cannot be written: there is no folder {output.parent}"])
    request = _ProfileRequest(source, _find_worker(source, worker), timeout)
    name = request.process.replica
    console = Console(stderr=True)
    try:
        with console.status("") as status:  # It shows nothing without a terminal.
            show = status.update if console.is_terminal else standard_streams.say
            done = request.record(steps, lambda text: show(f"{name}: {text}"))
            data = request.download(done.parts, lambda text: show(f"{name}: {text}"))
    finally:
        request.end()
    default = source.trace_file.with_name(source.trace_file.name.replace("trace.json", f"profile-{name}.json"))
    path = output or default
    size = trace_command.write_data(data, path, asked=output is not None)
    if done.recorded < steps:
        standard_streams.say(f"recording stopped at its time limit, which is {profiling.MAX_SECONDS:.0f} s")
    print(printable(f"{path}: {done.recorded} of {steps} steps of {name}, {size / 1e6:.1f} MB"))
    print(trace_command.HOW_TO_OPEN)


def _find_worker(source: TrainingSource, worker: str) -> PageSource:
    """Return the worker with this name or rank. Raises SpecError."""
    processes = source.processes(profiling.PAGE)
    workers = [process for process in processes if process.replica.startswith(WORKER)]
    found = next((process for process in workers if process.replica in (worker, WORKER + worker)), None)
    if found is not None:
        return found
    for pod in (process for process in processes if process.replica.startswith(POD)):
        try:
            pod.fetch()
        except SpecError as error:  # The worker may be one of its ranks.
            raise SpecError([f"{source.name}: {pod.replica}: {error}"]) from None
    hint = f"name one from {workers[0].replica} to {workers[-1].replica}" if workers else "no rank is training"
    raise SpecError([f"{source.name}: has no worker {worker}; {hint}"])


class _ProfileRequest:
    """One request for a worker's profile. `timeout` is how many seconds it may make no progress."""

    def __init__(self, source: TrainingSource, process: PageSource, timeout: int) -> None:
        self.process = process
        self._source = source
        self._timeout = timeout
        self._id = signatures.profile_id(process.profile_key, secrets.token_hex(signatures.NONCE_LENGTH // 2))
        self._has_answered = False

    def record(self, steps: int, show: Callable[[str], object]) -> ProfileAnswer:
        """Poll until the trace is ready, and return the last answer."""
        last: ProfileAnswer | None = None
        shown = ""
        deadline = 0.0
        while (answer := self._ask(f"&steps={steps}")).state is not ProfileState.DONE:
            if answer != last or answer.state is ProfileState.EXPORTING:
                deadline = time.monotonic() + self._timeout
            elif time.monotonic() > deadline:
                raise self._error(NO_STEP.format(seconds=self._timeout))
            last = answer
            text = PROGRESS[answer.state]
            if answer.state is ProfileState.RECORDING:
                text += f" step {answer.recorded + 1} of {steps}"
            if text != shown:
                show(shown := text)
            time.sleep(POLL_SECONDS)
        return answer

    def download(self, parts: int, show: Callable[[str], object]) -> bytes:
        """Return the trace."""
        data = bytearray()
        for part in range(parts):
            show(f"downloading part {part + 1} of {parts}")
            decompressor = zlib.decompressobj(GZIP)
            with suppress(ValueError, zlib.error):
                data += decompressor.decompress(
                    base64.b64decode(self._ask(f"&part={part}").data), profiling.PART_BYTES + 1
                )
            if not decompressor.eof:
                raise self._error("returned an invalid trace")
        return bytes(data)

    def end(self) -> None:
        """Tell the worker to stop recording and discard the trace.

        If the request fails, the worker does so after a timeout.
        """
        with suppress(SpecError):
            self.process.fetch(query=f"id={self._id}")

    def _ask(self, query: str) -> ProfileAnswer:
        """Send a query. Once the worker has answered, silence is tolerated, because the profiler may hold the GIL."""
        deadline = time.monotonic() + self._timeout
        while True:
            try:
                body = self.process.fetch(query=f"id={self._id}{query}")
                break
            except SpecError as error:
                if not self._has_answered or time.monotonic() > deadline:
                    raise self._error(str(error)) from None
            if self._source.snapshot().ended:
                raise self._error("the training ended before the profile was complete")
            time.sleep(POLL_SECONDS)
        self._has_answered = True
        try:
            answer = ProfileAnswer.model_validate(body)
        except ValidationError as error:
            raise self._error(f"returned an invalid answer: {error.errors()[0]['msg']}") from None
        if answer.state in (ProfileState.BUSY, ProfileState.FAILED):
            raise self._error(BUSY if answer.state is ProfileState.BUSY else answer.error)
        return answer

    def _error(self, problem: str) -> SpecError:
        return SpecError([f"{self._source.name}: {self.process.replica}: {problem}"])
