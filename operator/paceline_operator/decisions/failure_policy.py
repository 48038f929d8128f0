"""Collect a training's failed pods for the failure table, and record its verdict in the state. Pure.

paceline_core/failures/policy.py has the rules. Around them, `apply` takes these steps:

1. Wait while only victims have failed, because the pod that caused it may not have shown yet. A victim is a pod that
   failed only because another one did.
2. If the victims waited for a lost node or a slow start, excuse them, and name that instead. Add what
   the nodes say about hardware.
3. Let the table choose the cause, say whether it counts, and choose between one pod, all pods, and the end. It may
   need a newer report of the training for that, which means waiting again.
4. Record the failure. With a pod that is replaced alone, record all others that are, so that a lost node takes one
   write. `decide.py` acts on the record in the next reconciliation.

Nothing is kept between calls but the state, so an operator that has just started continues from any step.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from paceline_core.failures import policy, repetition
from paceline_core.failures.ends import End
from paceline_core.failures.policy import Action, FailureVerdict, History, Policy
from paceline_core.failures.recorded import RecordedFailure
from paceline_core.lifecycle.launch import Role, pods_of
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.manifest.run_policy import CleanPodPolicy
from paceline_operator.decisions import (
    bad_hardware,
    bad_nodes,
    failure_message,
    in_place,
    lost_nodes,
    node_penalties,
    slow_starts,
)
from paceline_operator.decisions.decision import Decision, finish
from paceline_operator.decisions.node_penalties import NodeEvidence
from paceline_operator.inputs import pod_ends
from paceline_operator.inputs.contacts import CONFIRM_SECONDS
from paceline_operator.inputs.observed import Observed, failed_on_its_own
from paceline_operator.inputs.persisted_state import TRAINING
from paceline_operator.inputs.pod_view import Pod
from paceline_operator.objects import labels

SETTLE_SECONDS = 3.0  # Time after a failure for related reports and events to arrive.
# Time after a victim's failure for the root cause to appear: a failing server notifies the others before it exits.
VICTIM_SECONDS = Timeouts.refusal + SETTLE_SECONDS
# Time after a failure for the control server to respond, or for Kubernetes to notice a lost node.
UNANSWERED_SECONDS = 60.0
PROBING_SECONDS = 2 * CONFIRM_SECONDS


def check_failures(observed: Observed) -> Decision | None:
    """Record a new failure, or end the training because of it. Return None if there is none."""
    failed = unrecorded(observed, observed.current)
    victims = all(end.is_victim for end in failed)  # Also True if nothing has failed.
    missing = (
        check_missing(observed) if observed.state.formed and (victims or _lost_with_server(observed, failed)) else None
    )
    return missing or (apply(observed, failed) if failed else None)


def check_straggler(observed: Observed) -> Decision | None:
    """Record a straggler that is due for replacement as a failure, which deletes its pod. Return None if none is."""
    end = bad_nodes.straggler_to_replace(observed)
    if end is None:
        return None
    pod = observed.by_replica[end.replica]
    return _record_disruption(observed, end, observed.replaces_alone(pod.role, pod.ordinal))


def _lost_with_server(observed: Observed, failed: Sequence[End]) -> bool:
    """Return True if a server pod is gone and the failures are all disruptions of individually replaceable workers."""
    is_gone = not observed.spec.ring and sum(not p.is_worker for p in observed.current) < observed.spec.server.replicas
    pods = ((end, observed.by_replica[end.replica]) for end in failed)
    return is_gone and all(end.is_disruption and observed.replaces_alone(p.role, p.ordinal) for end, p in pods)


def unrecorded(observed: Observed, pods: Sequence[Pod]) -> list[End]:
    """Return an `End` for each pod that has failed or is terminating, unless its failure is already recorded.

    Workers that were already done are skipped, because a replacement would have nothing to do.
    """
    state = observed.state
    nodes = lost_nodes.given_up(observed)
    failed = []
    for pod in pods:
        if (pod.is_worker and pod.ordinal in observed.done_workers) or state.has_failure_of(pod):
            continue
        if end := pod_ends.of_pod(pod) or lost_nodes.end_of(observed, pod, nodes) or in_place.timed_out(observed, pod):
            end = replace(
                end,
                time=pod.noticed,
                # Keeping the pods may be the cause. A failure in new ones counts.
                is_excused=state.trained and not state.joined and in_place.has_failed_again(pod),
                is_replacement=pod.failures > 0,
                only_measures=in_place.only_measures(observed, pod),
            )
            failed.append(end)
    return failed


def apply(observed: Observed, failed: Sequence[End]) -> Decision:
    """Record the root cause of these failures, or all of them at once if each pod is replaced individually."""
    victims = [observed.by_replica[end.replica] for end in failed if end.is_victim]
    behind = _cause_of_victims(observed, victims) if victims else None
    if behind is not None and behind.is_disruption:
        failed = [replace(end, is_excused=True) if end.is_victim else end for end in failed]
    failed = bad_hardware.classified(observed, failed)
    state = observed.state
    replaced_at = max((f.time for f in state.failures if f.attempt == state.attempt), default=None)
    faults = bad_hardware.recent_faults(observed)
    history = History(observed.now, state.restarts, replaced_at, state.repetition, faults, observed.has_stepped)
    verdict = _judge(observed, failed, history)
    cause = verdict.cause
    is_early = (cause.is_victim and _awaits_cause(observed, cause)) or bad_hardware.may_spread(observed, cause)
    if verdict.action is Action.WAIT or is_early:
        return Decision(state, requeue_after=1.0)
    if cause.is_victim and behind is not None and slow_starts.may_pass(behind):
        observed = replace(observed, state=slow_starts.noted(observed, behind))
        if slow_starts.can_retry(observed):
            return slow_starts.begin_retry(observed, behind)
    observed = replace(observed, state=replace(observed.state, repetition=verdict.repetition))
    if verdict.action is Action.REPLACE:
        history = replace(history, replaced_at=replaced_at if cause.is_victim else observed.now, repetition=None)
        return _record(observed, _replaced_together(observed, verdict, history), failed)
    if cause.is_victim and behind is not None:
        verdict = replace(verdict, cause=End(cause.replica, behind.reason, behind.message))
    return _record(observed, [verdict], failed if behind is None or not cause.is_victim else ())


def _judge(observed: Observed, failed: Sequence[End], history: History) -> FailureVerdict:
    return policy.decide(failed, observed.spec, Policy(), history, partial(_is_replaceable, observed))


def _replaced_together(observed: Observed, first: FailureVerdict, history: History) -> list[FailureVerdict]:
    """Return `first`, and the verdict for each other failed pod that can be replaced individually.

    The remaining failures are handled in a later reconciliation.
    """
    verdicts = [first]
    restarts = history.restarts + first.counts
    for end in first.others:
        verdict = _judge(observed, [end], replace(history, restarts=restarts))
        if verdict.action is Action.REPLACE:
            verdicts.append(verdict)
            restarts += verdict.counts
    return verdicts


def _awaits_cause(observed: Observed, victim: End) -> bool:
    """Return True if the decision should wait, because the failure that caused this victim to fail may still appear."""
    # A pod that ran out of memory shows that only when it exits, after it has stored its files.
    is_storing = any(observed.is_transferring(p) and not p.waits for p in observed.current)
    # A node that has just stopped answering is given up soon, and its pods are then the cause.
    is_probing = observed.contacts.is_failing and observed.now < (victim.time or 0.0) + PROBING_SECONDS
    return is_storing or is_probing or _is_recent(observed, victim)


def _is_recent(observed: Observed, victim: End) -> bool:
    return observed.now < (victim.time or observed.now) + VICTIM_SECONDS


def _is_replaceable(observed: Observed, end: End) -> bool | None:
    """Return True if the training can take a replacement for this pod, or None if that is not yet known."""
    pod = observed.by_replica[end.replica]
    if end.is_victim and _is_recent(observed, end):
        return None
    control_server = observed.current[0]
    if pod.is_worker and not control_server.is_worker and control_server.node in observed.contacts.silent:
        return False  # The worker's snapshot was there.
    # A startup failure usually hits every worker in turn, so count it once.
    fails_to_start = observed.spec.knobs.replacement_resumes_step and not observed.state.joined
    if not observed.replaces_alone(pod.role, pod.ordinal) or (fails_to_start and failed_on_its_own(pod)):
        return None if _report_may_be_stale(observed, pod) else False
    return _servers_continue(observed, pod.noticed or observed.now) if end.is_victim else True


def _servers_continue(observed: Observed, since: float) -> bool | None:
    """Return whether the training continues after a worker failed as a victim, or None if that is not yet known."""
    if any(p.phase != "Running" or p.unreachable for p in observed.current if not p.is_worker):
        return False
    # `reported_at` is None if the operator has just started. A failed server keeps responding for a few seconds.
    if observed.reported_at is None or observed.reported_at > since + Timeouts.refusal:
        return True
    return None if observed.now < since + UNANSWERED_SECONDS else False


def _report_may_be_stale(observed: Observed, pod: Pod) -> bool:
    """Return True if the last report may predate the worker's exit, so a newer one may show it as replaceable."""
    if not pod.is_worker or not observed.spec.replaces_alone or observed.reported_at is None or pod.noticed is None:
        return False
    # The exit time has a resolution of one second.
    return observed.reported_at < pod.noticed + 1 and observed.now < pod.noticed + SETTLE_SECONDS


