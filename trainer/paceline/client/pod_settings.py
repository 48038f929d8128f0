"""Edit the pod templates of a manifest in place: labels, variables, volumes and storage."""

import re
from collections.abc import Callable, Collection, Iterator, Mapping
from copy import deepcopy
from typing import Any

from paceline_core.errors import SpecError
from paceline_core.lifecycle.devices import CUDA_DEVICES
from paceline_core.manifest import server_pod
from paceline_core.manifest.pod_template import SERVER_CONTAINER, TRAINER_CONTAINER, expanded
from paceline_core.manifest.volume_path import CLAIM, VOLUME_SCHEME, VolumePath
from paceline_core.spec import MEMBERS, topology_of

Object = dict[str, Any]
BUCKET_SCHEMES = ("s3://", "gs://", "az://")
FORMS = "s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or pvc://CLAIM/FOLDER"
VOLUME_OPTION = re.compile(rf"{CLAIM}:(?P<path>/[^:]+)(?P<read_only>:ro)?")
MAX_USER_ID = 2**31 - 1
POD_VOLUMES = {"emptyDir", "ephemeral", "configMap", "secret", "projected", "downwardAPI", "image"}  # They end with it.
STORAGE_FOLDER = "/var/run/paceline/storage"  # Where pods mount the claim of --storage.


def check_storage_url(url: str, option: str) -> str:
    """Return the URL of a volume or an object store without a trailing slash. Raises SpecError."""
    if not url.startswith((*BUCKET_SCHEMES, VOLUME_SCHEME)):
        raise SpecError([f"{option} {url}: use {FORMS}"])
    return str(VolumePath.parse(url)) if url.startswith(VOLUME_SCHEME) else url.rstrip("/")


def workers_of(document: Object) -> Object:
    """Return the workers' pod spec."""
    pod: Object = document["spec"]["workers"]["template"]["spec"]
    return pod


def trainer_of(document: Object) -> Object:
    """Return the container that runs the script."""
    return _named(workers_of(document), TRAINER_CONTAINER)


def servers_of(document: Object) -> Object | None:
    """Return the pod spec of the servers or the coordinator, or None if they have no template."""
    template = (document["spec"].get(MEMBERS[topology_of(document["spec"])]) or {}).get("template")
    return template["spec"] if template else None


def own_servers(document: Object) -> tuple[Object, Object]:
    """Return the servers' pod spec and main container. If the manifest has no template for them, add the default."""
    pod = servers_of(document)
    if pod is None:
        spec = document["spec"]
        member = MEMBERS[topology_of(spec)]
        pod = deepcopy(server_pod.default(workers_of(document), trainer_of(document)))
        spec[member] = (spec.get(member) or {}) | {"template": {"spec": pod}}
    return pod, _named(pod, SERVER_CONTAINER)


def add_labels(document: Object, labels: Mapping[str, str]) -> None:
    """Label the training and its workers. Servers inherit the workers' labels, and Kueue's must stay off the pods."""
    template = document["spec"]["workers"]["template"]
    of_pods = {key: value for key, value in labels.items() if not key.startswith("kueue.x-k8s.io/")}
    for owner, added in ((document, labels), (template, of_pods)):
        if added:
            metadata = owner.get("metadata") or {}
            owner["metadata"] = metadata | {"labels": {**(metadata.get("labels") or {}), **added}}


def add_secret(document: Object, name: str) -> None:
    """Give the workers each key of a Secret as a variable."""
    extend(trainer_of(document), "envFrom", {"secretRef": {"name": name}})


def set_service_account(document: Object, name: str) -> None:
    """Run the workers with a service account, and also the servers, unless they have their own."""
    workers_of(document)["serviceAccountName"] = name
    if (servers := servers_of(document)) is not None:
        servers.setdefault("serviceAccountName", name)


def set_user(document: Object, user: int) -> None:
    """Run the workers and the servers with this user ID, whatever their templates say. Raises SpecError."""
    if not 0 <= user <= MAX_USER_ID:
        raise SpecError([f"--run-as-user {user}: is not a user ID; use a number such as 1000, or 0 for root"])
    for pod in filter(None, (workers_of(document), servers_of(document))):
        main = [each for each in pod.get("containers", ()) if each["name"] in (TRAINER_CONTAINER, SERVER_CONTAINER)]
        for owner in (pod, *(each for each in main if "runAsUser" in (each.get("securityContext") or {}))):
            owner["securityContext"] = (owner.get("securityContext") or {}) | {"runAsUser": user}


