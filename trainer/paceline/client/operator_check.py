"""Find out whether the cluster's Paceline accepts a training, and which runtime image it has, without starting one.

A dry run reaches only the CRD, which may be newer than the operator, and the `edit` role cannot read the operator's
version. But every release validates a suspended training, and creates no pods for it.
"""

import re
import secrets
import time
from collections.abc import Callable

from paceline.client.api import TRAININGS, Api, Object
from paceline.client.kubectl import KubectlError
from paceline_core import modes
from paceline_core.errors import SpecError
from paceline_core.lifecycle import oldest_release
from paceline_core.lifecycle.injection import Injection, InjectPaceline
from paceline_core.manifest import server_pod
from paceline_core.manifest.pod_template import TRAINER_CONTAINER
from paceline_core.manifest.run_policy import RunPolicy
from paceline_core.reporting import status_fields
from paceline_core.spec import API_VERSION, KIND

ANSWER_SECONDS = 30
POLL_SECONDS = 0.2
# As the API server words it, and as the operator does.
UNKNOWN_FIELD = re.compile(r'unknown field "(spec\.[\w.]+)"|(spec\.[\w.]+): unknown field')


def check(api: Api, document: Object, needs_answer: bool, warn: Callable[[str], object]) -> None:
    """Have the operator validate a suspended copy of a training. Raises SpecError if it rejects the copy."""
    policy = oldest_release.required_by(document["spec"])["runPolicy"] | {"suspend": True}
    own = RunPolicy().managed_by
    if policy.get("managedBy", own) != own:
        return
    policy.pop("ttlSecondsAfterFinished", None)  # A rejected copy must stay until its status has been read.
    name = _temporary_name()
    metadata = server_pod.only(document["metadata"], ("labels", "annotations")) | {"name": name}
    try:
        api.create(TRAININGS, document | {"metadata": metadata, "spec": document["spec"] | {"runPolicy": policy}})
    except KubectlError as error:
        if error.reason not in ("Forbidden", "Invalid", "BadRequest"):  # From a quota or an admission policy.
            raise
        warn(f"could not check that the operator accepts this training ({error})")
        return
    try:
        status = _first_status(api, name)
    finally:
        try:
            api.delete(TRAININGS, name)
        except KubectlError as error:
            warn(f"the temporary training {name} is left, and can be deleted ({error})")
    if not status and needs_answer:
        fix = f"check that Paceline's operator runs and watches {api.namespace}"
        raise SpecError([f"no operator has answered in {ANSWER_SECONDS} s, so nothing was deleted: {fix}"])
    if status.get("reason") == "InvalidSpec":
        fix = "correct that, or upgrade the operator if it is older than this client"
        raise SpecError([f"the operator rejects this training ({status.get('message')}); {fix}"])


def runtime(api: Api) -> Injection:
    """Return where the operator's pods copy Paceline from, as a suspended training's status says. Raises SpecError."""
    name = _temporary_name()
    container = {"name": TRAINER_CONTAINER, "image": "unused", "command": ["python"]}
    spec = {
        "topology": str(modes.mode(modes.WITHOUT_SERVERS).topology),
        "injectPaceline": str(InjectPaceline.ALWAYS),
        "runPolicy": {"suspend": True},
        "workers": {"template": {"spec": {"containers": [container]}}},
    }
    problem = "the image lacks Paceline, and the cluster has no copy for it"
    try:
        api.create(TRAININGS, {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": name}, "spec": spec})
    except KubectlError as error:
        raise SpecError([f"{problem}: {error}"]) from None
    try:
        status = _first_status(api, name)
    finally:
        api.delete(TRAININGS, name)
    if "injection" not in status:
        answer = status.get("message") or f"check that Paceline's operator runs and watches {api.namespace}"
        raise SpecError([f"{problem}: {answer}"])
    return status_fields.read(Injection, status["injection"])


def _temporary_name() -> str:
    return f"paceline-check-{secrets.token_hex(4)}"


def unknown_fields(error: SpecError) -> list[str]:
    """Return the fields of Paceline that an error calls unknown. Those in a pod template belong to Kubernetes."""
    fields = (of_server or of_operator for of_server, of_operator in UNKNOWN_FIELD.findall(str(error)))
    return [field for field in fields if ".template." not in field]


def too_old(fields: list[str]) -> SpecError:
    """Return the error for fields that this client knows, but the cluster does not."""
    if "spec.runPolicy.keepProgress" in fields:
        return SpecError([oldest_release.OLD_OPERATOR])
    return SpecError([f"the cluster's Paceline is too old for {', '.join(fields)}; upgrade its chart"])


def _first_status(api: Api, name: str) -> Object:
    deadline = time.monotonic() + ANSWER_SECONDS
    while not (status := (api.get(TRAININGS, name) or {}).get("status") or {}).keys() - {"observedGeneration"}:
        if time.monotonic() >= deadline:
            return {}  # It has at most the CRD's default.
        time.sleep(POLL_SECONDS)
    return status
