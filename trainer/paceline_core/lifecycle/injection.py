"""Inject Paceline into a pod whose image lacks it: the pod's layout, which the operator and the client share. Pure.

An init container with the runtime image copies Paceline and its dependencies into an emptyDir. Paceline's programs are
then started through the copy's start.py: by the Python of the user's image or, under the launcher Command, by the
copy's own. A training keeps its runtime image across upgrades of the operator, so the names here must not change.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Any

from paceline_core.manifest import server_pod
from paceline_core.reporting.status_fields import ALWAYS, InStatus

Object = dict[str, Any]
NAME = "paceline-runtime"  # Of the init container and of the volume that it fills.
SOURCE = "/opt/paceline-runtime"  # In the runtime image.
FOLDER = "/var/run/paceline/runtime"
START = f"{FOLDER}/start.py"
CODE_CONTAINER = "paceline-code"  # The init container of `paceline submit`, which runs Paceline in the user's image.
PYTHON = "python"
FALLBACK_PYTHON = "python3"
OWN_PYTHON = f"{FOLDER}/python/bin/python"
IN_RUNTIME_IMAGE = ("/opt/paceline-python/python/bin/python", f"{SOURCE}/start.py")  # It needs no copy.
# -P keeps a user's file in the working directory, such as resource.py, from shadowing our imports.
BUILT_IN = (PYTHON, "-P", "-m")
REFUSAL = "paceline: cannot run in this image: "  # The start of the line with which start.py refuses an image.
ROOT_REFUSED = "has runAsNonRoot and image"  # The kubelet's refusal of an image whose user is root, or is a name.
# Python's error if it lacks Paceline, or is too old for -P. The loader's warnings may precede it.
NO_PACELINE = re.compile(
    r"^(?:Unknown option: -P|.*module specification for 'paceline\.(?:entrypoint|launcher\.submitted_code)')",
    re.MULTILINE,
)
# As runc and crun word it.
NO_PYTHON = re.compile(r'exec: \\?"python3?\\?": executable file not found|executable file `python3?` not found')
WHOLE_CPUS = re.compile(r"([1-9]\d*?)(?:\.0*|000m)?")
INIT_RESOURCES = ("cpu", "memory", "ephemeral-storage")  # A ResourceQuota may require them of every container.


class InjectPaceline(StrEnum):
    """The policy for copying Paceline into a training's pods."""

    AUTO = "Auto"
    ALWAYS = "Always"
    NEVER = "Never"


@dataclass(frozen=True)
class Injection:
    """The runtime image from which pods copy Paceline, and the Python that runs the copy.

    If `is_optional` is set and the pods cannot start with the copy, they fall back to the Paceline in their own image.
    """

    # Running pods carry a digest of the stored form, so keep the order of these fields.
    image: Annotated[str, "The runtime image that it comes from."]
    pull_policy: Annotated[str, "That image's pull policy.", InStatus(name="imagePullPolicy", always=True)] = (
        "IfNotPresent"
    )
    pull_secrets: Annotated[
        tuple[Annotated[str, "A Secret's name."], ...],
        "That image's pull secrets.",
        InStatus(name="imagePullSecrets", always=True),
    ] = ()
    python: Annotated[
        str, "The Python that runs the copy: the copy's own, or the image's python or python3.", ALWAYS
    ] = PYTHON
    is_optional: Annotated[
        bool, "Whether pods that cannot start with the copy try their image's own Paceline.", InStatus(name="optional")
    ] = False


def start(python: str | None) -> Sequence[str]:
    """Return the start of a command that runs a Paceline module, up to the module's name.

    With `python`, the command runs the injected copy. With None, it runs the Paceline that is installed in the image.
    """
    return BUILT_IN if python is None else (python, START)


def program(module: str, python: str | None = None) -> list[str]:
    """Return the command that runs one of Paceline's modules; see `start`."""
    return [*start(python), module]


def python_of(container: Mapping[str, Any]) -> str | None:
    """Return the Python with which a container runs the injected Paceline, or None if it does not run that."""
    command = list(container.get("command") or ())
    return str(command[0]) if command[1:2] == [START] else None


def added_to(pod: Mapping[str, Any], main: str, injection: Injection) -> Object:
    """Return a pod spec with the init container and volume that inject Paceline into the container `main`."""
    mount = {"name": NAME, "mountPath": FOLDER}

    def mounting(container: Mapping[str, Any]) -> Object:
        return {**container, "volumeMounts": [*container.get("volumeMounts", ()), mount]}

    def initializing(container: Object) -> Object:
        command = container.get("command") or ()
        if container["name"] != CODE_CONTAINER or tuple(command[: len(BUILT_IN)]) != BUILT_IN:
            return container
        module, *arguments = command[len(BUILT_IN) :]
        return mounting(container) | {"command": [*program(module, injection.python), *arguments]}

    # With a pattern, the copy also succeeds in a runtime image without its own Python.
    with_python = ["sh", "-c", f"exec cp -R /opt/paceline-*/. {FOLDER}"]
    copying = {
        "name": NAME,
        "image": injection.image,
        "imagePullPolicy": injection.pull_policy,
        "command": with_python if injection.python == OWN_PYTHON else ["cp", "-R", f"{SOURCE}/.", FOLDER],
        "resources": init_resources(next(each for each in pod["containers"] if each["name"] == main)),
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "readOnlyRootFilesystem": True,
        },
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }
    spec = {
        **pod,
        "initContainers": [mounting(copying), *map(initializing, pod.get("initContainers", ()))],
        "containers": [mounting(each) if each["name"] == main else each for each in pod["containers"]],
        "volumes": [*pod.get("volumes", ()), {"name": NAME, "emptyDir": {}}],
    }
    return with_pull_secrets(spec, injection.pull_secrets)


def with_pull_secrets(pod: Mapping[str, Any], names: Sequence[str]) -> Object:
    """Return a pod's spec that also has these pull secrets."""
    own = list(pod.get("imagePullSecrets", ()))
    added = [{"name": name} for name in names if {"name": name} not in own]
    return {**pod, "imagePullSecrets": [*own, *added]} if added else dict(pod)


def init_resources(main: Mapping[str, Any]) -> Object:
    """Return the resources for an init container: the main container's, so that the QoS class does not change.

    The kubelet may pin an init container with whole CPUs to a NUMA node, and then keeps the main container there, even
    if its GPU is on another. It never pins a fraction, so the init container gets one millicore less.
    """
    resources = main.get("resources") or {}
    kinds = [kind for kind in ("requests", "limits") if resources.get(kind)]
    own = {kind: server_pod.only(resources[kind], INIT_RESOURCES) for kind in kinds}
    with_cpu = [amounts for amounts in own.values() if "cpu" in amounts]
    whole = {match[1] if (match := WHOLE_CPUS.fullmatch(str(each["cpu"]))) else None for each in with_cpu}
    if "cpu" in own.get("limits", {}) and len(whole) == 1 and (cpus := whole.pop()):
        for amounts in with_cpu:
            amounts["cpu"] = f"{int(cpus) * 1000 - 1}m"
    return own
