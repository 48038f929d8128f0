"""Compute a training's phase, with a reason and a message. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from paceline_core.failures import launcher_hints
from paceline_core.failures.ends import CHECKPOINT_SKIPPED
from paceline_core.lifecycle.injection import ROOT_REFUSED
from paceline_core.lifecycle.launch import Role, pods_of
from paceline_core.manifest import role_templates
from paceline_operator.decisions import bad_hardware, completion, images, resumption, slow_starts
from paceline_operator.decisions.decision import Decision
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.persisted_state import COORDINATOR
from paceline_operator.inputs.pod_ends import SLOW_START
from paceline_operator.inputs.pod_view import Trouble
from paceline_operator.inputs.training_answer import TrainingProgress
from paceline_operator.status import join_timeout, silence

Object = dict[str, Any]
DELETED = ". It is deleted "
HELD = "waiting for "  # The start of the note about finalizers.
STALLED = "Stalled"
TROUBLES_SHOWN = 3
HELD_SECONDS = 5.0  # Wait this long after a pod's grace period before blaming a finalizer.
ENDING_SECONDS = 5.0  # Servers may take this long to exit before the status reports the wait.
ADVICE = {
    "Unschedulable": "free up or add nodes, or request fewer resources",
    "ErrImagePull": "check spec.workers.template's image and imagePullSecrets, and apply it again",
    "ImagePullBackOff": "check spec.workers.template's image and imagePullSecrets, and apply it again",
    "InvalidImageName": "fix the image name, and apply it again",
}


@dataclass(frozen=True)
class CurrentPhase:
    """A training's phase, with a one-word reason and a one-sentence message."""

    phase: str
    reason: str
    message: str


def current_phase(
    observed: Observed,
    decision: Decision,
    desired_workers: int,
    progress: TrainingProgress | None,
    warnings: Mapping[str, Trouble],
    before: Object,
) -> CurrentPhase:
    """Return the training's phase. `desired_workers` is the worker count in the current spec."""
    state = decision.state
    broken = decision.state.broken
    if state.result is not None:
        result = state.message.partition(DELETED)[0]  # Drop the TTL note read back from the status.
        return CurrentPhase(state.result, state.reason, result + _until_deleted(observed))
    if state.suspended and observed.hold and not observed.spec.run_policy.suspend:
        where = "" if state.start is None else f". {resumption.next_attempt(observed.spec, before)}"
        return CurrentPhase("Suspended", observed.hold.reason, observed.hold.message + where)
    if state.suspended:
        return CurrentPhase("Suspended", "Suspended", _suspended(observed) + resumption.after_suspension(before))
    if broken is not None:
        where = resumption.next_attempt(observed.spec, before)
        if broken.reason == CHECKPOINT_SKIPPED:
            where = "The training resumes from the previous checkpoint"
        text_ = f"{broken.message}. {where}: restart {state.attempt + 1}" + _budget(observed, state.restarts)
        return CurrentPhase("Restarting", broken.reason, text_)
    if state.start_retry:
        retry = "The pods that timed out waiting are recreated, which does not count against runPolicy.backoffLimit"
        return CurrentPhase("Pending", SLOW_START, f"{state.start_retry}. {retry}")
    if images.outdated_pods(observed):
        return CurrentPhase("Pending", *images.describe(observed))
    if is_scaled(observed, desired_workers):
        return _scaling(observed, desired_workers, before)
    known = _stuck(observed, warnings) or _ending(observed)
    if known is not None:
        return known
    begun = started(observed)
    wanted = len(pods_of(observed.spec))
    if begun < wanted:
        replaced = next((f for f in reversed(state.failures) if f.attempt == state.attempt), None)
        if replaced is not None and (observed.spec.replaces_alone or replaced.scope == COORDINATOR):
            others = (
                "continue"
                if observed.spec.knobs.continues_without_worker or replaced.scope == COORDINATOR
                else "wait for it"
            )
            text_ = f"{replaced.message}. It is being replaced; the others {others}"
            return CurrentPhase("Running", replaced.reason, text_)
        return CurrentPhase("Pending", "PodsStarting", f"{begun} of {wanted} pods have started{_awaited(observed)}")
    return _running(observed, progress, before, state.attempt)


def _running(observed: Observed, progress: TrainingProgress | None, before: Object, attempt: int) -> CurrentPhase:
    """Describe a training whose pods have all started."""
    # An operator that has just started has not polled yet, so it relies on the previous status.
    previous = before.get("reason") if attempt == before.get("attempt", 0) else None
    if unanswered := silence.of_nodes(observed):
        return CurrentPhase("Running", silence.NODE_UNREACHABLE, unanswered)
    if progress is None and previous in (STALLED, join_timeout.NOBODY_JOINED, *launcher_hints.REASONS):
        return CurrentPhase("Running", previous, before["message"].partition(f"; {HELD}")[0])
    if progress is not None and progress.stall:
        return CurrentPhase("Running", STALLED, progress.stall)
    if warning := (progress and progress.launcher_warning) or join_timeout.warning(observed, progress, before):
        return CurrentPhase("Running", warning.reason, warning.message)
    transfer = progress.checkpoint.transfer if progress and progress.checkpoint else None
    if transfer and transfer.operation == "restoring":
        return CurrentPhase("Running", "Restoring", transfer.message or "restoring a checkpoint")
    if not (progress.training if progress else previous in ("Training", silence.NO_RECENT_STEP)):
        awaited = "the command's ranks to train" if observed.spec.runs_command else "every worker to join"
        where = f": {progress.start}" if progress and progress.start else ""
        where += join_timeout.istio_note(observed, progress)
        return CurrentPhase("Running", join_timeout.JOINING, f"all pods are running; waiting for {awaited}{where}")
    if without_steps := silence.of_steps(observed, before):
        return CurrentPhase("Running", silence.NO_RECENT_STEP, without_steps)
    origin = resumption.this_attempt(progress, before, attempt)
    if ranks := progress.ranks if progress else before.get("ranks"):
        return CurrentPhase(
            "Running", "Training", f"{ranks:,} {'ranks are' if ranks > 1 else 'rank is'} training{origin}"
        )
    return CurrentPhase("Running", "Training", f"all workers are training{origin}")


