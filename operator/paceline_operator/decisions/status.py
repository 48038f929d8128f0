"""The status that people read: phase, conditions and figures. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from paceline_core import metric_series
from paceline_core.attribution import Cause
from paceline_operator.decisions import checkpoint_condition, goodput, pod_failures, resumption
from paceline_operator.decisions.current_phase import CurrentPhase, current_phase, is_scaled, started
from paceline_operator.decisions.decision import Decision, Observed, pods_of
from paceline_operator.decisions.goodput import Ledger, Stage
from paceline_operator.decisions.observe import Pod, Trouble
from paceline_operator.decisions.persisted_state import PersistedState, text, whole
from paceline_operator.decisions.training_answer import SlowWorker, Straggler, TrainingProgress

Object = dict[str, Any]
Fact = tuple[bool, str, str]  # whether a condition holds, reason, message
STRAGGLING, ADVICE, QUARANTINED = "Straggling", "Advice", "Quarantined"
CONDITIONS = (
    "Ready",
    "Progressing",
    STRAGGLING,
    ADVICE,
    QUARANTINED,
    checkpoint_condition.TYPE,  # Only with spec.checkpoint.
    "Suspended",
    "Succeeded",
    "Failed",
    "Finished",
)
NOBODY_WAITS = (False, "NobodyWaits", "no worker makes the others wait")
NO_ADVICE = (False, "NothingFaster", "no strategy is known that would be faster")
NOBODY_QUARANTINED = (False, "NobodyQuarantined", "no worker was put in quarantine")
SLOW = {Cause.DATA: "SlowData", Cause.COMPUTE: "SlowCompute", Cause.SEND: "SlowSend"}
BECAUSE = {Cause.DATA: "its data", Cause.COMPUTE: "computing", Cause.SEND: "sending", Cause.UNKNOWN: "not known"}


def status(
    it: Observed,
    decision: Decision,
    progress: TrainingProgress | None,
    warnings: Mapping[str, Trouble],
    before: Object,
    refusal: Trouble | None = None,
    volume_warning: str | None = None,
) -> Object:
    """The whole new status; `refusal`: why a pod that is missing is not made."""
    saved = resumption.figures(it, progress, before)
    asked, it = it.spec.workers.replicas, it.as_begun
    current = current_phase(it, decision, asked, progress, warnings, {**before, **saved})
    if refusal is not None:
        current = replace(current, reason=refusal.reason, message=refusal.message)
    facts = {
        **_of_phase(current),
        STRAGGLING: _straggling(decision.state, progress, before),
        ADVICE: _advice(decision.state, progress, before),
        QUARANTINED: _quarantined(decision.state),
    }
    if it.spec.checkpoint is not None:
        report = resumption.report(it, progress)
        facts[checkpoint_condition.TYPE] = checkpoint_condition.decide(report, before, volume_warning)
    return {
        "observedGeneration": it.generation,
        "phase": current.phase,
        "reason": current.reason,
        "message": current.message,
        "device": "gpu" if it.spec.workers.has_devices else "cpu",
        "observability": {"level": str(metric_series.level(it.spec)), "reason": metric_series.why(it.spec)},
        **decision.state.to_status(),
        **_figures(it, progress, before),
        **saved,
        **_goodput(it, decision.state, asked, progress, before),
        "conditions": _conditions(facts, before.get("conditions", ()), it.generation, it.now),
    }


def refused(
    generation: int, now: float, before: Object, reason: str, problems: Sequence[str], phase: str = "Failed"
) -> Object:
    """The status of a training that cannot be run as it is written; one that has begun stays in its phase."""
    message, ends = "; ".join(problems), phase == "Failed"
    others: dict[str, Fact] = {STRAGGLING: NOBODY_WAITS, ADVICE: NO_ADVICE, QUARANTINED: NOBODY_QUARANTINED}
    known = {c["type"]: (c["status"] == "True", c["reason"], c["message"]) for c in before.get("conditions", ())}
    if not ends:
        others = {name: known.get(name, fact) for name, fact in others.items()}
    if checkpoint_condition.TYPE in known:
        others[checkpoint_condition.TYPE] = known[checkpoint_condition.TYPE]
    facts = _of_phase(CurrentPhase(phase, reason, message)) | others
    ledger = Ledger.from_status(before["goodput"]) if "goodput" in before and ends else None
    return {
        **before,
        "observedGeneration": generation,
        "phase": phase,
        "reason": reason,
        "message": message,
        **({"goodput": goodput.account(ledger, Stage.STOPPED, whole(now)).to_status()} if ledger else {}),
        "conditions": _conditions(facts, before.get("conditions", ()), generation, now),
    }


def _of_phase(it: CurrentPhase) -> dict[str, Fact]:
    """The conditions that follow from it."""
    holds = {
        "Ready": it.phase == "Running",
        "Progressing": it.phase in ("Pending", "Running", "Restarting"),
        "Suspended": it.phase == "Suspended",
        "Succeeded": it.phase == "Succeeded",
        "Failed": it.phase == "Failed",
        "Finished": it.phase in ("Succeeded", "Failed"),
    }
    return {name: (value, it.reason, it.message) for name, value in holds.items()}


def _straggling(state: PersistedState, progress: TrainingProgress | None, before: Object) -> Fact:
    """Who makes the others wait."""
    if state.result is not None or state.suspended or state.broken is not None:
        return NOBODY_WAITS
    if progress is None:
        return _as_before(STRAGGLING, state, before) or NOBODY_WAITS
    if progress.straggler is not None:
        return True, SLOW.get(progress.straggler.cause or Cause.UNKNOWN, "SlowWorker"), _waiting(progress.straggler)
    if progress.slow_worker is not None:
        return False, "NobodyWaits", _alone(progress.slow_worker)
    return NOBODY_WAITS


def _advice(state: PersistedState, progress: TrainingProgress | None, before: Object) -> Fact:
    """Whether another strategy would be faster: still of use when the training is over."""
    if progress is None or state.result is not None:
        return _as_before(ADVICE, state, before) or NO_ADVICE
    it = progress.advice
    if it is None:
        return NO_ADVICE
    return True, "FasterStrategy", f"{it.strategy} would bring {it.times:.1f} times the batches a second"


def _as_before(name: str, state: PersistedState, before: Object) -> Fact | None:
    """What is not known now stays as it was in the same attempt."""
    old = next((c for c in before.get("conditions", ()) if c["type"] == name), None)
    if old is None or state.attempt != before.get("attempt", 0):
        return None
    return old["status"] == "True", old["reason"], old["message"]


def _quarantined(state: PersistedState) -> Fact:
    """The newest worker that was put in quarantine, as long as its failure is kept."""
    newest = next((f for f in reversed(state.failures) if f.reason == pod_failures.QUARANTINED), None)
    return NOBODY_QUARANTINED if newest is None else (True, newest.reason, f"{text(newest.time)}: {newest.message}")


def _waiting(it: Straggler) -> str:
    since = f" since {datetime.fromtimestamp(it.since, UTC):%H:%M:%S} UTC" if it.since else ""
    of_round = f" of {it.round * 1e3:.0f} ms" if it.round else ""
    cost = f"; it costs {it.cost:.0%} of the throughput" if it.cost is not None else ""
    lag = f"{it.share:.0%} of all waiting, {it.lag * 1e3:.0f} ms in each round{of_round}"
    return f"{it.worker} makes the others wait{since}: {lag}{cost}{_because(it.cause)}"


def _alone(it: SlowWorker) -> str:
    how = "slow and stale" if it.stale else "slow"
    return f"{it.worker} is {how}, but nobody waits for it{_because(it.cause)}"


def _because(cause: Cause | None) -> str:
    return f"; cause: {BECAUSE[cause]}" if cause else ""


def _stage(it: Observed, state: PersistedState, asked: int, progress: TrainingProgress | None) -> Stage:
    """What the training's time is spent on."""
    if state.result is not None or state.suspended:
        return Stage.STOPPED
    if state.broken is not None or is_scaled(it, asked):
        return Stage.RESTART
    if progress is not None and progress.training and (progress.time_spent is None or progress.time_spent.begun):
        return Stage.TRAINING
    return Stage.STARTUP if started(it) == len(pods_of(it.spec)) else Stage.PENDING


