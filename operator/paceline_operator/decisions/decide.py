"""The operator's decisions: from a training's specification, its persisted state and the pods there are, to the new
state and what is to be done. Pure: the clock is an argument, and nothing is read or written here.

A decision either changes the state, and then does nothing else, or acts upon the state as it is. So a failure
is counted once, and a restart of the operator between the two is harmless.
"""

from dataclasses import replace

from paceline_core.launch import Role
from paceline_core.limits import Limit, words
from paceline_operator.decisions.completion import clean_up, complete, workers_are_done
from paceline_operator.decisions.decision import (
    REQUEUE_SECONDS,
    Decision,
    Observed,
    clear,
    finish,
    pods_of,
    soonest,
)
from paceline_operator.decisions.failure_policy import check_failures
from paceline_operator.decisions.persisted_state import TRAINING, PersistedState


def decide(it: Observed) -> Decision:
    """What to do next."""
    state, policy = it.state, it.spec.run_policy
    if state.result is not None:
        return clean_up(it)
    has_ended, is_ending = _has_ended(it), _is_ending(it)
    if policy.suspend and not (has_ended or is_ending):
        return _suspend(it)
    if state.suspended or state.start is None:
        return _begin(it)
    deadline = None if has_ended or (is_ending and state.joined) else policy.active_deadline_seconds
    if deadline is not None and it.now >= state.start + deadline:
        limit = words(Limit(deadline, "spec.runPolicy.activeDeadlineSeconds"))
        return finish(it, "Failed", "DeadlineExceeded", f"the training ran for longer than {limit}")
    return soonest(_continue(it), deadline and state.start + deadline - it.now)


def _has_ended(it: Observed) -> bool:
    """Whether all has come to its end, perhaps while no operator was there to see it."""
    begun = it.as_begun
    return not it.state.suspended and begun.servers_ended and workers_are_done(begun)


def _is_ending(it: Observed) -> bool:
    """Whether all scripts have ended well, and only servers are left: begun anew, everything would be made again."""
    return not it.state.suspended and it.state.broken is None and workers_are_done(it.as_begun)


def _continue(it: Observed) -> Decision:
    if it.state.broken is not None:
        return _restart(it)
    begun = it.as_begun
    updated = _updated_state(begun)
    known = replace(begun, state=updated)
    if workers_are_done(known):
        decision = complete(known)
    elif it.scales and updated == it.state:
        return _scale(it)
    elif it.scales:
        return Decision(updated, requeue_after=0)
    else:
        decision = check_failures(known) or _reconcile_pods(known)
    acts_on_update = updated != it.state and decision.state == updated
    return Decision(updated, requeue_after=0) if acts_on_update else decision


def _updated_state(it: Observed) -> PersistedState:
    """The state with what must outlive a pod: that all workers have joined, and which have ended well."""
    workers = it.spec.workers.replicas if it.state.workers is None else it.state.workers
    state = replace(it.state, joined=it.state.joined or it.joined, workers=workers)
    if it.ended_workers == state.ended:
        return state
    times = [p.noticed or it.now for p in it.current if p.is_worker and p.succeeded]
    return replace(state, ended=it.ended_workers, ended_time=max([*times, state.ended_time or 0.0]) or it.now)


def _begin(it: Observed) -> Decision:
    """First of all, or again after a suspension, when the pods of before have saved what they can, and ended."""
    if it.state.suspended and it.pods:
        return clear(it, it.pods)
    workers = it.spec.workers.replicas
    begun = replace(it.state, attempt_start=it.now, workers=workers, suspended=False)
    state = begun if it.state.start is None else it.state.next_attempt(it.now, workers)
    return Decision(replace(state, start=it.now), requeue_after=0)


def _suspend(it: Observed) -> Decision:
    if not it.state.suspended:
        return Decision(replace(it.state, suspended=True), requeue_after=0)
    return clear(it, it.pods)


def _restart(it: Observed) -> Decision:
    """The attempt has failed: away with its pods, wait, and begin the next, unless it came to its end even so."""
    if workers_are_done(begun := it.as_begun) and begun.servers_ended:
        return complete(begun)
    if it.pods:
        return clear(it, it.pods)
    wait = it.state.delays[TRAINING].left(it.now)
    if wait > 0:
        return Decision(it.state, requeue_after=wait)
    return Decision(it.state.next_attempt(it.now, it.spec.workers.replicas), requeue_after=0)


def _scale(it: Observed) -> Decision:
    """Another number of workers is asked for: all are told to end, which saves a checkpoint; others go on from it."""
    if it.pods:
        return clear(it, it.pods)
    return Decision(it.state.next_attempt(it.now, it.spec.workers.replicas), requeue_after=0)


def _reconcile_pods(it: Observed) -> Decision:
    """Make the pods that are missing, replace workers that failed alone, and take away what is left of before."""
    over = [p for p in it.pods if p.attempt != it.state.attempt or it.state.has_failure_of(p)]
    cleared = clear(it, over)
    there = {(p.role, p.ordinal) for p in it.pods} | {(Role.WORKER, i) for i in it.state.ended}
    missing = [r for r in pods_of(it.spec) if r not in there]
    formed = it.state.formed or (not missing and not over)
    if formed != it.state.formed:
        return Decision(replace(it.state, formed=True), requeue_after=0)
    delays = {r: _delay(it, r) for r in missing}
    create = tuple(r for r in missing if delays[r] <= 0)
    waits = [d for d in delays.values() if d > 0]
    waits_for = any(p.phase == "Pending" or p.terminating is not None for p in it.pods)
    late = create or it.servers_ended or waits_for
    if cleared.requeue_after is not None or late:
        waits.append(REQUEUE_SECONDS)
    return replace(cleared, create=create, requeue_after=min(waits, default=None))


def _delay(it: Observed, replica: tuple[Role, int]) -> float:
    delay = it.state.delays.get(f"{replica[0]}-{replica[1]}")
    return delay.left(it.now) if delay else 0.0
