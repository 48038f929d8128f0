"""The failure policy: which failure is recorded, and whether the training restarts or ends because of it. Pure."""

from collections.abc import Sequence
from dataclasses import replace

from paceline_core.launch import Role
from paceline_core.run_policy import CleanPodPolicy
from paceline_core.timeouts import Timeouts
from paceline_operator.decisions import pod_failures
from paceline_operator.decisions.decision import Decision, Observed, finish, has_ended_itself_as_failed, pods_of
from paceline_operator.decisions.observe import Pod
from paceline_operator.decisions.persisted_state import TRAINING, Failure
from paceline_operator.decisions.pod_failures import FailureCause
from paceline_operator.objects import labels

SETTLE_SECONDS = 3.0  # after a failure, for what is told or seen of it a little later
# After a victim's failure, for the one that made it one: a server that fails tells the others first.
VICTIM_SECONDS = Timeouts.refusal + SETTLE_SECONDS
NO_ROOM = ("Unschedulable", "SchedulingGated")  # waiting for room is nobody's failure
UNANSWERED_SECONDS = 60.0  # after it, for server 0 to answer, or for Kubernetes to notice that a node is lost


def check_failures(it: Observed) -> Decision | None:
    """Record a failure that is not recorded yet, or end the training because of it."""
    found = unrecorded(it, it.current)
    victims = all(cause.victim for _, cause in found)  # or none has failed
    missing = check_missing(it) if it.state.formed and (victims or _went_with_a_server(it, found)) else None
    return missing or (apply(it, found) if found else None)


def _went_with_a_server(it: Observed, found: Sequence[tuple[Pod, FailureCause]]) -> bool:
    """Whether the cluster took workers that would be replaced one by one, though a server's pod is gone."""
    is_gone = not it.spec.ring and sum(not p.is_worker for p in it.current) < it.spec.server.replicas
    return is_gone and all(not cause.counted and it.replaces_alone(p.role, p.ordinal) for p, cause in found)


def unrecorded(it: Observed, pods: Sequence[Pod]) -> list[tuple[Pod, FailureCause]]:
    """Those of these pods that have failed, or are being taken away, and are not recorded yet.

    Not a worker's that was done before: whatever became of it then, there is nothing left to do in its place.
    """
    done = it.done_workers
    trained = [p for p in pods if not (p.is_worker and p.ordinal in done) and not it.state.has_failure_of(p)]
    return [(p, c) for p in trained if (c := pod_failures.cause(p) or _out_of_reach(it, p))]


def _out_of_reach(it: Observed, pod: Pod) -> FailureCause | None:
    """Why a worker of which the training hears nothing is to be replaced, though its pod runs."""
    if not it.lost or not pod.is_worker or pod.incarnation is None:
        return None
    processes = it.spec.workers.processes
    numbers = range(pod.ordinal * processes, (pod.ordinal + 1) * processes)
    if all(it.lost.get(n) != pod.incarnation for n in numbers):
        return None
    why = "its node, or the network to it, may have gone"
    return FailureCause("WorkerLost", f"{pod.replica}: the training has lost it, though its pod runs: {why}", False)


def apply(it: Observed, found: Sequence[tuple[Pod, FailureCause]]) -> Decision:
    """Record the failure that led to all of these, or, where each is replaced alone, all at once."""
    counted = _cause_of_victims(it, FailureCause("", "")).counted
    found = [(p, replace(c, counted=c.counted and counted) if c.victim else c) for p, c in found]
    pod, cause = pod_failures.root_cause(found)
    alone = _is_replaced_alone(it, pod, cause)
    if alone is None:
        return Decision(it.state, requeue_after=1.0)
    if not alone:
        cause = _cause_of_victims(it, cause) if cause.victim else cause
        return _record(it, [_failure(it, TRAINING, pod, cause)], cause.permanent)
    others = [(p, c) for p, c in found if p is not pod and not c.permanent and _is_replaced_alone(it, p, c)]
    each = [(pod, cause), *others]
    return _record(it, [_failure(it, p.replica, p, c) for p, c in each], cause.permanent)


def _failure(it: Observed, scope: str, pod: Pod, cause: FailureCause) -> Failure:
    attempt = it.state.attempt
    return Failure(scope, pod.replica, pod.uid, attempt, cause.reason, cause.message, it.now, cause.counted)


def _is_replaced_alone(it: Observed, pod: Pod, cause: FailureCause) -> bool | None:
    """Whether this pod begins anew alone, and not everything; None: that is not known yet."""
    if cause.victim and it.now < (pod.noticed or it.now) + VICTIM_SECONDS:
        return None
    others_wait = it.spec.knobs.replaced_where_it_was and cause.victim  # for another than this one
    ended_itself = cause.said and not pod.is_worker  # as a coordinator that has found the workers' weights to differ
    alone = it.replaces_alone(pod.role, pod.ordinal) and not others_wait and not ended_itself
    if alone and it.spec.knobs.replaced_where_it_was and not it.state.joined and has_ended_itself_as_failed(pod):
        alone = False  # what fails one that begins mostly fails all, one after the other: that is one failure
    if not alone:
        return None if _may_be_told_otherwise(it, pod) else False
    return _servers_go_on(it, pod.noticed or it.now) if cause.victim else True


