"""The failure file, which records why this process died.

The local runner reads it, and Kubernetes uses it as the termination message.
"""

import json
import sys
import traceback
from bisect import bisect_right
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from paceline.base import json_text
from paceline.diagnosis._torch import thread_stacks
from paceline_core import versions
from paceline_core.errors import PeerLost
from paceline_core.failures.states import TEXT_LENGTH, ProcessEnd

# The kubelet keeps only this much of a termination message's end, so a longer one becomes invalid JSON. In a
# pod with more than three containers it then also cuts the end, so the fields that decide a restart come first.
KEPT_BYTES = 4096
TEXT_LIMIT = 3000  # characters
# Some gloo errors contain "pair closure" but not the library's name.
LIBRARIES = ("gloo", "nccl", "pair closure", "direct sum")
BROKEN = (
    "connection closed by peer",
    "connection reset by peer",
    "connection abort",
    "broken pipe",
    "no route to host",
    "network is unreachable",
    "remote process exited",
    "aborted",
)
TOO_LATE = ("timed out", "timing out", "timeout")
STORE_ERRORS = ("DistStoreError", "DistNetworkError")


def describe(error: BaseException) -> dict[str, str | bool]:
    """Return the failure file's fields for an error. `victim` is True if another process caused the failure."""
    text = "".join(traceback.format_exception(error))
    end = end_of(error)
    return {
        "kind": type(error).__name__,
        "victim": isinstance(_behind(error), PeerLost) or broken_ring(error),
        "line": end.line,
        "lacked": end.lacked,
        **({"untested_torch": end.untested_torch} if end.untested_torch else {}),
        "message": str(error)[:TEXT_LIMIT],
        "traceback": text[-TEXT_LIMIT:],
    }


def end_of(error: BaseException) -> ProcessEnd:
    """Return the end of a process that dies of this error, without the error's text, which can hold secrets."""
    error = _behind(error)
    calls = traceback.walk_tb(error.__traceback__)
    frames = [(frame.f_code.co_filename, line, frame.f_code.co_name) for frame, line in calls]
    if isinstance(error, SyntaxError) and error.filename and error.lineno:
        frames.append((error.filename, error.lineno, ""))
    line, call = thread_stacks.line_and_call(frames[::-1])
    untested = _untested_torch()
    if isinstance(error, SystemExit):
        return ProcessEnd(error.code if isinstance(error.code, int) else 1, line=line, untested_torch=untested)
    kind = type(error).__name__
    text = f"{error} {error.__cause__}"
    missed_peer = (kind in STORE_ERRORS and "EADDRINUSE" not in text) or "monitoredBarrier" in text
    is_victim = missed_peer or broken_ring(error) or broken_ring(error.__cause__ or error.__context__ or error)
    lacks_host = isinstance(error, MemoryError) or "can't allocate memory" in text
    lacks_device = kind == "OutOfMemoryError" or "error: out of memory" in text
    lacked = "host" if lacks_host else "device" if lacks_device else ""
    lost_loader = "is killed by signal: Killed" in text
    return ProcessEnd(
        1, kind[:TEXT_LENGTH], line, call, is_victim, lacked=lacked, lost_loader=lost_loader, untested_torch=untested
    )


def broken_ring(error: BaseException) -> bool:
    """Return True if torch.distributed lost a peer or timed out. It has no exception type for this."""
    return _of_a_library(error, (*BROKEN, *TOO_LATE))


def too_late(error: BaseException) -> bool:
    """Return True if torch.distributed timed out waiting for a peer."""
    return _of_a_library(error, TOO_LATE)


def write_summary(summary: dict[str, Any], path: str | None, **more: str) -> None:
    """Write the training's summary to the failure file, where the operator reads it from the terminated pod.

    The summary includes as many findings as fit, each of them whole, and then as many of the script's reported values.
    """
    if path is None:
        return
    reported = list(summary["reported"].items())
    figures = {name: value for name, value in summary.items() if name != "reported"}

    def text(count: int) -> str:
        return json_text.dumps({**more, "summary": {**figures, "reported": dict(reported[:count])}})

    while figures.get("findings") and len(text(0)) > KEPT_BYTES:
        figures["findings"] = figures["findings"][:-1]
    Path(path).write_text(text(_most_that_fit(len(reported), text)))


