"""Build the user-facing status: phase, conditions and figures. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from paceline_core.diagnosis import memory
from paceline_core.diagnosis.findings import FindingCause
from paceline_core.diagnosis.ledger import Stage, account
from paceline_core.failures.ends import QUARANTINED as WORKER_QUARANTINED
from paceline_core.failures.launcher_hints import NOT_MEASURED
from paceline_core.lifecycle.launch import pods_of
from paceline_core.manifest import record_policy, results_policy
from paceline_core.reporting import metric_series, status_fields
from paceline_core.reporting.timestamps import text, whole
from paceline_core.status import BriefFinding, Verdict
from paceline_operator.decisions import resumption
from paceline_operator.decisions.decision import Decision
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.persisted_state import PersistedState
from paceline_operator.inputs.pod_view import Pod, Trouble
from paceline_operator.inputs.status_parts import (
    Condition,
    Figures,
    MetricsLevel,
    Overview,
    PodCounts,
)
from paceline_operator.inputs.training_answer import SlowWorker, TrainingProgress
from paceline_operator.status import (
    checkpoint_condition,
    figures,
    goodput,
    gpu_condition,
    health_condition,
    kept_condition,
    mark_condition,
    progress_condition,
    record_condition,
    results_condition,
    sidecar_condition,
)
from paceline_operator.status.current_phase import CurrentPhase, current_phase, held_pods

Object = dict[str, Any]
Fact = tuple[bool | None, str, str]  # (condition is true or None if that is unknown, reason, message)
STRAGGLING = "Straggling"
ADVICE = "Advice"
QUARANTINED = "Quarantined"
MEMORY_GROWING = "MemoryGrowing"
CONDITIONS = (
    "Ready",
    "Progressing",
    STRAGGLING,
    ADVICE,
    QUARANTINED,
    checkpoint_condition.TYPE,  # Only with spec.checkpoint.
    gpu_condition.TYPE,  # Only while it holds.
    MEMORY_GROWING,  # Only while it holds.
    health_condition.TYPE,  # Only while it holds.
    progress_condition.TYPE,  # Only while work is lost or at risk.
    sidecar_condition.TYPE,  # Only while it holds.
    mark_condition.TYPE,  # Only while it holds.
    kept_condition.TYPE,  # Only while runPolicy.keepFailedPodsSeconds applies.
    results_policy.CONDITION,  # Only with spec.results.
    record_policy.CONDITION,  # Only with a record.
    "Suspended",
    "Succeeded",
    "Failed",
    "Finished",
    "Stalled",  # Only once failed. Flux and Helm take it to mean that waiting is pointless.
)
# The phase's message would be misleading beside these conditions while they are false.
WHILE_FALSE = {
    "Suspended": "the training is not suspended",
    "Succeeded": "the training has not succeeded",
    "Failed": "the training has not failed",
    "Finished": "the training has not finished",
}
NOBODY_WAITS = (False, "NobodyWaits", "no worker makes the others wait")
NO_ADVICE = (False, "NothingFaster", "no other strategy is known to be faster")
NOBODY_QUARANTINED = (False, "NobodyQuarantined", "no worker has been quarantined")
SLOW: dict[str, str] = {
    FindingCause.DATA: "SlowData",
    FindingCause.COMPUTE: "SlowCompute",
    FindingCause.SEND: "SlowSend",
}
CAUSE_TEXT = {
    FindingCause.DATA: "its data",
    FindingCause.COMPUTE: "computing",
    FindingCause.SEND: "sending",
    FindingCause.UNKNOWN: "not known",
}
SEE_FINDINGS = (False, "NobodyWaits", "no particular worker is slow; status.findings says where the time goes")


def status(
    observed: Observed,
    decision: Decision,
    progress: TrainingProgress | None,
    warnings: Mapping[str, Trouble],
    before: Object,
    refusal: Trouble | None = None,
    volume_warning: str | None = None,
) -> Object:
    """Return the complete new status. `refusal` is why a missing pod could not be created."""
    saved = resumption.figures(observed, progress, before)
    desired_workers = observed.spec.workers.replicas
    observed = observed.as_started
    current = current_phase(observed, decision, desired_workers, progress, warnings, {**before, **saved})
    if decision.state.result is None and (held := held_pods(observed)):
        current = replace(current, message=f"{current.message}; {held}")
    if refusal is not None:
        current = replace(current, reason=refusal.reason, message=refusal.message)
    facts = {
        **_of_phase(current),
        STRAGGLING: _straggling(decision.state, progress, before),
        ADVICE: _advice(decision.state, progress, before),
        QUARANTINED: _quarantined(decision.state),
    }
    if before.get("phase") == current.phase == "Succeeded":  # An upgrade does not change a finished training's history.
        facts["Ready"] = _previous_condition("Ready", decision.state, before) or facts["Ready"]
    if observed.spec.checkpoint is not None:
        report = resumption.report(observed, progress)
        facts[checkpoint_condition.TYPE] = checkpoint_condition.decide(report, before, volume_warning)
    is_measured = not _is_unmeasured(decision.state, current, progress)
    ledger = goodput.updated(observed, decision.state, desired_workers, progress, before) if is_measured else None
    optional = {
        gpu_condition.TYPE: gpu_condition.decide(progress, before) if observed.spec.workers.has_devices else None,
        MEMORY_GROWING: _memory_growing(decision.state, progress, before),
        health_condition.TYPE: health_condition.decide(progress, before),
        progress_condition.TYPE: progress_condition.decide(progress, ledger, before),
        sidecar_condition.TYPE: sidecar_condition.decide(observed),
        mark_condition.TYPE: mark_condition.decide(observed),
        kept_condition.TYPE: kept_condition.decide(replace(observed, state=decision.state)),
        record_policy.CONDITION: record_condition.decide(observed, decision.state, before),
    }
    if observed.spec.results is not None:
        optional[results_policy.CONDITION] = results_condition.decide(observed, decision.state, before)
    facts |= {name: fact for name, fact in optional.items() if fact}
    pods = observed.current
    workers = observed.spec.workers.replicas
    in_attempt = before if observed.state.attempt == before.get("attempt", 0) else {}
    shown = figures.reported(progress, status_fields.read(Figures, in_attempt), ledger, observed.now)
    shown = figures.at_suspension(shown, observed, ledger) if decision.state.suspended else shown
    if decision.state.result is not None or decision.state.suspended:
        shown = replace(shown, time_left=None, unsaved=None)
    overview = Overview(
        observed_generation=observed.generation,
        phase=current.phase,
        reason=current.reason,
        message=current.message,
        conditions=_conditions(facts, before.get("conditions", ()), observed.generation, observed.now),
        strategy=observed.spec.mode,
        device="gpu" if observed.spec.workers.has_devices else "cpu",
        observability=MetricsLevel(str(metric_series.level(observed.spec)), metric_series.why(observed.spec)),
        workers=_count([p for p in pods if p.is_worker], workers, observed.ended_workers),
        servers=_count([p for p in pods if not p.is_worker], len(pods_of(observed.spec)) - workers),
        ranks=in_attempt.get("ranks") if progress is None or progress.ranks is None else progress.ranks,
    )
    return {
        **status_fields.write(overview),
        **decision.state.to_status(),
        **status_fields.write(shown),
        **saved,
        **({"record": observed.record.to_status()} if observed.record else {}),
        **({"goodput": ledger.to_status()} if ledger else {}),
    }


def refused(
    generation: int, now: float, before: Object, reason: str, problems: Sequence[str], phase: str = "Failed"
) -> Object:
    """Return the status of a training whose spec cannot be run. One that has already started keeps its phase."""
    message = "; ".join(problems)
    ends = phase == "Failed"
    others: dict[str, Fact] = {STRAGGLING: NOBODY_WAITS, ADVICE: NO_ADVICE, QUARANTINED: NOBODY_QUARANTINED}
    known = {c["type"]: (c["status"] == "True", c["reason"], c["message"]) for c in before.get("conditions", ())}
    if not ends:
        others = {name: known.get(name, fact) for name, fact in others.items()}
    if checkpoint_condition.TYPE in known:
        others[checkpoint_condition.TYPE] = known[checkpoint_condition.TYPE]
    facts = _of_phase(CurrentPhase(phase, reason, message)) | others
    ledger = goodput.of_status(before) if ends else None
    conditions = _conditions(facts, before.get("conditions", ()), generation, now)
    return {
        **before,
        **status_fields.write(Overview(generation, phase, reason, message, conditions)),
        **({"goodput": account(ledger, Stage.STOPPED, whole(now)).to_status()} if ledger else {}),
    }


def _of_phase(current: CurrentPhase) -> dict[str, Fact]:
    """Return the conditions that follow from the phase."""
    holds = {
        "Ready": current.phase in ("Running", "Succeeded"),  # Flux and Helm wait for as long as it is false.
        "Progressing": current.phase in ("Pending", "Running", "Restarting"),
        "Suspended": current.phase == "Suspended",
        "Succeeded": current.phase == "Succeeded",
        "Failed": current.phase == "Failed",
        "Finished": current.phase in ("Succeeded", "Failed"),
        **({"Stalled": True} if current.phase == "Failed" else {}),
    }
    return {
        name: (value, current.reason, current.message if value else WHILE_FALSE.get(name, current.message))
        for name, value in holds.items()
    }


def _straggling(state: PersistedState, progress: TrainingProgress | None, before: Object) -> Fact:
    """Return the Straggling condition, which names the worker that the others wait for."""
    if state.result is not None or state.suspended or state.broken is not None:
        return NOBODY_WAITS
    if progress is None:
        return _previous_condition(STRAGGLING, state, before) or NOBODY_WAITS
    if progress.straggler is not None:
        return (
            True,
            SLOW.get(progress.straggler.cause or FindingCause.UNKNOWN, "SlowWorker"),
            _straggler_message(progress.straggler, progress.findings),
        )
    if progress.slow_worker is not None:
        return False, "NobodyWaits", _slow_worker_message(progress.slow_worker)
    return SEE_FINDINGS if progress.findings else NOBODY_WAITS


def _advice(state: PersistedState, progress: TrainingProgress | None, before: Object) -> Fact:
    """Return the Advice condition, which names a faster strategy. It is kept after the training ends."""
    if progress is None or state.result is not None:
        return _previous_condition(ADVICE, state, before) or NO_ADVICE
    advice = progress.advice
    if advice is None:
        return NO_ADVICE
    return (
        True,
        "FasterStrategy",
        f"{advice.strategy} would process {advice.times:.1f} times as many batches per second",
    )


def _memory_growing(state: PersistedState, progress: TrainingProgress | None, before: Object) -> Fact | None:
    """Return the MemoryGrowing condition, or None if it does not hold."""
    if state.result is not None or state.suspended or state.broken is not None:
        return None
    if progress is None:
        return _previous_condition(MEMORY_GROWING, state, before)
    first = memory.most_urgent(each for each in progress.memory.items() if each[0] not in progress.done)
    return None if first is None else (True, MEMORY_GROWING, memory.warning(*first))


def _previous_condition(name: str, state: PersistedState, before: Object) -> Fact | None:
    """Return the previous value of a condition, or None if it is absent or from another attempt."""
    old = next((c for c in before.get("conditions", ()) if c["type"] == name), None)
    if old is None or state.attempt != before.get("attempt", 0):
        return None
    return old["status"] == "True", old["reason"], old["message"]


def _quarantined(state: PersistedState) -> Fact:
    """Return the Quarantined condition, which names the latest quarantined worker while its failure is on record."""
    newest = next((f for f in reversed(state.failures) if f.reason == WORKER_QUARANTINED), None)
    return NOBODY_QUARANTINED if newest is None else (True, newest.reason, f"{text(newest.time)}: {newest.message}")


def _straggler_message(straggler: Verdict, findings: Sequence[BriefFinding]) -> str:
    since = f" since {datetime.fromtimestamp(straggler.since, UTC):%H:%M:%S} UTC" if straggler.since else ""
    if finding := next((each for each in findings if each.workers), None):
        verb = "makes" if finding.workers == f"worker-{straggler.worker}" else "make"
        cost = f"it costs {finding.cost:.0%} of the step time"
        return f"{finding.workers} {verb} the others wait{since}: {finding.evidence}; {cost}"
    of_round = f" of {straggler.round_seconds * 1e3:.0f} ms" if straggler.round_seconds else ""
    cost = f"; it costs {straggler.cost:.0%} of the throughput" if straggler.cost is not None else ""
    lag = f"{straggler.lag_share:.0%} of all waiting, {straggler.lag_seconds * 1e3:.0f} ms in each round{of_round}"
    return f"worker-{straggler.worker} makes the others wait{since}: {lag}{cost}{_cause_note(straggler.cause)}"


def _slow_worker_message(worker: SlowWorker) -> str:
    adjective = "slow and stale" if worker.stale else "slow"
    return f"worker-{worker.worker} is {adjective}, but nobody waits for it{_cause_note(worker.cause)}"


def _cause_note(cause: str | None) -> str:
    return f"; cause: {CAUSE_TEXT.get(FindingCause(cause), cause.replace('_', ' '))}" if cause else ""


def _is_unmeasured(state: PersistedState, current: CurrentPhase, progress: TrainingProgress | None) -> bool:
    """Return True if none of the command's ranks is measured, in which case the whole run would count as startup."""
    has_ended_without = state.result is not None and progress is not None and progress.ranks == 0
    return not (state.joined or state.trained) and (current.reason == NOT_MEASURED or has_ended_without)


def _count(pods: Sequence[Pod], desired: int, ended: frozenset[int] = frozenset()) -> PodCounts:
    ready = sum(p.ready and p.phase == "Running" for p in pods)
    succeeded = len(ended | {p.ordinal for p in pods if p.succeeded})
    failed = sum(p.phase == "Failed" for p in pods)
    return PodCounts(desired, ready, succeeded, failed, summary=f"{ready + succeeded}/{desired}")


def _conditions(
    facts: Mapping[str, Fact], before: Sequence[Object], generation: int, now: float
) -> tuple[Condition, ...]:
    """Return the conditions, each with the time at which its status last changed."""
    old = {c["type"]: c for c in before}
    out = []
    for name in sorted(facts, key=CONDITIONS.index):
        holds, reason, message = facts[name]
        state = "Unknown" if holds is None else "True" if holds else "False"
        same = old.get(name, {}).get("status") == state
        changed = old[name]["lastTransitionTime"] if same else text(now)
        out.append(Condition(name, state, generation, changed, reason, message))
    return tuple(out)
