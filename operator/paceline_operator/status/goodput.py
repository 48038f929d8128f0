"""Keep a training's ledger in its status, so that it survives a restart of the operator. Pure."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from paceline_core.diagnosis.ledger import Ledger, RestartTimes, Stage, account, with_last_step
from paceline_core.lifecycle.launch import pods_of
from paceline_core.reporting.timestamps import whole
from paceline_operator.decisions import backoff, in_place
from paceline_operator.inputs import training_answer
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.persisted_state import TRAINING, PersistedState
from paceline_operator.inputs.training_answer import TrainingProgress
from paceline_operator.status.current_phase import is_scaled, started

Status = Mapping[str, Any]


def of_status(status: Status) -> Ledger | None:
    """Return the ledger in a status, or None if it has none."""
    return Ledger.from_status(status["goodput"]) if "goodput" in status else None


def updated(
    observed: Observed, state: PersistedState, desired_workers: int, progress: TrainingProgress | None, before: Status
) -> Ledger | None:
    """Return the ledger for the new status, which covers the time from the first pods to the end."""
    ledger = of_status(before)
    if state.start is None or (state.result is not None and ledger is None):
        return None
    start = whole(state.start)
    now = observed.now if state.completion is None else whole(state.completion)
    ledger = ledger or Ledger(start)
    if ledger.stage in (Stage.SUSPENDED, Stage.STOPPED):  # Only a resume, which sets a new start time, leaves these.
        now = max(now, start)
    attempt = before.get("attempt", 0)  # The state may have moved on to the next one.
    ledger = _with_restart(ledger, observed, state, before)
    stage = _stage(observed, state, desired_workers, progress)
    if state.result == "Failed" and ledger.stage is Stage.TRAINING:  # The time since its last step is no shutdown.
        stage = Stage.RESTART
    for pod in (*observed.pods, *observed.last_seen):  # A command's coordinator may outlast its attempt.
        is_late = pod.attempt < attempt and in_place.only_measures(observed, pod)
        if is_late and (late := training_answer.last_report([pod])) is not None:
            ledger = account(ledger, stage, now, replace(late, attempt=pod.attempt))
    pods = [pod for pod in (*observed.pods, *observed.last_seen) if pod.attempt == attempt]
    polled = progress.time_spent if progress else None
    last = training_answer.last_report(pods)
    for report in filter(None, (polled, last)):
        ledger = account(ledger, stage, now, replace(report, attempt=attempt))
    if last is None and (step := training_answer.last_update_of_workers(pods)) is not None:
        ledger = with_last_step(ledger, attempt, step, now)
    return account(account(ledger, stage, now), Stage.STOPPED if state.result else stage, now)


def seconds_left(ledger: Ledger | None, step: int, total_steps: int) -> float | None:
    """Return the time until the last step, at the mean speed of the latest start, or None if that is unknown."""
    latest = ledger.latest if ledger else None
    if ledger is None or latest is None or not latest.step_seconds or not 0 < step <= total_steps:
        return None
    # The start's own seconds are more if the operator has seen it late, and fewer if its coordinator was replaced.
    step_seconds = latest.step_seconds * max(1.0, sum(ledger.reported.values()) / latest.seconds)
    # With asynchronous parameter servers, the ledger counts the updates of all workers.
    return (total_steps - step) * step_seconds * latest.last_step / step


def _with_restart(ledger: Ledger, observed: Observed, state: PersistedState, before: Status) -> Ledger:
    """Return the ledger with the times of the current restart, on the operator's clock."""
    if state.result is not None or state.suspended:
        return ledger
    is_broken = state.broken is not None
    restart = ledger.restart_after(state.attempt if is_broken else state.attempt - 1)
    # An earlier release may have recorded the failure, and then its exact time is unknown.
    if restart is None and is_broken and PersistedState.from_status(before).broken is None:
        restart = RestartTimes(state.attempt, round(observed.now, 3))
    if restart is None or restart.running is not None:
        return ledger
    observed = replace(observed, state=state)
    has_stopped = not (is_broken and _is_stopping(observed))
    started_workers = sum(pod.is_worker and pod.phase != "Pending" for pod in observed.current)
    advanced = restart.advanced(
        observed.now,
        has_stopped=has_stopped,
        is_released=has_stopped and not (is_broken and _is_backing_off(observed)),
        is_running=not is_broken and started_workers >= observed.spec.workers.replicas,
    )
    return ledger.with_restart(advanced)


def _is_stopping(observed: Observed) -> bool:
    """Return True if a pod that the restart waits for still runs its processes, or stores their results."""
    awaited = (pod for pod in observed.pods if not (pod.is_standby or in_place.only_measures(observed, pod)))
    return any(pod.phase == "Running" or observed.is_transferring(pod) for pod in awaited)


def _is_backing_off(observed: Observed) -> bool:
    return TRAINING in observed.state.delays and backoff.after_attempt(observed).backoff_seconds(observed.now) > 0


def _stage(observed: Observed, state: PersistedState, desired_workers: int, progress: TrainingProgress | None) -> Stage:
    if state.result is not None:
        return Stage.STOPPED
    if state.suspended:
        return Stage.SUSPENDED
    if state.broken is not None or is_scaled(observed, desired_workers):
        return Stage.RESTART
    if progress is not None and progress.training and (progress.time_spent is None or progress.time_spent.begun):
        return Stage.TRAINING
    return Stage.STARTUP if started(observed) == len(pods_of(observed.spec)) else Stage.PENDING
