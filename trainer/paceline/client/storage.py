"""Reach a training's storage from outside the cluster: an object store directly, and a volume through a pod."""

import io
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import IO

from paceline.client import pod_settings
from paceline.client.api import Api, Object
from paceline.client.kubectl import KubectlError
from paceline.client.pod_settings import VOLUME_SCHEME, VolumePath
from paceline.launcher import volume_files
from paceline.manifest.scripts import default_image
from paceline_core import server_pod
from paceline_core.checkpoint_policy import is_in_object_store
from paceline_core.errors import PacelineError, SpecError
from paceline_core.pod_template import SERVER_CONTAINER, TRAINER_CONTAINER

MOUNT = "/mnt/volume"
CONTAINER = "files"
PROGRAM = ["python", "-P", "-m", volume_files.__name__]
START_MINUTES = 10  # A node may have to pull the image.
LIFE_SECONDS = 6 * 3600  # The pod ends by itself if this process is killed.
END_SECONDS = 60
POLL_SECONDS = 0.5
HOPELESS = ("ErrImageNeverPull", "ImagePullBackOff", "InvalidImageName", "CreateContainerConfigError")
POD_FIELDS = ("imagePullSecrets", "serviceAccountName", "tolerations", "nodeSelector", "securityContext")
RESOURCES = {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"cpu": "1", "memory": "1Gi"}}
# This opens a new volume, which belongs to root, to the group of the image's user.
NEW_VOLUME = {"fsGroup": 1000, "fsGroupChangePolicy": "OnRootMismatch"}


@dataclass(frozen=True)
class Location:
    """A folder in a volume or an object store. A pod that mounts the volume needs the image and the user of `like`."""

    url: str
    like: Object

    @classmethod
    def of_url(cls, url: str, document: Object | None = None) -> "Location":
        """Return the location with this URL, to be reached as a manifest's workers do, or with the default image."""
        if document is None:
            return cls(url, {"containers": [{"image": default_image()}]})
        return cls(url, _like(pod_settings.workers_of(document), pod_settings.trainer_of(document)))

    @classmethod
    def of_folder(cls, document: Object, folder: str) -> "Location":
        """Return the location of a folder or URL as a manifest's pods name it. Raises SpecError."""
        if is_in_object_store(folder):
            return cls.of_url(folder.rstrip("/"), document)
        wanted = PurePosixPath(folder)
        workers = pod_settings.workers_of(document)
        inherited = server_pod.only(workers, ("imagePullSecrets",))
        image = {"image": pod_settings.trainer_of(document).get("image")}
        for pod, name in ((pod_settings.servers_of(document) or {}, SERVER_CONTAINER), (workers, TRAINER_CONTAINER)):
            main: Object = next((c for c in pod.get("containers", ()) if c["name"] == name), {})
            mounts = [mount for mount in main.get("volumeMounts") or () if wanted.is_relative_to(mount["mountPath"])]
            mount: Object = max(mounts, key=lambda mount: len(mount["mountPath"]), default={})
            volume: Object = next((v for v in pod.get("volumes") or () if v["name"] == mount.get("name")), {})
            if claim := pod_settings.claim_of(volume):
                path = PurePosixPath(mount.get("subPath", ""), wanted.relative_to(mount["mountPath"]))
                return cls(str(VolumePath(claim, path)), _like(inherited | pod, image | main))
        raise SpecError([f"{folder}: is not on a volume claim, so only the training's own pods can reach it"])


@dataclass(frozen=True)
class Storage:
    """An open location, in which the commands of `volume_files` run: in a pod's container, or else in this process."""

    url: str
    folder: str  # The location as the commands see it.
    pod: tuple[Api, str, str] | None = None  # With the names of the pod and the container.

    def run(self, command: str, path: str = "", *more: str, source: IO[bytes] | None = None) -> bytes:
        """Run a command on a path in the location, and return its output. Raises SpecError."""
        return b"".join(self.stream(command, path, *more, source=source))

    def stream(self, command: str, path: str = "", *more: str, source: IO[bytes] | None = None) -> Iterator[bytes]:
        """Run a command on a path in the location, and yield its output. Raises SpecError."""
        arguments = [command, f"{self.folder}/{path}".rstrip("/"), *more]
        try:
            if self.pod is None:
                yield from volume_files.run(arguments, source or io.BytesIO())
                return
            api, pod, container = self.pod
            words = ["exec", "-n", api.namespace, *(["-i"] if source else []), pod, "-c", container]
            yield from api.kubectl.stream([*words, "--", *PROGRAM, *arguments], source)
        except (PacelineError, OSError) as error:
            cause = str(error).removeprefix("kubectl: ").replace(self.folder, self.url)
            if command != "report" and "has no saved report" in cause:  # An older image takes any command for that.
                cause = "the image's Paceline is too old for this; rebuild the image"
            raise explained(self.url, cause) from None