def add_volume(document: Object, option: str) -> str:
    """Mount a claim in the workers, given as CLAIM:/PATH or CLAIM:/PATH:ro, and return its name. Raises SpecError."""
    match = VOLUME_OPTION.fullmatch(option)
    if match is None:
        raise SpecError([f"--volume {option}: use CLAIM:/PATH, or CLAIM:/PATH:ro to mount it read-only"])
    settings = {"readOnly": True} if match["read_only"] else {}
    mount(workers_of(document), trainer_of(document), match["claim"], match["path"], settings)
    return match["claim"]


def add_storage(document: Object, url: str) -> str:
    """Give all pods access to a volume or an object store, and return its path or URL inside the pods."""
    trainer = trainer_of(document)
    servers, server = own_servers(document)
    if url.startswith(VOLUME_SCHEME):
        place = VolumePath.parse(url)
        for pod, container in ((workers_of(document), trainer), (servers, server)):
            mount(pod, container, place.claim, STORAGE_FOLDER)
        return str(STORAGE_FOLDER / place.path)
    # Any Secret may hold the store's credentials. Other variables may apply only to the workers' hardware.
    own = {variable["name"] for variable in server.get("env") or ()}
    of_stores = [each for each in trainer.get("env") or () if each["name"].startswith(("AWS_", "GOOGLE_", "AZURE_"))]
    extend(server, "env", *deepcopy([variable for variable in of_stores if variable["name"] not in own]))
    extend(server, "envFrom", *deepcopy(trainer.get("envFrom") or []))
    return url


def move_to_secret(document: Object, names: Collection[str], secret: str) -> dict[str, bytes]:
    """Make all containers read these variables from a Secret, and return the Secret's data."""
    data = {}
    keys = {
        name: f"value-{index}" for index, name in enumerate(names) if name != CUDA_DEVICES
    }  # The operator reads it.
    for container in containers_of(document):
        for variable in container.get("env") or ():
            if (key := keys.get(variable["name"])) is not None and "value" in variable:
                data[key] = expanded(variable.pop("value"), {}).encode(errors="surrogateescape")
                variable["valueFrom"] = {"secretKeyRef": {"name": secret, "key": key}}
    return data


def claim_of(volume: Object) -> str | None:
    """Return the name of a volume's claim, or None if it is another kind of volume."""
    name: str | None = (volume.get("persistentVolumeClaim") or {}).get("claimName")
    return name


def volume_of_claim(pod: Object, claim: str | None) -> str | None:
    """Return the name under which a pod has a claim, or None. A pod that has one claim in two volumes never starts."""
    return next((volume["name"] for volume in pod.get("volumes") or () if claim and claim_of(volume) == claim), None)


def has_lasting_volume(document: Object) -> bool:
    """Return True if a container of the workers can write to a volume that outlives its pod."""
    pod = workers_of(document)
    mounts = (each for container in pod["containers"] for each in container.get("volumeMounts") or ())
    writable = {each["name"] for each in mounts if not each.get("readOnly")}
    return any(
        isinstance(source, dict) and kind not in POD_VOLUMES and not source.get("readOnly")
        for volume in pod.get("volumes") or ()
        if volume["name"] in writable
        for kind, source in volume.items()
    )


def mount(pod: Object, container: Object, claim: str, path: str, settings: Object | None = None) -> None:
    """Mount a claim in one container of a pod. Raises SpecError."""
    name = volume_of_claim(pod, claim)
    if name is None:
        name = f"paceline-claim-{len(pod.get('volumes') or ())}"
        extend(pod, "volumes", {"name": name, "persistentVolumeClaim": {"claimName": claim}})
    entry = {"name": name, "mountPath": path, **(settings or {})}
    if any(other["mountPath"] == path and other != entry for other in container.get("volumeMounts") or ()):
        raise SpecError([f"two volumes would be mounted at {path}; remove one, or choose another path"])
    extend(container, "volumeMounts", entry)


def extend(owner: Object, field: str, *items: Object) -> None:
    """Append to the list `owner[field]` those of `items` that it does not contain yet."""
    existing = owner.get(field) or []
    if added := [item for item in items if item not in existing]:
        owner[field] = [*existing, *added]


def remove(owner: Object, field: str, is_unwanted: Callable[[Object], bool]) -> None:
    """Remove items from the list `owner[field]`, and the field itself if that leaves it empty."""
    if kept := [item for item in owner.get(field) or () if not is_unwanted(item)]:
        owner[field] = kept
    else:
        owner.pop(field, None)


def containers_of(document: Object) -> Iterator[Object]:
    """Yield the containers and init containers of all pod templates."""
    for pod in (workers_of(document), servers_of(document) or {}):
        yield from (*(pod.get("initContainers") or ()), *pod.get("containers", ()))


def _named(pod: Object, name: str) -> Object:
    container: Object | None = next((c for c in pod["containers"] if c["name"] == name), None)
    if container is None:
        raise SpecError([f"a pod template has no container named `{name}`; rename the one that Paceline runs in"])
    return container