def _cause_of_victims(observed: Observed, victims: Sequence[Pod]) -> End | None:
    """Return the problem that made the victims fail: a lost node, a slow start or a missing pod.

    Return None if none is found.
    """
    lost = next((p for p in observed.current if p.unreachable or p.node in observed.contacts.silent), None)
    if lost is not None:
        return End(lost.replica, pod_ends.NODE_LOST, f"{lost.replica}: its node is unreachable", is_disruption=True)
    if (slow := slow_starts.cause(observed, victims)) is not None:
        return slow
    pods = (*observed.current, *(p for p in observed.pods if in_place.only_measures(observed, p)))
    present = {(p.role, p.ordinal) for p in pods} | {(Role.WORKER, i) for i in observed.state.ended}
    missing = next((replica for replica in pods_of(observed.spec) if replica not in present), None)
    if missing is not None:
        name = labels.replica_name(*missing)
        return End(name, "PodRefused", f"{name} has no pod: the API server rejected it", is_disruption=True)
    return None


def check_missing(observed: Observed) -> Decision | None:
    """Record a pod of this attempt that disappeared without being seen to fail or succeed."""
    present = {(p.role, p.ordinal) for p in observed.current} | {(Role.WORKER, i) for i in observed.ended_workers}
    for role, ordinal in pods_of(observed.spec):
        name = labels.replica_name(role, ordinal)
        if (role, ordinal) in present or name in observed.state.delays:
            continue
        alone = observed.replaces_alone(role, ordinal)
        if not (alone and role is Role.WORKER):
            gone = End(name, "PodDeleted", f"{name}: its pod is gone", is_disruption=True)
            return _record_disruption(observed, gone, alone)
    return None