def explained(url: str, cause: str) -> SpecError:
    """Return the error for a location, without the words that are meant for a manifest's author."""
    cause = re.sub(r"/\.paceline-[\w-]+", "", cause).replace(" in spec.checkpoint.to", "")
    return SpecError([cause if cause.startswith(url) else f"{url}: {cause}"])


@contextmanager
def opened(api: Api | None, location: Location, writes: bool = False) -> Iterator[Storage]:
    """Open a location. For a volume, start a temporary pod; if the caller `writes`, also create the folder."""
    if not location.url.startswith(VOLUME_SCHEME):
        yield Storage(location.url, location.url)
        return
    assert api is not None, "a volume is in a cluster"
    place = VolumePath.parse(location.url)
    check_claim(api, place.claim)
    folder = str(MOUNT / place.path)
    context = location.like.get("securityContext") or {}
    # Changing a volume's group touches all of its files, so do that only if the folder cannot be written otherwise.
    for like in (location.like, location.like | {"securityContext": NEW_VOLUME | context}):
        with ExitStack() as stack:
            pod = stack.enter_context(_running(api, place.claim, like))
            if not writes or _is_writable(api, pod, folder):
                yield Storage(location.url, folder, (api, pod, CONTAINER))
                return
        deadline = time.monotonic() + END_SECONDS  # The kubelet changes the group only of a volume that is not in use.
        while api.get("pods", pod) is not None and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
    raise SpecError(
        [f"{location.url}: the image's user may not write there; choose another folder, or change its owner"]
    )


def check_claim(api: Api, claim: str) -> Object:
    """Return a claim. Raises SpecError if it does not exist."""
    found = api.get("persistentvolumeclaims", claim)
    if found is None:
        raise SpecError([f"there is no volume claim {claim} in namespace {api.namespace}; create it, or name another"])
    return found


def _is_writable(api: Api, pod: str, folder: str) -> bool:
    check = ["sh", "-c", 'mkdir -p "$1" && test -w "$1"', "sh", folder]
    try:
        api.kubectl.output("exec", "-n", api.namespace, pod, "--", *check)
    except KubectlError as error:
        if error.reason:
            raise
        return False
    return True


@contextmanager
def _running(api: Api, claim: str, like: Object) -> Iterator[str]:
    name = api.create("pods", _pod(claim, like))["metadata"]["name"]
    try:
        deadline = time.monotonic() + 60 * START_MINUTES
        while (status := (api.get("pods", name) or {}).get("status", {"phase": "deleted"}))["phase"] != "Running":
            waiting = [c["state"].get("waiting", {}) for c in status.get("containerStatuses", ())]
            reasons = [entry["reason"] for entry in (*waiting, *status.get("conditions", ())) if entry.get("reason")]
            if status["phase"] != "Pending" or set(reasons) & set(HOPELESS) or time.monotonic() > deadline:
                why = ", ".join(dict.fromkeys(reasons)) or status["phase"]
                fix = f"check the claim, and the image {like['containers'][0]['image']}"
                raise SpecError([f"a pod that mounts {claim} did not start ({why}); {fix}"])
            time.sleep(POLL_SECONDS)
        yield name
    finally:
        with suppress(SpecError):
            api.delete("pods", name, "?gracePeriodSeconds=1")


def _like(pod: Object, main: Object) -> Object:
    """Return the parts of a pod spec that decide where a pod can run, and as whom."""
    container = server_pod.only(main, ("image", "imagePullPolicy", "securityContext"))
    return server_pod.only(pod, POD_FIELDS) | {"containers": [container]}


def _pod(claim: str, like: Object) -> Object:
    main = like["containers"][0]
    confined = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    context = like.get("securityContext") or {}
    user = (main.get("securityContext") or {}).get("runAsUser", context.get("runAsUser"))
    container = {
        "name": CONTAINER,
        **server_pod.only(main, ("image", "imagePullPolicy")),
        "command": ["sleep", str(LIFE_SECONDS)],
        "resources": RESOURCES,
        "securityContext": confined | ({} if user is None else {"runAsUser": user}),
        "volumeMounts": [{"name": "volume", "mountPath": MOUNT}],
    }
    spec = {
        **server_pod.only(like, POD_FIELDS),
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "securityContext": {"runAsNonRoot": user != 0, "seccompProfile": {"type": "RuntimeDefault"}, **context},
        "containers": [container],
        "volumes": [{"name": "volume", "persistentVolumeClaim": {"claimName": claim}}],
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "paceline-files-"}, "spec": spec}
