"""Decide what to do about a training's image: inject Paceline if the image lacks it, or fail if it cannot work. Pure.

*Injection* copies Paceline into each pod from Paceline's *runtime image*. The operator cannot know in advance what the
user's image contains, so the first pods run as if it had Paceline. If they fail for lack of it, the injection is
recorded, and all pods are recreated within the same attempt. The record keeps a training on one runtime image, so that
a replacement pod speaks the same protocol as the others after the operator is upgraded.

The launcher Command needs nothing from the user's image, so its pods get the copy from the start, with the copy's own
Python, and its coordinator runs the runtime image. Only if that fails, as in a cluster to which nobody has pushed the
runtime image, do the pods run as if their image had Paceline.
"""

import re
from dataclasses import replace

from paceline_core.lifecycle import oldest_release
from paceline_core.lifecycle.injection import (
    CODE_CONTAINER,
    FALLBACK_PYTHON,
    NAME,
    NO_PACELINE,
    NO_PYTHON,
    OWN_PYTHON,
    PYTHON,
    REFUSAL,
    ROOT_REFUSED,
    InjectPaceline,
)
from paceline_core.lifecycle.launch import TOO_OLD, Role
from paceline_core.manifest.role_templates import coordinator_runs_runtime
from paceline_operator.decisions import slow_starts
from paceline_operator.decisions.decision import Decision, clear, finish
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.pod_view import Pod
from paceline_operator.objects import labels

INJECTED = "PacelineInjected"
NO_RUNTIME = "RuntimeImageUnusable"
UNSUPPORTED = "UnsupportedImage"
SHOWN = 500  # characters of a pod's message
PULL_PROBLEMS = ("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName", "RegistryUnavailable")
REFUSED = re.compile(rf"^{REFUSAL}(.*)", re.MULTILINE)  # The loader's warnings may precede it.
OTHER_ARCHITECTURE = re.compile(r"\A.*exec format error\s*\Z", re.IGNORECASE)
ROOT_ADVICE = (
    "add `securityContext: {runAsUser: 1000}`, or `{runAsUser: 0}` to allow root, to the `spec` of that pod's "
    "template, and apply it again; `paceline submit` has the option --run-as-user"
)


def from_the_start(observed: Observed) -> Decision | None:
    """Return the decision to inject Paceline before any pod is created, if the spec calls for that, or else None.

    This also applies while the training is suspended.
    """
    policy = observed.spec.inject_paceline
    if observed.state.injection is not None or policy is InjectPaceline.NEVER:
        return None
    if policy is InjectPaceline.ALWAYS:
        return _inject(observed, _first_python(observed))
    is_new = observed.state.start is None
    if observed.spec.runs_command and is_new and observed.settings.runtime is not None:
        return _inject(observed, OWN_PYTHON, is_optional=True)
    return None


def without_copy(observed: Observed) -> Decision | None:
    """Return the decision to stop injecting Paceline and use the version in the user's image.

    Return None if the injection is required, or if the training has already run with it.
    """
    state = observed.state
    has_run = state.joined or state.attempt or state.lost_pods  # Then the copy works, and the problem may pass.
    if state.injection is None or not state.injection.is_optional or has_run:
        return None
    return Decision(replace(state, injection=None, formed=False), requeue_after=0)


def check(observed: Observed) -> Decision | None:
    """Return the decision about pods that cannot start because of their image, or None if there are none."""
    if outdated := outdated_pods(observed):
        return clear(observed, outdated)
    for pod in observed.current:  # After an upgrade of the operator, this can happen at any restart.
        if oldest_release.REJECTED.search(_start_problem(pod)[1]):
            return _fail(observed, pod, oldest_release.OLD_IMAGE)
    if not slow_starts.can_retry(observed):
        return None
    return next(filter(None, (_check_pod(observed, pod) for pod in observed.current if not pod.stopped)), None)


def outdated_pods(observed: Observed) -> list[Pod]:
    """Return the pods that were created before the injection was last changed."""
    if observed.state.formed:
        return []
    wanted = labels.of_injection(observed.state.injection) if observed.state.injection else ""
    return [pod for pod in observed.current if pod.injection != wanted]


def describe(observed: Observed) -> tuple[str, str]:
    """Return the reason and the message for a training whose outdated pods are being recreated."""
    free = "which does not count against runPolicy.backoffLimit"
    if observed.state.injection is None:
        cause = "the pods cannot start with Paceline's runtime image"
        return NO_RUNTIME, f"{cause}, so they are recreated to use the Paceline that their image may have, {free}"
    why = "the image lacks Paceline, so " if observed.spec.inject_paceline is InjectPaceline.AUTO else ""
    copy = f"a copy of Paceline from {observed.state.injection.image}"
    return (
        INJECTED,
        f"{why}the pods are recreated with {copy}, {free}",
    )


