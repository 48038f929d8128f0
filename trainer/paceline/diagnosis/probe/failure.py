"""The failure file, which records why this process died.

The local runner reads it, and Kubernetes uses it as the termination message.
"""

from __future__ import annotations

import json
import os
import sys
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from paceline.base import json_text
from paceline.base._torch import exit_code
from paceline.base.secret_masks import masked
from paceline.diagnosis._torch import thread_stacks
from paceline_core import versions
from paceline_core.backports import bisect_right
from paceline_core.errors import PeerLost
from paceline_core.failures import symptoms
from paceline_core.failures.states import ProcessEnd
from paceline_core.text_length import TEXT_LENGTH

# The kubelet keeps only this much of a termination message, and a message that it has cut is invalid JSON. In a pod
# with many containers it keeps less, which the operator passes in the variable.
KEPT_BYTES = 4096
KEPT_BYTES_VARIABLE = "PACELINE_TERMINATION_BYTES"
TEXT_LIMIT = 3000  # characters
MISSED_PEERS = (symptoms.MISSED_PEER, symptoms.UNFINISHED_COMPARISON, symptoms.SHORT_TIMEOUT)


def describe(error: BaseException) -> dict[str, str | bool]:
    """Return the failure file's fields for an error. `victim` is True if another process caused the failure."""
    text = "".join(traceback.format_exception(type(error), error, error.__traceback__))
    end = end_of(error)
    return {
        "kind": type(error).__name__,
        "victim": isinstance(_behind(error), PeerLost) or (broken_ring(error) and not _is_own(end)),
        "line": end.line,
        "lacked": end.lacked,
        **({"untested_torch": end.untested_torch} if end.untested_torch else {}),
        **({"gpu": end.gpu} if end.gpu else {}),
        **({"settings": end.settings} if end.settings else {}),
        **({"symptom": end.symptom} if _is_missing_from_message(end, error) else {}),
        "message": masked(str(error))[:TEXT_LIMIT],
        "traceback": masked(text)[-TEXT_LIMIT:],
    }


def end_of(error: BaseException) -> ProcessEnd:
    """Return the `ProcessEnd` of a process that dies of this error. It omits the text, which can hold secrets."""
    error = _behind(error)
    frames = exit_code.calls_of(error)
    if isinstance(error, SyntaxError) and error.filename and error.lineno:
        frames.append((error.filename, error.lineno, ""))
    line, call = thread_stacks.line_and_call(frames[::-1])
    untested = _untested_torch()
    if isinstance(error, SystemExit):
        return ProcessEnd(error.code if isinstance(error.code, int) else 1, line=line, untested_torch=untested)
    end = symptoms.of_error(1, type(error).__name__, f"{error} {error.__cause__ or ''}")
    if (cause := error.__cause__) is not None:  # A library may have wrapped the device's error in one of its own.
        of_cause = symptoms.of_error(1, type(cause).__name__, str(cause))
        end = replace(of_cause, error=end.error) if symptoms.origin(of_cause) else end
    if isinstance(error, (ConnectionError, EOFError, FileNotFoundError)) and thread_stacks.is_receiving_batch(frames):
        end = replace(end, symptom=symptoms.LOADER_CRASHED.name)  # It died before torch's own handler noticed.
    lacked = symptoms.HOST if isinstance(error, MemoryError) else end.lacked
    # Only torch's own errors make a victim, also where the script has raised another while it handled one.
    lost_peer = any(broken_ring(each) for each in (error, error.__cause__ or error.__context__) if each)
    missed_peer = end.symptom in (each.name for each in MISSED_PEERS)
    end = replace(end, line=line, call=call, lacked=lacked, untested_torch=untested)
    end = replace(end, settings=symptoms.settings_in(os.environ) if end.symptom else "")
    gpu = _current_gpu() if symptoms.origin(end) is symptoms.Origin.HARDWARE else ""
    return replace(end, is_victim=(lost_peer or missed_peer) and not _is_own(end), gpu=gpu)


def broken_ring(error: BaseException) -> bool:
    """Return True if torch.distributed lost a peer or timed out. It has no exception type for this."""
    return _shows(error, symptoms.LOST_PEER) or too_late(error)


def too_late(error: BaseException) -> bool:
    """Return True if torch.distributed timed out waiting for a peer."""
    return _shows(error, symptoms.TIMED_OUT)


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

    while figures.get("findings") and len(text(0)) > _kept_bytes():
        figures["findings"] = figures["findings"][:-1]
    figures = _without_longest(figures, _kept_bytes() - len(json_text.dumps({**more, "summary": {"reported": {}}})))
    Path(path).write_text(text(_most_that_fit(len(reported), text)))


def write_results(outcome: str, path: str | None) -> None:
    """Add the outcome of saving a succeeded pod's results, such as saved or lost, to its termination message."""
    if path is None:
        return
    try:
        write_summary(json.loads(Path(path).read_text())["summary"], path, results=outcome)
    except (OSError, ValueError, LookupError, TypeError):  # Only the control server has a summary.
        with suppress(OSError):
            Path(path).write_text(json_text.dumps({"results": outcome}))


