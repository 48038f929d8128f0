"""The description of what a training ran, without its secrets.

The operator builds it from the resource, and passes it to the record's witnesses in a variable. They add the versions
that the script has loaded, and the digest of the image. It is stored data, like the events. An empty field is unknown.
"""

import base64
import zlib
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from paceline_core.bounds import Count
from paceline_core.manifest import pod_template, secret_values
from paceline_core.spec import API_VERSION, KIND, TrainingSpec

FILE = "description.json"  # In the folder of a downloaded record.
VARIABLE = "PACELINE_DESCRIPTION"
SUBMITTER = "paceline.dev/submitted-by"  # An annotation.
SUBMISSION = "paceline.dev/submission"  # An annotation with a `Submitted` as JSON.
# A larger manifest is left out, because each piece of the record repeats the description.
MAX_MANIFEST_BYTES = 64 << 10
# Labels and annotations by which tools track the objects that they have created. A repetition is not one of those.
TRACKING = (
    *(SUBMITTER, SUBMISSION, "kubectl.kubernetes.io/", "kopf.zalando.org/", "app.kubernetes.io/managed-by"),
    *("argocd.argoproj.io/", "meta.helm.sh/", "kustomize.toolkit.fluxcd.io/", "helm.toolkit.fluxcd.io/"),
)


class Submitted(Struct, frozen=True, omit_defaults=True):
    """The facts that only `paceline submit` knows."""

    storage: str = ""
    code_address: str = ""  # Empty if the code was sent in Secrets, which are deleted with the training.
    code_sha256: str = ""
    commit: str = ""
    has_changes: bool = False  # The files that were sent differ from the commit.


class Software(Struct, frozen=True, omit_defaults=True):
    """The versions in a worker's process. If `torch` is known, an empty `cuda` or `nccl` means that it has none."""

    python: str = ""
    torch: str = ""
    cuda: str = ""
    nccl: str = ""
    device: str = ""  # The type of its GPU, or "cpu". It is known once the training has begun.


class Description(Struct, frozen=True, omit_defaults=True):
    """All that is known about what one training ran."""

    uid: str = ""
    namespace: str = ""
    manifest: dict[str, Any] = {}
    submitter: str = ""
    submitted: Submitted = Submitted()
    gpus: Count | None = None
    image_digest: str = ""  # With the repository, as the kubelet reports it.
    software: Software = Software()

    @property
    def labels(self) -> dict[str, str]:
        """Return the training's labels."""
        with suppress(LookupError, TypeError, msgspec.ValidationError):
            return msgspec.convert(self.manifest["metadata"]["labels"], dict[str, str])
        return {}

    @property
    def command(self) -> tuple[str, ...]:
        """Return the workers' program and its arguments."""
        with suppress(LookupError, TypeError, AttributeError, StopIteration):
            containers = self.manifest["spec"]["workers"]["template"]["spec"]["containers"]
            trainer = next(each for each in containers if each["name"] == pod_template.TRAINER_CONTAINER)
            return tuple(map(str, (*(trainer.get("command") or ()), *(trainer.get("args") or ()))))
        return ()

    def to_variable(self) -> str:
        """Return the value of VARIABLE. It is encoded, because Kubernetes would expand `$(NAME)` in it."""
        return base64.b64encode(zlib.compress(msgspec.json.encode(self))).decode()


def of_variable(text: str) -> Description:
    """Return the description in a pod's variable. It is empty under an operator that sets none."""
    with suppress(ValueError, zlib.error, msgspec.DecodeError):
        return msgspec.json.decode(zlib.decompress(base64.b64decode(text)), type=Description)
    return Description()


def of_resource(resource: Mapping[str, Any], spec: TrainingSpec) -> Description:
    """Return the description of a DistributedTraining, whose parsed spec is `spec`."""
    metadata = resource["metadata"]
    annotations = metadata.get("annotations") or {}
    submitted = Submitted()
    with suppress(KeyError, msgspec.DecodeError):
        submitted = msgspec.json.decode(annotations[SUBMISSION][: MAX_MANIFEST_BYTES // 8], type=Submitted)
    kept = {"name": metadata["name"]}
    for field in ("labels", "annotations"):
        if own := {key: value for key, value in (metadata.get(field) or {}).items() if not key.startswith(TRACKING)}:
            kept[field] = own
    manifest = {"apiVersion": API_VERSION, "kind": KIND, "metadata": kept, "spec": resource["spec"]}
    fits = len(msgspec.json.encode(manifest)) <= MAX_MANIFEST_BYTES
    return Description(
        uid=metadata.get("uid", ""),
        namespace=metadata.get("namespace", ""),
        manifest=secret_values.removed_from(manifest) if fits else {},
        submitter=annotations.get(SUBMITTER, "")[:256],
        submitted=submitted,
        gpus=gpus_of(resource, spec),
    )


def gpus_of(resource: Mapping[str, Any], spec: TrainingSpec) -> int | None:
    """Return the GPUs of all of a training's pods, or None if a ResourceClaim hides their number or it has changed."""
    roles = [(spec.workers.template, spec.workers.replicas)]
    if not spec.ring and spec.server.template is not None:
        roles.append((spec.server.template, spec.server.replicas))
    containers = [(container, pods) for template, pods in roles for container in template.spec.containers]
    if (resource.get("status") or {}).get("scalings"):
        return None
    with suppress(ValueError):
        if not any(pod_template.claims_devices(each) and not pod_template.gpus(each) for each, _ in containers):
            return sum(pod_template.gpus(container) * pods for container, pods in containers)
    return None


def merged(*parts: Description) -> Description:
    """Return the known fields of all parts. Where they disagree, the later part wins."""
    result = empty = Description()
    for part in parts:
        fields = msgspec.structs.asdict(part)
        result = replace(result, **{name: value for name, value in fields.items() if value != getattr(empty, name)})
        if part.namespace:  # The operator has written this part, so a count that it leaves out is unknown.
            result = replace(result, gpus=part.gpus)
    return result