def _goodput(
    it: Observed, state: PersistedState, asked: int, progress: TrainingProgress | None, before: Object
) -> Object:
    """The ledger of productive and lost time, from the first pods until the end."""
    if state.start is None or (state.result is not None and "goodput" not in before):
        return {}
    start, now = whole(state.start), it.now if state.completion is None else whole(state.completion)
    ledger = Ledger.from_status(before["goodput"]) if "goodput" in before else Ledger(start)
    if ledger.stage is Stage.STOPPED:  # only a resumption, with a new start, ends it
        now = max(now, start)
    ledger = goodput.account(ledger, _stage(it, state, asked, progress), now, progress.time_spent if progress else None)
    return {"goodput": ledger.to_status()}


def _figures(it: Observed, progress: TrainingProgress | None, before: Object) -> Object:
    """How many there are, and how far they have come; what is not known now stays as it was."""
    pods, workers = it.current, it.spec.workers.replicas
    out: Object = {
        "strategy": it.spec.mode,
        "workers": _count([p for p in pods if p.is_worker], workers, it.ended_workers),
        "servers": _count([p for p in pods if not p.is_worker], len(pods_of(it.spec)) - workers),
    }
    kept = ("step", "totalSteps", "progress", "loss", "reported", "slowestWorker", "lastStepTime")
    fresh = it.state.attempt == before.get("attempt", 0)
    if progress is None or progress.step is None:
        return out | {k: before[k] for k in kept if k in before and fresh}
    slowest = progress.straggler or progress.slow_worker
    same = fresh and progress.step == before.get("step") and "lastStepTime" in before
    total = progress.total_steps or (before.get("totalSteps") if fresh else None)
    found: Object = {
        "step": progress.step,
        "totalSteps": total,
        "progress": f"{progress.step / total:.0%}" if total else None,
        "loss": progress.loss,
        "reported": dict(progress.reported or {}) or None,
        "slowestWorker": slowest.worker if slowest else None,
        "lastStepTime": before["lastStepTime"] if same else text(it.now) if progress.training else None,
    }
    return out | {k: v for k, v in found.items() if v is not None}


def _count(pods: Sequence[Pod], desired: int, ended: frozenset[int] = frozenset()) -> Object:
    ready = sum(p.ready and p.phase == "Running" for p in pods)
    succeeded = len(ended | {p.ordinal for p in pods if p.succeeded})
    return {
        "desired": desired,
        "ready": ready,
        "succeeded": succeeded,
        "failed": sum(p.phase == "Failed" for p in pods),
        "summary": f"{ready + succeeded}/{desired}",
    }


def _conditions(facts: Mapping[str, Fact], before: Sequence[Object], generation: int, now: float) -> list[Object]:
    """The conditions, with the time at which each last changed its status."""
    old = {c["type"]: c for c in before}
    out = []
    for name in sorted(facts, key=CONDITIONS.index):
        holds, reason, message = facts[name]
        state = "True" if holds else "False"
        same = old.get(name, {}).get("status") == state
        out.append(
            {
                "type": name,
                "status": state,
                "observedGeneration": generation,
                "lastTransitionTime": old[name]["lastTransitionTime"] if same else text(now),
                "reason": reason,
                "message": message,
            }
        )
    return out
