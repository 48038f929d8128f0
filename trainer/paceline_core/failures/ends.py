"""The `End` record, which describes how a process or pod failed.

A local run, `paceline observe`, a pod and the operator all build these records as input for the failure table in
`policy.py`.
"""

import re
import signal
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from paceline_core import errors
from paceline_core.bounds import MAX_COUNT
from paceline_core.failures import symptoms
from paceline_core.failures.explanation import describe_exit
from paceline_core.failures.states import ProcessEnd
from paceline_core.failures.symptoms import HUNG, SIGNALLED
from paceline_core.manifest import secret_values

# The kinds that Paceline's own processes write into a failure record. Any other is the name of a script's exception.
QUARANTINED = errors.WorkerQuarantined.__name__
BATCH_NEEDED = errors.BatchNeeded.__name__
DECLARED_LOST = errors.PlaceTaken.__name__
SAVE_REJECTED = errors.SaveRejected.__name__
CHECKPOINT_SKIPPED = errors.CheckpointSkipped.__name__
RESULTS_NOT_SAVED = errors.ResultsNotSaved.__name__
STOPPED = errors.ProcessStopped.__name__
COMMAND_FAILED = "CommandFailed"  # With the launcher Command. The message is a whole explanation.
QUOTED_LENGTH = 400  # Characters of a process's last output.
MAX_RANK_CODES = 16
PRINTED_FRAME = re.compile(r'  File "([^"\n]{1,300})", line (\d{1,9})')
LIBRARY = re.compile(r"-packages/|/lib(64)?/python3|^<(?!string>)")


@dataclass(frozen=True, eq=False)
class End:
    """The record of one process or pod that has failed."""

    replica: str
    reason: str = ""  # The operator's name for it in the status.
    message: str = ""
    kind: str = ""  # The kind in its failure record, or "" if it has written none.
    traceback: str = ""
    process: ProcessEnd = field(default_factory=ProcessEnd)
    printed_line: str = ""  # Without a failure record, the last line of the user's code in the traceback of its log.
    rank_codes: tuple[int, ...] = ()  # Of the ranks that have failed behind a launcher, which hides their codes.
    step: int | None = None
    time: float | None = None  # Only the ends of one caller are compared.
    lost_peer: bool = False  # It has reported that a peer went away or did not answer.
    is_victim: bool = False  # It has lost a peer, or was aborted while it may have waited for one.
    is_killed: bool = False  # A signal has ended it, one of its ranks, or a process of its DataLoader.
    is_disruption: bool = False  # The cluster took it away, or the training continued without it.
    is_hardware: bool = False  # Its device or its node is broken.
    is_excused: bool = False  # The caller knows that the script may not be at fault, as after a peer's slow start.
    is_replacement: bool = False  # It had replaced a lost one while the others kept running.
    only_measures: bool = False  # It is the coordinator of a command, which trains without it.

    @property
    def is_worker(self) -> bool:
        """Return True if the failed process or pod is a worker."""
        return self.replica.startswith("worker-")

    @property
    def code(self) -> int:
        """Return the exit code as a shell or a container reports it, or 0 if it is not known."""
        return shell_code(self.process.code or 0)

    @property
    def line(self) -> str:
        """Return the line of the user's code in which the process has failed, or "" if that is not known."""
        return self.process.line or self.printed_line

    @property
    def text(self) -> str:
        """Return the message without its `KIND: ` prefix, which is how a local run records it for a restart."""
        return self.message.removeprefix(f"{self.kind}: ")

    @property
    def has_reported(self) -> bool:
        """Return True if the process exited by itself and wrote a failure record."""
        return self.kind not in ("", STOPPED)

    @property
    def error(self) -> str:
        """Return a short name for an error that a bug would repeat, such as the exception's type or the exit code.

        Return "" for other failures, such as a kill.
        """
        if self.kind == HUNG:
            return "" if self.step is None else "a hang"
        # A loader that crashes by itself may do so again, unlike one that was killed.
        is_kill = self.is_killed and (self.process.lost_loader or not self.process.symptom)
        if is_kill or self.kind == QUARANTINED:
            return ""
        if self.process.error:
            return self.process.error
        return "an abort" if self.process.symptom else f"exit code {self.code}" if 0 < self.code < SIGNALLED else ""


def shell_code(code: int) -> int:
    """Convert Python's return code, which is -N after signal N, to the shell's exit code, 128 + N."""
    return SIGNALLED - code if code < 0 else code


def of_exit(replica: str, code: int, record: Mapping[str, Any], output: str = "") -> End:
    """Build the `End` of a process or pod from its exit code, which is negative for a signal.

    `record` is its failure record, which may be empty or untrusted. Without one, the end of its `output` is read.
    """
    process = symptoms.of_record(code, record, output)
    kind = str(record.get("kind") or "")
    if kind:
        text = str(record.get("message", ""))
        message = text if kind == COMMAND_FAILED else f"{kind}: {text}"
    elif code in symptoms.ABORTED and not process.error:
        message = ": ".join(filter(None, (describe_exit(code), symptoms.meaning(process))))
    else:
        message = symptoms.first_line(symptoms.printed_error(code, output)) or describe_exit(code)
    step = record.get("step")
    lost_peer = bool(kind and record.get("victim"))
    is_signalled = code < 0 or SIGNALLED < code < SIGNALLED + signal.NSIG
    is_victim = lost_peer and kind != DECLARED_LOST if kind else _may_have_waited(process)
    least_step = 0 if kind == HUNG else 1  # Other records use 0 for an unknown step.
    return End(
        replica,
        message=message,
        kind=kind,
        traceback=str(record.get("traceback", "")),
        process=process,
        printed_line="" if kind or not process.error else _printed_line(output),
        step=step if isinstance(step, int) and least_step <= step <= MAX_COUNT else None,
        rank_codes=_rank_codes(record.get("codes")),
        lost_peer=lost_peer,
        is_victim=is_victim,
        is_killed=is_signalled or bool(record.get("killed")) or symptoms.has_lost_loader(message),
        is_disruption=kind == DECLARED_LOST,
        is_hardware=symptoms.origin(process) is symptoms.Origin.HARDWARE and not is_victim,
    )


def quoted_output(code: int | None, output: str) -> str:
    """Return a clause with the last output of a process that has failed without an exception, or ""."""
    text = secret_values.hidden_in(symptoms.last_output(code, output))
    printable = "".join(filter(str.isprintable, text[-QUOTED_LENGTH:]))
    return f"its last output: {printable}" if printable else ""


def _printed_line(output: str) -> str:
    frames = PRINTED_FRAME.findall(output.rpartition("Traceback (most recent call last)")[2])
    own = [f"{file.rpartition('/')[2]}:{line}" for file, line in frames if not LIBRARY.search(file)]
    return own[-1] if own else ""


def _may_have_waited(process: ProcessEnd) -> bool:
    """Return True if the process was aborted without a GPU error, as happens to one that waits for a peer."""
    return process.code in symptoms.ABORTED and symptoms.origin(process) is None


def _rank_codes(value: object) -> tuple[int, ...]:
    codes = value[:MAX_RANK_CODES] if isinstance(value, list) else []
    return tuple(code for code in codes if isinstance(code, int))
