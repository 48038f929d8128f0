"""Suggest the pod template setting that may have caused a failure: a security setting, or Istio's mesh. Pure."""

import re
from typing import Any

from paceline_core import errors
from paceline_core.failures import permissions, symptoms
from paceline_core.failures.ends import End
from paceline_core.manifest.pod_template import SERVER_CONTAINER, TRAINER_CONTAINER
from paceline_core.spec import TrainingSpec
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.pod_ends import LINK_BROKEN, WORKER_LOST
from paceline_operator.inputs.pod_view import Pod

# Istio has deprecated the annotation of this name. Servers also inherit labels in more cases than annotations.
ISTIO = (
    "The pods are in Istio's mesh, which can break their connections: add the labels "
    '`sidecar.istio.io/inject: "false"` and `istio.io/dataplane-mode: none` to spec.workers.template.metadata.labels'
)
CONNECTION_ERROR = re.compile(r"connection (?:refused|reset|closed)|connectFullMesh", re.IGNORECASE)
NOT_ABOUT_PEERS = (errors.StoreUnreachable.__name__, errors.Superseded.__name__)  # Their records say `victim` too.
# The errors that Paceline's security defaults cause, each with the field that lifts the default and the advice.
CONFINEMENT = (
    (
        re.compile(
            r"get_mempolicy|pidfd_getfd|shm\.cc\S* NCCL WARN Cuda failure|Cuda failure (800 )?'operation not per"
        ),
        "seccompProfile",
        "Paceline's default seccomp profile blocks system calls that NCCL's shared memory and CUDA IPC can need: set "
        "`securityContext.seccompProfile.type: Unconfined` in the pod template",
    ),
    (
        re.compile(r'sudo: (The "no new privileges" flag is set|effective uid is not 0)'),
        "allowPrivilegeEscalation",
        "sudo does not work with Paceline's security defaults: in the container's `securityContext`, set "
        "`allowPrivilegeEscalation: true` and `capabilities.add: [ALL]`",
    ),
)


def has_istio(observed: Observed) -> bool:
    """Return True if a pod of this attempt has Istio's sidecar, or is in its ambient mesh."""
    return any(pod.has_istio for pod in observed.current)


def about_istio(observed: Observed, end: End) -> str | None:
    """Return the hint if pods in Istio's mesh have failed on a connection."""
    if end.kind == symptoms.HUNG:
        is_connection = not end.step and "init_process_group" in end.message
    elif end.process.peer or (end.step and end.process.symptom == symptoms.TIMED_OUT.name):
        is_connection = False  # RDMA bypasses the sidecar, and a timeout after some steps usually means a hang.
    else:
        symptom = symptoms.BY_NAME.get(end.process.symptom)
        is_connection = (
            end.reason in (WORKER_LOST, LINK_BROKEN)
            or (end.lost_peer and end.kind not in NOT_ABOUT_PEERS)
            or (symptom is not None and symptom.is_victim)
            or CONNECTION_ERROR.search(end.message) is not None
        )
    return ISTIO if is_connection and has_istio(observed) else None


def about_confinement(observed: Observed, end: End) -> str | None:
    """Return the hint if a pod has failed with an error that a security default causes, which its template keeps."""
    pod = observed.by_replica.get(end.replica)
    if pod is None or pod.end is None or end.is_disruption or end.only_measures:
        return None
    for error, field, advice in CONFINEMENT:
        if error.search(f"{end.message}\n{pod.end.message}") and _setting(observed.spec, pod, field) is None:
            return advice
    return None


def about_user(observed: Observed, end: End) -> str | None:
    """Return the hint if a container whose template sets `runAsUser` has failed on a permission."""
    pod = observed.by_replica.get(end.replica)
    if pod is None or pod.end is None or end.is_disruption or end.only_measures:
        return None
    user = _setting(observed.spec, pod, "runAsUser")
    if not user:  # Root lacks no permission that this field could give.
        return None
    if "kind" in pod.end.details:
        line = end.message if permissions.is_denied(end.message) else ""
    else:
        line = permissions.denial(pod.end.code, pod.end.message)
    if not line:
        return None
    quoted = "" if line.rstrip(".") in end.message else f"Its log says `{line}`. "
    cure = "remove `runAsUser` to run as the image's user" if observed.spec.runs_command else "set `runAsUser: 0`"
    return (
        f"{quoted}A permission was denied, and the template sets `runAsUser: {user}`: {cure}, or give that user access"
    )


def _setting(spec: TrainingSpec, pod: Pod, field: str) -> Any:
    """Return a field of the template's security context for the pod's container that has failed, or None."""
    init_container = pod.end.container if pod.end else ""
    settings = spec.all_reduce if spec.ring else spec.parameter_server
    own = None if pod.is_worker or settings is None else settings.template
    template = (own or spec.workers.template).spec.model_dump(by_alias=True)
    containers = {each.get("name"): each for each in (*template["containers"], *(template.get("initContainers") or ()))}
    container = containers.get(init_container) or containers.get(SERVER_CONTAINER if own else TRAINER_CONTAINER, {})
    values = ((each.get("securityContext") or {}).get(field) for each in (container, template))
    return next((value for value in values if value is not None), None)
