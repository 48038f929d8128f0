"""Convert the failure table's verdict into the `Failure` that a local run or a saved report shows."""

from collections.abc import Mapping
from dataclasses import replace

from paceline_core.failures.ends import End
from paceline_core.failures.explanation import explain
from paceline_core.failures.policy import FailureVerdict
from paceline_core.failures.process import Process
from paceline_core.failures.states import ProcessEnd
from paceline_core.result import Failure
from paceline_core.status import Status

REPORT_LENGTH = 500


def failure_of(verdict: FailureVerdict, status: Status, survivors: Mapping[str, bool]) -> Failure:
    """Return the root cause with its explanation.

    `survivors` maps the name of each process that did not fail by itself to whether it finished.
    """
    cause = verdict.cause
    processes = [_failed(end, status) for end in (cause, *verdict.others)]
    for name, has_finished in survivors.items():
        # In other scripts, Paceline's own errors name a worker that ends too early.
        processes.append(replace(_known(name, status), end=ProcessEnd(0) if has_finished and status.native else None))
    victims = {end.replica for end in verdict.victims} | {name for name in survivors if not survivors[name]}
    return Failure(
        cause.replica,
        cause.message,
        cause.traceback,
        tuple(sorted(victims, key=_position)),
        cause.kind,
        cause.is_victim,
        verdict.restart_may_help,
        explain(processes, status.explanation),
    )


def _failed(end: End, status: Status) -> Process:
    text = " ".join(end.message.split())[:REPORT_LENGTH]
    report = f"{end.replica} failed: {text}" if end.process.error else f"{end.replica} {text}"
    process = end.process if end.is_worker else replace(end.process, line="")
    known = _known(end.replica, status)
    has_record = end.has_reported or bool(end.process.line)  # Otherwise it had no time to report its last steps.
    step = end.step if end.is_worker and has_record and end.step else known.step
    return replace(known, end=process, report=report, step=step, may_have_more_steps=not has_record)


def _known(replica: str, status: Status) -> Process:
    """Build a `Process` from the status, with a worker's last step and memory use if they are known."""
    role, rank = _position(replica)
    if role != "worker" or rank >= len(status.workers):
        return Process(rank if role == "worker" else None)
    return Process(rank, step=status.workers[rank].step or None, memory=status.workers[rank].memory)


def _position(replica: str) -> tuple[str, int]:
    role, _, ordinal = replica.partition("-")
    return role, int(ordinal)