def _record_disruption(observed: Observed, end: End, is_replaceable: bool) -> Decision:
    """Record a disruption at once, for a pod that is gone or is about to be deleted."""
    return _record(observed, [policy.decide([end], observed.spec, Policy(), History(), lambda _: is_replaceable)])


def _record(observed: Observed, verdicts: Sequence[FailureVerdict], failed: Sequence[End] = ()) -> Decision:
    """Record each verdict's failure, the root cause first, and fail the training if the first verdict says so.

    `failed` holds all failures that may be evidence about a node.
    """
    verdicts = [replace(each, cause=bad_hardware.worded(observed, each.cause, failed)) for each in verdicts]
    first = verdicts[0]
    observed = replace(
        observed, state=node_penalties.applied(NodeEvidence(observed, failed, first.action is Action.RESTART))
    )
    failures = [_failure(observed, verdict) for verdict in verdicts]
    state = observed.state.failed(failures, observed.pods)
    if first.action is Action.FAIL:
        message = f"{failures[0].message}. {first.why}.{_logs(observed, failures[0])}"
        return finish(replace(observed, state=state), "Failed", first.reason or first.cause.reason, message)
    for end in (verdict.cause for verdict in verdicts):
        state = state.restarted("worker" if end.is_worker else "server", pod_ends.kind(end.reason))
    deadline = repetition.deadline(observed.spec, first.repetition) if first.counts else None
    return Decision(state if deadline is None else state.retrying_by(deadline), requeue_after=0)


def _failure(observed: Observed, verdict: FailureVerdict) -> RecordedFailure:
    end = verdict.cause
    pod = observed.by_replica.get(end.replica)
    scope = end.replica if verdict.action is Action.REPLACE else TRAINING
    message = failure_message.explained(observed, end)
    uid, node = (pod.uid, pod.node) if pod else ("", "")
    attempt = observed.state.attempt
    return RecordedFailure(scope, end.replica, uid, attempt, end.reason, message, observed.now, verdict.counts, node)


def _logs(observed: Observed, failure: RecordedFailure) -> str:
    """Return a hint on reading the failed pod's logs, or "" if the pod is not kept after the training fails."""
    pod = next((p for p in observed.pods if p.uid == failure.uid), None)
    policy = observed.spec.run_policy.clean_pod_policy
    if pod is None or policy is CleanPodPolicy.ALL or (policy is CleanPodPolicy.RUNNING and pod.runs):
        return ""
    container = f" -c {pod.end.container}" if pod.end is not None and pod.end.container else ""
    return f" See: kubectl logs -n {observed.namespace} {pod.name}{container}"
