"""Compute the condition that reports a failed sidecar in a pod whose main container still runs. Pure."""

from paceline_operator.inputs.observed import Observed

TYPE = "SidecarFailed"


def decide(observed: Observed) -> tuple[bool, str, str] | None:
    """Return the condition's value, reason and message, or None if no running pod has a failed sidecar."""
    pods = [pod for pod in observed.current if pod.failed_sidecars and pod.phase == "Running" and not pod.stopped]
    if not pods or observed.state.result is not None:
        return None
    first = pods[0]
    name, code = first.failed_sidecars[0]
    others = f", as have sidecars in {len(pods) - 1} more of the pods" if len(pods) > 1 else ""
    message = (
        f"{first.replica}'s sidecar {name} has ended with exit code {code}{others}; the training continues. Only one "
        f"in `initContainers` with `restartPolicy: Always` is restarted. See: kubectl logs -n {observed.namespace} "
        f"{first.name} -c {name}"
    )
    return True, TYPE, message