def _servers_go_on(it: Observed, since: float) -> bool | None:
    """Whether the training goes on after a worker has ended because of another; None: that is not known yet."""
    if any(p.phase != "Running" or p.unreachable for p in it.current if not p.is_worker):
        return False
    # None: by an operator that was just started; and a server that has failed answers for some seconds
    if it.told_at is None or it.told_at > since + Timeouts.refusal:
        return True
    return None if it.now < since + UNANSWERED_SECONDS else False


def _may_be_told_otherwise(it: Observed, pod: Pod) -> bool:
    """Whether what the training said of a worker's place is older than its end: it kept places until then."""
    if not pod.is_worker or not it.spec.replaces_alone or it.told_at is None or pod.noticed is None:
        return False
    return it.told_at < pod.noticed + 1 and it.now < pod.noticed + SETTLE_SECONDS  # it is known in whole seconds


def _cause_of_victims(it: Observed, cause: FailureCause) -> FailureCause:
    """When everyone is a victim: of a lost node, of a pod that never started, or of one that nobody saw fail."""
    lost = next((p for p in it.current if p.unreachable), None)
    if lost is not None:
        return FailureCause("NodeLost", f"{lost.replica}: nothing is heard of its node", counted=False)
    troubled = [p for p in it.current if p.trouble is not None]
    stuck = min(troubled, key=lambda p: p.trouble is not None and p.trouble.reason in NO_ROOM, default=None)
    if stuck is not None and stuck.trouble is not None:
        message = f"{stuck.replica} never started: {stuck.trouble.reason}: {stuck.trouble.message}"
        return FailureCause(stuck.trouble.reason, message, counted=stuck.trouble.reason not in NO_ROOM)
    there = {(p.role, p.ordinal) for p in it.current} | {(Role.WORKER, i) for i in it.state.ended}
    missing = next((replica for replica in pods_of(it.spec) if replica not in there), None)
    if missing is not None:
        why = f"{labels.replica_name(*missing)} has no pod: the API server refuses it"
        return FailureCause("PodRefused", why, counted=False)
    return cause


def check_missing(it: Observed) -> Decision | None:
    """Record that a pod of the attempt has gone without being seen to fail or to end well."""
    there = {(p.role, p.ordinal) for p in it.current} | {(Role.WORKER, i) for i in it.ended_workers}
    for role, ordinal in pods_of(it.spec):
        name = labels.replica_name(role, ordinal)
        if (role, ordinal) in there or name in it.state.delays:
            continue
        alone = it.replaces_alone(role, ordinal)
        if not (alone and role is Role.WORKER):
            scope, message = name if alone else TRAINING, f"{name}: its pod is gone"
            gone = Failure(scope, name, "", it.state.attempt, "PodDeleted", message, it.now, counted=False)
            return _record(it, [gone], permanent=False)
    return None


def _record(it: Observed, failures: Sequence[Failure], permanent: bool) -> Decision:
    """Record these, of which the first came first, and end the training if it was `permanent`, or one too many."""
    state, limit = it.state.failed(failures, it.pods), it.spec.run_policy.backoff_limit
    last = next((f for f in failures if f.counted), None) if state.restarts > limit else None
    if permanent:
        last, why = failures[0], "Another attempt would fail alike"
    elif last is not None:
        times = "restarts" if limit != 1 else "restart"
        why = f"This was after {limit} {times}, as runPolicy.backoffLimit allows"
    else:
        for failure in failures:
            role = "worker" if failure.replica.startswith(Role.WORKER) else "server"
            state = state.restarted(role, pod_failures.kind(failure.reason))
        return Decision(state, requeue_after=0)
    it = replace(it, state=state)
    return finish(it, "Failed", last.reason, f"{last.message}. {why}.{_logs(it, last)}")


def _logs(it: Observed, failure: Failure) -> str:
    """Where the failed pod's logs are, if it stays when the training has failed."""
    pod = next((p for p in it.pods if p.uid == failure.uid), None)
    policy = it.spec.run_policy.clean_pod_policy
    if pod is None or policy is CleanPodPolicy.ALL or (policy is CleanPodPolicy.RUNNING and pod.runs):
        return ""
    container = f" -c {pod.end.container}" if pod.end is not None and pod.end.container else ""
    return f" See: kubectl logs -n {it.namespace} {pod.name}{container}"