def write(error: BaseException, path: str | Path | None, more: Mapping[str, Any] | None = None) -> None:
    """Write the failure file if `path` is set. A write error, such as a full disk, never hides the original error.

    `more` holds extra fields for the operator.
    """
    if path is None:
        return
    fields = describe(error)
    described = {"kind": fields["kind"], "victim": fields["victim"], **(more or {}), **fields}
    try:
        if described["victim"] and Path(path).is_file() and Path(path).stat().st_size:
            return  # The process, or one that it has started, has already recorded its failure.
        Path(path).write_text(_fitting(described))
    except OSError as problem:
        if sys.version_info >= (3, 11):
            error.add_note(f"the failure file could not be written: {problem}")


def write_exit(error: SystemExit, path: str | None, more: Mapping[str, Any] | None = None) -> None:
    """Record the line of a sys.exit() with a code, unless a failure is recorded. The parent reports the code itself."""
    write_unless_failed({**(more or {}), "line": end_of(error).line}, path)


def write_unless_failed(fields: Mapping[str, Any], path: str | None) -> None:
    """Write a few fields for a process that is exiting, unless there are none or a failure is recorded."""
    if path is not None and fields:
        with suppress(OSError):
            if not (Path(path).is_file() and Path(path).stat().st_size):
                Path(path).write_text(json_text.dumps(_without_longest(fields, _kept_bytes())))


def write_fields(fields: Mapping[str, Any], path: str) -> None:
    """Write the failure file with these fields, which include those that `read` needs. Raises OSError."""
    Path(path).write_text(_fitting(fields))


def read(path: Path) -> dict[str, Any]:
    """Read a failure file, and return its fields, or {} if it is missing or invalid.

    A record from `write` has a `kind`. One from `write_exit` has only the line and the step.
    """
    try:
        record = json.loads(path.read_text())
        fields = {"kind": str, "message": str, "traceback": str, "victim": bool}
        is_whole = all(isinstance(record.get(name), kind) for name, kind in fields.items())
        return dict(record) if is_whole else {name: record[name] for name in ("line", "step") if name in record}
    except (OSError, ValueError, AttributeError):
        return {}


def _is_own(end: ProcessEnd) -> bool:
    """Return True if the process ran out of memory or had a GPU error, even if a collective reported the error."""
    return bool(end.lacked) or symptoms.origin(end) in (symptoms.Origin.HARDWARE, symptoms.Origin.USUALLY_A_BUG)


def _is_missing_from_message(end: ProcessEnd, error: BaseException) -> bool:
    """Return True if the symptom was found in the error's cause or its stack, so that its message does not show it."""
    return bool(error.__cause__ and symptoms.origin(end)) or end.symptom == symptoms.LOADER_CRASHED.name


def _current_gpu() -> str:
    """Return the UUID of this process's current GPU, or "" if it uses none or the GPU cannot be queried."""
    with suppress(KeyError, RuntimeError, AttributeError):
        cuda = sys.modules["torch"].cuda
        if cuda.is_initialized():
            return f"GPU-{cuda.get_device_properties(cuda.current_device()).uuid}"
    return ""


def _untested_torch() -> str:
    """Return torch's version if it is newer than the tested ones, or else ""."""
    version = str(getattr(sys.modules.get("torch"), "__version__", ""))
    if not version:  # A worker's supervisor reports its hang without importing torch.
        with suppress(ImportError, OSError):
            from importlib import metadata  # Imported late, so that `entrypoint` starts quickly.

            version = metadata.version("torch") or ""
    return version[:TEXT_LENGTH] if versions.is_newer_than_tested(version) else ""


def _behind(error: BaseException) -> BaseException:
    """Return the error that the script was handling when it raised SystemExit, or else the error itself."""
    return error.__context__ if isinstance(error, SystemExit) and error.__context__ is not None else error


def _shows(error: BaseException, symptom: symptoms.Symptom) -> bool:
    cause = _behind(error)
    return isinstance(cause, RuntimeError) and symptom.matches(str(cause))


def _fitting(described: Mapping[str, Any]) -> str:
    """Return JSON that fits in a termination message. Cut the traceback's start first, then the message's end."""
    trace = str(described["traceback"])
    message = str(described["message"])
    described = _without_longest({**described, "message": "", "traceback": ""}, _kept_bytes() * 3 // 4)

    def shorter_trace(count: int) -> str:
        return json_text.dumps({**described, "message": message, "traceback": trace[len(trace) - count :]})

    def shorter_message(count: int) -> str:
        return json_text.dumps({**described, "traceback": "", "message": message[:count]})

    count = _most_that_fit(len(trace), shorter_trace)
    return shorter_trace(count) if count else shorter_message(_most_that_fit(len(message), shorter_message))


def _without_longest(fields: Mapping[str, Any], limit: int) -> dict[str, Any]:
    """Leave out the longest fields until the JSON of the others has at most `limit` bytes."""
    kept = dict(fields)
    while kept and len(json_text.dumps(kept)) > limit:
        del kept[max(kept, key=lambda name: len(json_text.dumps(kept[name])))]
    return kept


def _kept_bytes() -> int:
    return int(os.environ.get(KEPT_BYTES_VARIABLE, KEPT_BYTES))


def _most_that_fit(most: int, text: Callable[[int], str]) -> int:
    """Return the largest count up to `most` whose text the kubelet keeps, or 0. The texts must be ASCII."""
    return max(0, bisect_right(range(most + 1), _kept_bytes(), key=lambda count: len(text(count))) - 1)