def pull_advice(observed: Observed, pod: Pod) -> str | None:
    """Return the advice for a pod that cannot pull the runtime image, or None for any other pod."""
    if observed.state.injection is None or not _cannot_pull_runtime(observed, pod):
        return None
    return (
        f"Paceline's runtime image {observed.state.injection.image} cannot be pulled: an administrator must push it, "
        "or correct the chart's runtime.image or runtime.imagePullSecrets, which must exist in this namespace"
    )


def _first_python(observed: Observed) -> str:
    return OWN_PYTHON if observed.spec.runs_command else PYTHON


def _runs_runtime(observed: Observed, pod: Pod, container: str) -> bool:
    """Return True if this container of a pod has the runtime image. The main container's name is ""."""
    is_coordinator = pod.role is Role.COORDINATOR and not container
    return container == NAME or (is_coordinator and coordinator_runs_runtime(observed.spec, observed.state.injection))


def _cannot_pull_runtime(observed: Observed, pod: Pod) -> bool:
    trouble = pod.trouble
    return trouble is not None and trouble.reason in PULL_PROBLEMS and _runs_runtime(observed, pod, trouble.container)


def _check_pod(observed: Observed, pod: Pod) -> Decision | None:
    injection = observed.state.injection
    runtime = observed.settings.runtime
    if injection is not None and runtime is not None and _cannot_pull_runtime(observed, pod):
        is_corrected = replace(runtime, python=injection.python, is_optional=injection.is_optional) != injection
        return _inject(observed, injection.python, injection.is_optional) if is_corrected else without_copy(observed)
    if pod.trouble is not None and ROOT_REFUSED in pod.trouble.message:
        return _fail(observed, pod, f"its image would run as root: {ROOT_ADVICE} ({pod.trouble.message[:SHOWN]})")
    container, message = _start_problem(pod)
    if container not in ("", CODE_CONTAINER, NAME):
        return None
    is_runtime = _runs_runtime(observed, pod, container)
    if problem := _unsupported(message, is_runtime):
        return (without_copy(observed) if is_runtime else None) or _fail(observed, pod, problem)
    if container == NAME or (injection is not None and injection.python == OWN_PYTHON):
        return None
    if NO_PYTHON.search(message):
        if injection is not None and injection.python == FALLBACK_PYTHON:
            cure = "use an image with Python, or set PATH in the container's `env`"
            return _fail(observed, pod, f"its image has no `python` or `python3` on its PATH; {cure}")
        python = OWN_PYTHON if observed.spec.runs_command and injection is None else FALLBACK_PYTHON
        return _inject_if_allowed(observed, pod, python, "its image has no `python` on its PATH")
    if injection is None and NO_PACELINE.search(message):
        return _inject_if_allowed(observed, pod, _first_python(observed), "its image's `python` does not have Paceline")
    return None


def _start_problem(pod: Pod) -> tuple[str, str]:
    """Return the container that cannot start and its message, or two empty strings. The main container's name is "".

    containerd reports a program that it cannot find as an exit, and CRI-O as a container that is waiting.
    """
    if pod.phase == "Failed" and pod.end is not None:
        return pod.end.container, str(pod.end.details.get("message", pod.end.message))
    return (pod.trouble.container, pod.trouble.message) if pod.trouble is not None else ("", "")


def _unsupported(message: str, is_runtime: bool) -> str | None:
    """Return the cause and the fix if a container's message shows that its image cannot work, or else None."""
    if refusal := REFUSED.search(message):
        return f"Paceline cannot run in its image: {refusal[1].strip()[:SHOWN]}"
    if OTHER_ARCHITECTURE.search(message) and message.startswith(("exec ", "standard_init_linux.go")):
        image = "Paceline's runtime image" if is_runtime else "its image"
        cure = "build it for the node's, or choose other nodes with the nodeSelector kubernetes.io/arch"
        return f"{image} is for another architecture than its node; {cure}"
    if TOO_OLD in message:
        return message[message.rindex(TOO_OLD) :].partition("\n")[0][:SHOWN]
    return None


def _inject_if_allowed(observed: Observed, pod: Pod, python: str, problem: str) -> Decision:
    if observed.spec.inject_paceline is InjectPaceline.NEVER:
        cure = "remove `injectPaceline: Never`, or install paceline[trainer] for that `python`"
        return _fail(observed, pod, f"{problem}; {cure}")
    return _inject(observed, python)


def _inject(observed: Observed, python: str, is_optional: bool = False) -> Decision:
    runtime = observed.settings.runtime
    if runtime is None:
        cure = "set the operator's PACELINE_OPERATOR_RUNTIME_IMAGE, as the chart does"
        return finish(observed, "Failed", UNSUPPORTED, f"the pods need a copy of Paceline, but there is none; {cure}")
    state = replace(observed.state, injection=replace(runtime, python=python, is_optional=is_optional), formed=False)
    return Decision(state, requeue_after=0)


def _fail(observed: Observed, pod: Pod, problem: str) -> Decision:
    return finish(observed, "Failed", UNSUPPORTED, f"{pod.replica}: {problem}")
