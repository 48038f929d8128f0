"""Find the root cause of a failed run among the failures that its processes reported."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

from paceline.diagnosis._torch import thread_stacks
from paceline.launch.local.replica import Replica
from paceline.launch.local.restarts import killed
from paceline_core import versions
from paceline_core.failures import symptoms
from paceline_core.failures.explanation import explain, with_untested_torch
from paceline_core.failures.process import Process
from paceline_core.failures.states import Explanation, FailureCause, ProcessEnd
from paceline_core.lifecycle import restart_policy
from paceline_core.result import Failure
from paceline_core.status import Status

PRINTED_FRAME = re.compile(r'^  File "(.*)", line (\d+)(?:, in (.*))?$', re.MULTILINE)
REPORT_LENGTH = 500


def root_cause(
    replicas: Sequence[Replica],
    retry_errors: bool = False,
    status: Mapping[str, Any] | None = None,
    runs_command: bool = False,
    warnings: Sequence[str] = (),
) -> dict[str, Any] | None:
    """Return the earliest failure that no other failure caused, which decides about a restart, with the explanation.

    The run's `warnings` name an untested torch even if the failed process has left no record.
    """
    failed = sorted((r for r in replicas if r.code()), key=lambda r: r.ended or 0.0)
    failures = [(r, r.failure()) for r in failed if not r.stopped_by_runner]
    if not failures:
        return None
    replica, failure = next(((r, f) for r, f in failures if not f["victim"]), failures[0])
    kind = failure["kind"]
    message = failure["message"] if kind in ("", restart_policy.COMMAND_FAILED) else f"{kind}: {failure['message']}"
    is_transient = killed(replica) or bool(failure["victim"])
    known = Status.from_json(status) if status else Status(workers=())
    if runs_command:
        explanation = _of_command(replica, message, known.explanation if kind else None)
    else:
        processes = [_process(each, known) for each in dict.fromkeys([*failed, *replicas])]
        explanation = explain(processes, known.explanation)
    untested = next(filter(None, map(versions.untested_in, warnings)), "")
    explanation = replace(explanation, message=with_untested_torch(explanation.message, untested))
    return {
        "explanation": asdict(explanation),
        "replica": replica.name,
        "message": message,
        "traceback": failure["traceback"],
        "victims": [r.name for r in replicas if r is not replica and r.code() != 0],
        "kind": kind,
        "victim": failure["victim"],
        "restart": is_transient or not restart_policy.is_permanent(kind, retry_errors=retry_errors),
    }


def _of_command(pod: Replica, message: str, of_ranks: Explanation | None) -> Explanation:
    """Explain a failure under the launcher Command, whose ranks are not the replicas."""
    if of_ranks is not None:
        return replace(of_ranks, message=message)
    cause = FailureCause.SIGNAL if killed(pod) else FailureCause.EXIT
    return Explanation(cause, f"the command of {pod.name} failed: {message}")


def with_hint(failure: dict[str, Any], hint: str) -> dict[str, Any]:
    """Return a root cause whose explanation ends with this sentence."""
    explanation = failure["explanation"]
    return failure | {"explanation": explanation | {"message": f"{explanation['message'].rstrip('.')}. {hint}"}}


def _process(replica: Replica, status: Status) -> Process:
    rank = replica.ordinal if replica.is_worker else None
    worker = status.workers[rank] if rank is not None and status.workers else None
    step = (worker and worker.step) or None
    if not replica.code() or replica.stopped_by_runner:
        # In other scripts, Paceline's own errors name a worker that ends too early.
        return Process(rank, step=step, end=ProcessEnd(0) if replica.code() == 0 and status.native else None)
    failure = replica.failure()
    kind, message = failure["kind"], " ".join(failure["message"].split())[:REPORT_LENGTH]
    end = symptoms.of_record(replica.code(), failure, failure.get("output", ""))
    frames = [(file, int(line), name) for file, line, name in PRINTED_FRAME.findall(failure["traceback"])]
    line, call = thread_stacks.line_and_call(frames[::-1] if end.error else ())
    end = replace(end, line=end.line or line, call=call) if replica.is_worker else replace(end, line="")
    report = f"failed: {kind}: {message}" if kind else f"failed: {message}" if end.error else message
    memory = worker.memory if worker and not replica.why_killed else None
    return Process(rank, None, step, None, end, memory, f"{replica.name} {report}")


def recorded(failure: Mapping[str, Any]) -> Failure:
    """Return a failure as the result holds it. One that the runner itself detected explains itself."""
    own = failure.get("explanation")
    summary = f"{failure['replica']}: {failure['message']}"
    explanation = Explanation(**own) if own else Explanation(FailureCause.UNKNOWN, summary)
    return Failure(**{**failure, "victims": tuple(failure["victims"]), "explanation": explanation})


def runner_failure(replica: str, message: str) -> dict[str, Any]:
    """Return the record of a failure that the runner itself detected."""
    return {"replica": replica, "kind": "", "message": message, "traceback": "", "victims": [], "restart": False}
