"""Keep a failed training's worker pods for `runPolicy.keepFailedPodsSeconds`, so that a user can enter them. Pure.

Such a pod waits as it would for a restart in place, because the operator does not release it until the time is over.
"""

from paceline_core.lifecycle.in_place import OrderAction
from paceline_core.spec import TrainingSpec
from paceline_operator.decisions import in_place
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.persisted_state import PersistedState
from paceline_operator.inputs.pod_view import Pod


def seconds_left(spec: TrainingSpec, state: PersistedState, now: float) -> float:
    """Return how much longer the pods are kept. It is 0 unless the training has failed."""
    seconds = spec.run_policy.keep_failed_pods_seconds
    if not seconds or state.result != "Failed" or state.completion is None:
        return 0.0
    return max(0.0, state.completion + seconds - now)


def of(observed: Observed) -> list[Pod]:
    """Return the pods that are kept now. Only an entrypoint that takes orders can outlast its processes."""
    if not seconds_left(observed.spec, observed.state, observed.now):
        return []
    workers = (pod for pod in observed.pods if pod.is_worker and pod.uid in observed.was_linked)
    return [pod for pod in workers if pod.terminating is None and (pod.waits or pod.phase == "Running")]


def stop_orders(observed: Observed) -> tuple[tuple[Pod, float], ...]:
    """Return (pod, grace period) for each kept pod whose processes have yet to be told to stop."""
    running = (pod for pod in of(observed) if not in_place.is_idle(pod))
    untold = (pod for pod in running if pod.order is None or pod.order.action is not OrderAction.STOP)
    return tuple((pod, observed.spec.grace_seconds) for pod in untold)