def write_results(outcome: str, path: str | None) -> None:
    """Add what became of a succeeded pod's results to the start of its termination message."""
    if path is None:
        return
    try:
        write_summary(json.loads(Path(path).read_text())["summary"], path, results=outcome)
    except (OSError, ValueError, LookupError, TypeError):  # Only the control server has a summary.
        with suppress(OSError):
            Path(path).write_text(json_text.dumps({"results": outcome}))


def write(error: BaseException, path: str | None, more: Mapping[str, Any] | None = None) -> None:
    """Write the failure file if `path` is set. A write error, such as a full disk, never hides the original error.

    `more` holds extra fields for the operator, and must fit in a few hundred bytes.
    """
    if path is None:
        return
    fields = describe(error)
    described = {"kind": fields["kind"], "victim": fields["victim"], **(more or {}), **fields}
    try:
        if described["victim"] and Path(path).is_file() and Path(path).stat().st_size:
            return  # Another process in this pod has already recorded its failure.
        Path(path).write_text(_fitting(described))
    except OSError as problem:
        error.add_note(f"the failure file could not be written: {problem}")


def write_fields(fields: Mapping[str, Any], path: str) -> None:
    """Write the failure file with these fields, which include those that `read` needs. Raises OSError."""
    Path(path).write_text(_fitting(fields))


def read(path: Path) -> dict[str, Any] | None:
    """Return the failure that `write` recorded, or None if the file is missing, invalid or holds a summary."""
    try:
        record = json.loads(path.read_text())
    except (OSError, ValueError):
        return None
    fields = {"kind": str, "message": str, "traceback": str, "victim": bool}
    is_valid = isinstance(record, dict) and all(isinstance(record.get(name), kind) for name, kind in fields.items())
    return record if is_valid else None


def _untested_torch() -> str:
    """Return torch's version if it is newer than the tested ones, or else ""."""
    version = str(getattr(sys.modules.get("torch"), "__version__", ""))
    if not version:  # A worker's watchdog reports its hang without importing torch.
        with suppress(ImportError, OSError):
            from importlib import metadata  # Imported late, so that `entrypoint` starts quickly.

            version = metadata.version("torch") or ""
    return version[:TEXT_LENGTH] if versions.is_newer_than_tested(version) else ""


def _behind(error: BaseException) -> BaseException:
    """Return the error that the script was handling when it raised SystemExit, or else the error itself."""
    return error.__context__ if isinstance(error, SystemExit) and error.__context__ is not None else error


def _of_a_library(error: BaseException, words: tuple[str, ...]) -> bool:
    cause = _behind(error)
    text = str(cause).lower()
    matches = any(name in text for name in LIBRARIES) and any(word in text for word in words)
    return isinstance(cause, RuntimeError) and matches


def _fitting(described: Mapping[str, Any]) -> str:
    """Return JSON that fits in a termination message. Cut the traceback's start first, then the message's end."""
    trace = str(described["traceback"])
    message = str(described["message"])

    def shorter_trace(count: int) -> str:
        return json_text.dumps({**described, "traceback": trace[len(trace) - count :]})

    def shorter_message(count: int) -> str:
        return json_text.dumps({**described, "traceback": "", "message": message[:count]})

    count = _most_that_fit(len(trace), shorter_trace)
    return shorter_trace(count) if count else shorter_message(_most_that_fit(len(message), shorter_message))


def _most_that_fit(most: int, text: Callable[[int], str]) -> int:
    """Return the largest count up to `most` whose text fits in KEPT_BYTES, or 0. The texts must be ASCII."""
    return max(0, bisect_right(range(most + 1), KEPT_BYTES, key=lambda count: len(text(count))) - 1)
