"""Handle pods that start so slowly that the others time out waiting. That is not the training's fault. Pure.

Before the workers have joined, the start is retried within the same attempt: the pods that have started are recreated,
and the pending ones keep their place in the scheduler's queue, their image pull or their running init container.
"""

from collections.abc import Sequence
from dataclasses import replace

from paceline_core.failures.ends import End
from paceline_core.resource import LONGEST_SECONDS
from paceline_core.spec import TrainingSpec
from paceline_operator.decisions.decision import Decision, clear
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.persisted_state import TRAINING, PersistedState
from paceline_operator.inputs.pod_ends import SLOW_START
from paceline_operator.inputs.pod_view import Pod

# Reasons of the scheduler and the kubelet that can pass without a change of the manifest.
PASSING = (
    "Unschedulable",
    "SchedulingGated",
    "SchedulerError",
    "ErrImagePull",
    "ImagePullBackOff",
    "RegistryUnavailable",
)
# A pod that starts just as the others time out cannot be kept, and its successor may be exactly as late. Each slow
# start therefore doubles the start timeout of new pods, up to this many times.
MAX_DOUBLINGS = 4
# Shares of the start timeout by which a pod must be late to be blamed for the others' timeout.
LATE_START = 0.05
LATE_REPLACEMENT = 0.5  # After the start, a timeout has many other causes.


def cause(observed: Observed, victims: Sequence[Pod]) -> End | None:
    """Return the cause if the victims waited for a pod that has not started or started late, or None."""
    pending = [p for p in observed.current if p.phase == "Pending"]
    broken = next((p for p in pending if p.trouble is not None and p.trouble.reason not in PASSING), None)
    pod = broken or next((p for p in pending if p.trouble is not None), None)
    if pod is not None and pod.trouble is not None:
        message = f"{pod.replica} has not started: {pod.trouble.reason}: {pod.trouble.message}"
        return End(pod.replica, pod.trouble.reason, message, is_disruption=broken is None)
    if pending:
        name = pending[0].replica
        return End(name, SLOW_START, f"{name} has not started: {activity(pending[0])}", is_disruption=True)
    late = _late(observed, victims)
    if late is None:
        return None
    return End(late.replica, SLOW_START, f"{late.replica} started too late for the others", is_disruption=True)


def may_pass(behind: End) -> bool:
    """Return True if the failure is a slow start, or another startup problem that may resolve by itself."""
    return behind.reason in (SLOW_START, *PASSING)


def activity(pod: Pod) -> str:
    """Describe what a pending pod is waiting for."""
    if pod.is_restarting:
        return "its processes are restarting"
    if pod.initializing:
        return f"its init container {pod.initializing} is running"
    return "it has no node yet" if pod.scheduled is None else "its node is pulling images or mounting volumes"


def _late(observed: Observed, victims: Sequence[Pod]) -> Pod | None:
    """Return a pod that started much later than the victims and is still within its start timeout, or None."""
    first = min((p.started for p in victims if p.started is not None), default=None)
    if first is None:
        return None
    timeout = observed.spec.run_policy.start_timeout_seconds
    for pod in observed.current:
        if pod.started is None or observed.now > pod.started + timeout:
            continue
        if observed.state.joined:  # The workers wait only for a replacement.
            is_late = pod.created > first and pod.started - pod.created > LATE_REPLACEMENT * timeout
        else:
            is_late = pod.started - first > LATE_START * timeout
        if is_late:
            return pod
    return None


def noted(observed: Observed, slow: End) -> PersistedState:
    """Return the state with one more slow start counted, which extends the start timeout of new pods.

    A wait for scheduling is not counted, because a longer timeout would keep the other pods' nodes idle.
    """
    has_nodes = all(p.scheduled is not None for p in observed.current if p.phase == "Pending")
    if slow.reason != SLOW_START or not has_nodes:
        return observed.state
    return replace(observed.state, slow_starts=observed.state.slow_starts + 1)


def can_retry(observed: Observed) -> bool:
    """Return True if the start can be retried within this attempt, keeping the pending pods.

    That is so until the workers have joined, one has ended, or the coordinator was lost.
    """
    return not (observed.state.joined or observed.ended_workers or observed.coordinator_was_lost)


def begin_retry(observed: Observed, slow: End) -> Decision:
    """Return the decision that begins a retry of the start, in which the pods that have started are recreated."""
    return Decision(replace(observed.state, start_retry=slow.message), requeue_after=0)


def retry(observed: Observed) -> Decision:
    """Delete the pods that have started, and end the retry once they are gone.

    Their replacements are created only after that, so that old and new pods never connect to each other.
    """
    started = [p for p in observed.pods if p.phase != "Pending" or p.stopped]
    if started:
        return clear(observed, started)
    delays = {scope: delay for scope, delay in observed.state.delays.items() if scope == TRAINING}
    return Decision(replace(observed.state, start_retry="", formed=False, delays=delays), requeue_after=0)


def start_timeout(spec: TrainingSpec, state: PersistedState) -> float:
    """Return the start timeout for new pods, in seconds."""
    doublings = min(max(state.slow_starts, 0), MAX_DOUBLINGS)
    return min(spec.run_policy.start_timeout_seconds * 2.0**doublings, LONGEST_SECONDS)


def for_new_pods(spec: TrainingSpec, state: PersistedState) -> TrainingSpec:
    """Return the spec with the start timeout that new pods get."""
    policy = spec.run_policy.model_copy(update={"start_timeout_seconds": start_timeout(spec, state)})
    return spec.model_copy(update={"run_policy": policy})