def _awaited(observed: Observed) -> str:
    """Name the first pods that have not started, and what they are doing."""
    pending = [p for p in observed.current if p.phase == "Pending"]
    shown = ", ".join(f"{p.replica} ({slow_starts.activity(p)})" for p in pending[:TROUBLES_SHOWN])
    more = f" and {len(pending) - TROUBLES_SHOWN} more" if len(pending) > TROUBLES_SHOWN else ""
    return f"; not started: {shown}{more}" if pending else ""


def _suspended(observed: Observed) -> str:
    if observed.spec.run_policy.suspend:
        return "runPolicy.suspend is true: set it to false to run the training"
    return "waiting for the old pods to terminate before resuming the training"


def is_scaled(observed: Observed, desired_workers: int) -> bool:
    """Return True if the desired worker count differs from this attempt's and the workers have not finished."""
    return desired_workers != observed.spec.workers.replicas and not completion.workers_are_done(observed)


def _scaling(observed: Observed, desired_workers: int, before: Object) -> CurrentPhase:
    """Describe a change of the worker count, which the CRD allows only with `checkpoint`."""
    change = f"workers.replicas was changed from {observed.spec.workers.replicas} to {desired_workers}"
    workers = f"{desired_workers} workers" if desired_workers > 1 else "1 worker"
    saves = "saves a checkpoint and " if resumption.saves_when_stopped(observed, before) else ""
    return CurrentPhase("Restarting", "Scaling", f"{change}: the training {saves}restarts with {workers}")


def started(observed: Observed) -> int:
    """Return the number of pods that have started, including those that have succeeded."""
    begun = {(p.role, p.ordinal) for p in observed.current if p.phase in ("Running", "Succeeded")}
    return len(begun | {(Role.WORKER, i) for i in observed.ended_workers})


def held_pods(observed: Observed) -> str:
    """Describe the terminating pods that another controller's finalizer blocks, or return "".

    Such pods are not replaced until they are deleted.
    """
    blocked = [
        p
        for p in observed.pods
        if p.finalizers and p.terminating is not None and observed.now > p.terminating + HELD_SECONDS
    ]
    if not blocked:
        return ""
    names = ", ".join(p.name for p in blocked[:TROUBLES_SHOWN]) + (", ..." if len(blocked) > TROUBLES_SHOWN else "")
    finalizers = ", ".join(sorted({name for p in blocked for name in p.finalizers})[:TROUBLES_SHOWN])
    return f"{HELD}{names} to be deleted, which is blocked by the finalizer {finalizers}: its owner must remove it"


def _ending(observed: Observed) -> CurrentPhase | None:
    """Return the phase for servers that are slow to exit after all scripts have ended, or None."""
    if not completion.workers_are_done(observed) or completion.seconds_since_last_worker(observed) < ENDING_SECONDS:
        return None
    names = ", ".join(p.replica for p in completion.waited_for(observed))
    task = "write the weights and exit" if role_templates.saves(observed.spec) else "exit"
    text_ = f"all scripts have finished; waiting for {names} to {task}"
    return CurrentPhase("Running", "ServersEnding", text_) if names else None


def _budget(observed: Observed, restarts: int) -> str:
    return f" ({restarts} of {observed.spec.run_policy.backoff_limit} restarts allowed by runPolicy.backoffLimit used)"


def _until_deleted(observed: Observed) -> str:
    ttl = observed.spec.run_policy.ttl_seconds_after_finished
    return "" if ttl is None else f"{DELETED}{ttl} s after it finished (runPolicy.ttlSecondsAfterFinished)"


def _stuck(observed: Observed, warnings: Mapping[str, Trouble]) -> CurrentPhase | None:
    """Describe the pods that cannot start, quoting the scheduler or kubelet. Identical messages are grouped."""
    troubles: dict[tuple[str, str, str | None], list[str]] = {}
    for pod in observed.current:
        trouble = pod.trouble or warnings.get(pod.uid)
        if trouble is not None and pod.phase == "Pending":
            is_root = ROOT_REFUSED in trouble.message
            fix = images.ROOT_ADVICE if is_root else images.pull_advice(observed, pod) or ADVICE.get(trouble.reason)
            fix = bad_hardware.waiting_advice(observed, pod) or fix
            troubles.setdefault((trouble.reason, trouble.message, fix), []).append(pod.replica)
    if not troubles:
        return None
    messages = []
    for (reason, message, fix), names in list(troubles.items())[:TROUBLES_SHOWN]:
        advice = f" ({fix})" if fix else ""
        shown = ", ".join(names[:TROUBLES_SHOWN]) + (
            f" and {len(names) - TROUBLES_SHOWN} more" if len(names) > TROUBLES_SHOWN else ""
        )
        messages.append(f"{shown}: {message or reason}{advice}")
    return CurrentPhase("Pending", next(iter(troubles))[0], "; ".join(messages))
