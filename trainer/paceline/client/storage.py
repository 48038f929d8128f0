"""Reach a training's storage from outside the cluster: an object store directly, and a volume through a pod."""

import hashlib
import io
import re
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import PurePosixPath
from typing import IO, Literal

from paceline.base import storage
from paceline.base.manifest.scripts import default_image
from paceline.client import operator_check, pod_settings, shared_claims
from paceline.client.api import Api, Object
from paceline.client.kubectl import KubectlError
from paceline.launch.results import volume_files
from paceline_core.errors import PacelineError, SpecError
from paceline_core.lifecycle import injection
from paceline_core.manifest import record_policy, server_pod
from paceline_core.manifest.checkpoint_policy import is_in_object_store
from paceline_core.manifest.launcher import Launcher
from paceline_core.manifest.pod_template import SERVER_CONTAINER, TRAINER_CONTAINER
from paceline_core.manifest.volume_path import VOLUME_SCHEME, VolumePath

MOUNT = "/mnt/volume"
CONTAINER = "files"
MODULE = "paceline.launcher.volume_files"
ALLOWS_ROOT = "allowsRoot"  # An added key of `like`: the pod may run as its image's user even if that is root.
HAS_COPY = "hasCopy"  # Another added key: the training's pods have run the operator's copy of Paceline.
ANNOTATIONS = "annotations"  # A third added key, with those of the workers' annotations that a volume needs.
VOLUME_ANNOTATIONS = ("gke-gcsfuse/",)
# Node labels that select accelerators. Without requesting one, a pod may not tolerate those nodes, or would start one.
POOL = re.compile(
    r"accelerator|gpu|tpu|nvidia|amd\.com|neuron|habana|instance-|machine-|sku|pool|nodegroup|compute-class|reservation",
    re.IGNORECASE,
)
PROGRAM = injection.program(MODULE)
START_MINUTES = 10  # A node may have to pull the image.
LIFE_SECONDS = 6 * 3600  # The pod ends by itself if this process is killed.
END_SECONDS = 60
POLL_SECONDS = 0.5
HOPELESS = ("ErrImageNeverPull", "ImagePullBackOff", "InvalidImageName", "CreateContainerConfigError")
OLD_PYTHON = "-h' for more information"  # The last line of a Python that does not know -P.
NO_COMMAND = "Paceline has no command"
AS_USER = "its image would run as root: pass --run-as-user 1000, or --run-as-user 0 to allow root"
POD_FIELDS = ("imagePullSecrets", "serviceAccountName", "tolerations", "nodeSelector", "securityContext")
RESOURCES = {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"cpu": "1", "memory": "1Gi"}}
# This opens a new volume, which belongs to root, to the group of the image's user. It changes every file on it.
NEW_VOLUME = {"fsGroup": 1000, "fsGroupChangePolicy": "OnRootMismatch"}
# These two programs are sent with the command, so they need no Paceline in the image.
READ_FILE = 'if [ -e "$1" ]; then head -c 65536 "$1"; fi'
CHECK_ACCESS = """
import os, sys, tempfile
root, folder = sys.argv[1:]
try:
    os.makedirs(folder, exist_ok=True)
    tempfile.TemporaryFile(dir=folder).close()
    print("writable")
except PermissionError:
    try:
        print("used" if set(os.listdir(root)) - {"lost+found"} else "empty")
    except PermissionError:
        print("unknown")
except OSError as error:
    sys.exit(error.strerror)
"""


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
        return cls(url, _like(document, pod_settings.workers_of(document), pod_settings.trainer_of(document)))

    @classmethod
    def of_policy(cls, document: Object, policy: Literal["checkpoint", "results"]) -> "Location | None":
        """Return the training's folder under a policy's `to`, or None. Raises SpecError."""
        to = (document["spec"].get(policy) or {}).get("to")
        return cls.of_folder(document, f"{to.rstrip('/')}/{document['metadata']['name']}") if to else None

    @classmethod
    def of_folder(cls, document: Object, folder: str) -> "Location":
        """Return the location of a folder or URL as a manifest's pods name it. Raises SpecError."""
        if is_in_object_store(folder):
            return cls.of_url(folder.rstrip("/"), document)
        wanted = PurePosixPath(folder)
        if (to := (document["spec"].get("record") or {}).get("to", "")).startswith(VOLUME_SCHEME):
            with suppress(ValueError):  # It is not under the operator's own mount.
                return cls.of_url(
                    str(VolumePath(VolumePath.parse(to).claim, wanted.relative_to(record_policy.MOUNT))), document
                )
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
                return cls(str(VolumePath(claim, path)), _like(document, inherited | pod, image | main))
        raise SpecError([f"{folder}: is not on a volume claim, so only the training's own pods can reach it"])


@dataclass(frozen=True)
class Storage:
    """An open location, in which the commands of `volume_files` run: in a pod's container, or else in this process."""

    url: str
    folder: str  # The location as the commands see it.
    pod: tuple[Api, str, str] | None = None  # With the names of the pod and the container.
    python: str | None = None  # The program that runs the pod's copy of Paceline, if it has one.
    temporary: "TemporaryPod | None" = None  # If set, it knows the current pod and Python instead.

    def run(self, command: str, path: str = "", *more: str, source: IO[bytes] | None = None) -> bytes:
        """Run a command on a path in the location, and return its output. Raises SpecError."""
        return b"".join(self.stream(command, path, *more, source=source))

    def stream(self, command: str, path: str = "", *more: str, source: IO[bytes] | None = None) -> Iterator[bytes]:
        """Run a command on a path in the location, and yield its output. Raises SpecError."""
        arguments = [command, f"{self.folder}/{path}".rstrip("/"), *more]
        with self._explained():
            if self.pod is None:
                yield from volume_files.run(arguments, source or io.BytesIO())
            else:
                yield from self._python(
                    lambda python: [*(injection.program(MODULE, python) if python else PROGRAM), *arguments], source
                )

    def read(self, name: str) -> bytes:
        """Return the contents of a small file, which are empty if it is missing. Raises SpecError."""
        with self._explained():
            if self.pod is None:
                return storage.of(self.folder, storage.CLIENT_SECONDS).read(name) or b""
            return b"".join(self._exec(["sh", "-c", READ_FILE, "sh", f"{self.folder}/{name}"]))

    def write(self, name: str, data: bytes) -> None:
        """Write a small file atomically. Raises SpecError."""
        with tempfile.TemporaryFile() as source:
            source.write(data)
            self.put(name, source, hashlib.sha256(data).hexdigest())

    def put(self, path: str, source: IO[bytes], sha256: str) -> None:
        """Upload an open file atomically. Raises SpecError."""

        def pieces() -> Iterator[bytes]:
            source.seek(0)
            return iter(lambda: source.read(storage.PIECE), b"")

        if self.pod is None:
            with self._explained():
                storage.of(self.folder, storage.CLIENT_SECONDS).put(path, pieces, source.seek(0, io.SEEK_END))
        else:
            source.seek(0)
            self.run("put", path, sha256, source=source)

    def prepare(self) -> str:
        """Create a volume's folder and return "writable". Raises SpecError.

        If permission is denied, return whether the volume is "empty", "used" or "unknown".
        """
        arguments = ["-I", "-S", "-c", CHECK_ACCESS, MOUNT, self.folder]
        with self._explained():
            output = b"".join(self._python(lambda python: [python or injection.PYTHON, *arguments]))
        if not output:
            raise SpecError([f"{self.url}: the connection to its pod broke; try again"])
        return output.decode(errors="replace").strip()

    def _python(self, words: Callable[[str | None], list[str]], source: IO[bytes] | None = None) -> Iterator[bytes]:
        """Run the command that `words` builds for the pod's Python, and yield its output.

        If a temporary pod turns out to lack Paceline, it gets a copy, and the command is repeated.
        """
        while True:
            try:
                yield from self._exec(words(self.temporary.python if self.temporary else self.python), source)
                return
            except KubectlError as error:
                if self.temporary is None or not self.temporary.adapt_to(str(error)):
                    raise
            if source is not None:
                source.seek(0)

    def _exec(self, command: list[str], source: IO[bytes] | None = None) -> Iterator[bytes]:
        assert self.pod is not None, "a volume is reached through a pod"
        api, pod, container = self.pod
        name = self.temporary.name if self.temporary else pod
        words = ["exec", "-n", api.namespace, *(["-i"] if source else []), name, "-c", container]
        return api.kubectl.stream([*words, "--", *command], source)

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except (PacelineError, OSError) as error:
            cause = str(error).removeprefix("kubectl: ").replace(self.folder, self.url)
            if NO_COMMAND in cause:
                raise SpecError([f"{self.url}: the image's Paceline is too old for this; rebuild the image"]) from None
            raise explained(self.url, cause) from None


def explained(url: str, cause: str) -> SpecError:
    """Return the error for a location, without the words that are meant for a manifest's author."""
    cause = re.sub(r"/\.paceline-[\w-]+", "", cause).replace(" in spec.checkpoint.to", "")
    return SpecError([cause if cause.startswith(url) else f"{url}: {cause}"])


@contextmanager
def opened(
    api: Api | None, location: Location, writes: bool = False, *, set_volume_group: bool = False
) -> Iterator[Storage]:
    """Open a location. For a volume, start a temporary pod; if the caller `writes`, also create the folder.

    If that is not permitted, change the group of the whole volume: only if it is empty, or with `set_volume_group`.
    """
    if not location.url.startswith(VOLUME_SCHEME):
        yield Storage(location.url, location.url)
        return
    assert api is not None, "a volume is in a cluster"
    place = VolumePath.parse(location.url)
    like = _placed(api, check_claim(api, place.claim), location.like)
    folder = str(MOUNT / place.path)
    with _in_pod(api, location.url, folder, place.claim, like) as store:
        if not writes or (state := store.prepare()) == "writable":
            yield store
            return
    denied = f"{location.url}: the image's user may not write there"
    if state != "empty" and not set_volume_group:
        files = "holds files" if state == "used" else "cannot be listed, so it may hold files"
        option = "--set-volume-group, which lets that user's group read and write every file on the volume"
        raise SpecError([f"{denied}, and the volume {files}; choose a writable folder, or pass {option}"])
    deadline = time.monotonic() + END_SECONDS  # The kubelet changes the group only of a volume that is not in use.
    assert store.temporary is not None, "a volume is reached through a pod"
    while api.get("pods", store.temporary.name) is not None and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
    like = like | {"securityContext": NEW_VOLUME | (like.get("securityContext") or {})}
    with _in_pod(api, location.url, folder, place.claim, like) as store:
        if store.prepare() != "writable":
            raise SpecError([f"{denied}; choose another folder, or change its owner"])
        yield store


def check_claim(api: Api, claim: str) -> Object:
    """Return a claim. Raises SpecError if it does not exist."""
    found = api.get("persistentvolumeclaims", claim)
    if found is None:
        raise SpecError([f"there is no volume claim {claim} in namespace {api.namespace}; create it, or name another"])
    return found


def _placed(api: Api, claim: Object, like: Object) -> Object:
    """Return the pod spec with the node that the claim is attached to, if it allows no other."""
    try:
        pods = api.items("pods") if shared_claims.restriction(claim) else []
    except KubectlError as error:
        if error.reason != "Forbidden":
            raise
        return like
    return shared_claims.beside_users(like, claim, pods)


class TemporaryPod:
    """A pod that mounts a claim, until `stack` is closed. `python` runs its copy of Paceline, once it has one."""

    def __init__(self, api: Api, claim: str, like: Object, stack: ExitStack) -> None:
        self.python: str | None = None
        self._api = api
        self._claim = claim
        self._had_copy = bool(like.get(HAS_COPY))
        self._pod = _pod(claim, like)
        self._stack = stack
        try:
            self._created = stack.enter_context(_running(api, claim, self._pod))
        except KubectlError:
            if not like.get(ALLOWS_ROOT):
                raise
            self._pod = _pod(claim, like | {ALLOWS_ROOT: False})  # As the operator does if the namespace refuses root.
            self._created = stack.enter_context(_running(api, claim, self._pod))

    @property
    def name(self) -> str:
        """Return the current pod's name."""
        return str(self._created["metadata"]["name"])

    def adapt_to(self, error: str) -> bool:
        """Return True if a command has failed for lack of Paceline or of `python`, and can now be tried again."""
        lacks_python = injection.NO_PYTHON.search(error) is not None
        # A pod that got a copy has written a record, even if its image's own Paceline is too old to read one.
        lacks_paceline = injection.NO_PACELINE.search(error) or (self._had_copy and f"{NO_COMMAND} record" in error)
        if self.python is None and (lacks_python or OLD_PYTHON in error or lacks_paceline):
            # The API server adds the service account's pull secrets only to a pod that has none, such as the first.
            spec = self._pod["spec"] | server_pod.only(self._created["spec"], ("imagePullSecrets",))
            runtime = replace(operator_check.runtime(self._api), python=injection.OWN_PYTHON)
            pod = self._pod | {"spec": injection.added_to(spec, CONTAINER, runtime)}
            self._stack.close()
            self._created = self._stack.enter_context(_running(self._api, self._claim, pod))
            self.python = injection.OWN_PYTHON
            return True
        return False


@contextmanager
def _in_pod(api: Api, url: str, folder: str, claim: str, like: Object) -> Iterator[Storage]:
    with ExitStack() as stack:
        pod = TemporaryPod(api, claim, like, stack)
        yield Storage(url, folder, (api, pod.name, CONTAINER), temporary=pod)


@contextmanager
def _running(api: Api, claim: str, pod: Object) -> Iterator[Object]:
    """Yield the pod as it was created, once it runs."""
    created = api.create("pods", pod)
    name = created["metadata"]["name"]
    try:
        deadline = time.monotonic() + 60 * START_MINUTES
        while (status := (api.get("pods", name) or {}).get("status", {"phase": "deleted"}))["phase"] != "Running":
            containers = [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]
            waiting = [container["state"].get("waiting", {}) for container in containers]
            reasons = [entry["reason"] for entry in (*waiting, *status.get("conditions", ())) if entry.get("reason")]
            if status["phase"] != "Pending" or set(reasons) & set(HOPELESS) or time.monotonic() > deadline:
                why = ", ".join(dict.fromkeys(reasons)) or status["phase"]
                images = [
                    each["image"] for each in (*pod["spec"]["containers"], *pod["spec"].get("initContainers", ()))
                ]
                is_root = any(injection.ROOT_REFUSED in entry.get("message", "") for entry in waiting)
                fix = AS_USER if is_root else f"check the claim, and the image {' and '.join(images)}"
                raise SpecError([f"a pod that mounts {claim} did not start ({why}); {fix}"])
            time.sleep(POLL_SECONDS)
        yield created
    finally:
        with suppress(SpecError):
            api.delete("pods", name, "?gracePeriodSeconds=1")


def _like(document: Object, pod: Object, main: Object) -> Object:
    """Return the parts of a pod spec that decide where a pod can run, and as whom."""
    container = server_pod.only(main, ("image", "imagePullPolicy", "securityContext"))
    allows_root = document["spec"]["workers"].get("launcher") == Launcher.COMMAND
    has_copy = {HAS_COPY: True} if allows_root or "injection" in (document.get("status") or {}) else {}
    like: Object = server_pod.only(pod, POD_FIELDS) | {"containers": [container], ALLOWS_ROOT: allows_root} | has_copy
    annotations = (document["spec"]["workers"]["template"].get("metadata") or {}).get("annotations") or {}
    if of_volumes := {key: value for key, value in annotations.items() if key.startswith(VOLUME_ANNOTATIONS)}:
        like[ANNOTATIONS] = of_volumes
    if "nodeSelector" in like and _has_accelerator(pod_settings.trainer_of(document)):
        like["nodeSelector"] = {key: value for key, value in like["nodeSelector"].items() if not POOL.search(key)}
    return like


def _has_accelerator(container: Object) -> bool:
    resources = container.get("resources") or {}
    return bool(resources.get("claims")) or any("/" in name for name in resources.get("limits") or ())


def _pod(claim: str, like: Object) -> Object:
    main = like["containers"][0]
    confined = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    context = like.get("securityContext") or {}
    user = (main.get("securityContext") or {}).get("runAsUser", context.get("runAsUser"))
    may_be_root = user == 0 or (user is None and like.get(ALLOWS_ROOT))
    container = {
        "name": CONTAINER,
        **server_pod.only(main, ("image", "imagePullPolicy")),
        "command": ["sleep", str(LIFE_SECONDS)],
        "resources": RESOURCES,
        "securityContext": confined | ({} if user is None else {"runAsUser": user}),
        "volumeMounts": [{"name": "volume", "mountPath": MOUNT}],
    }
    spec = {
        **server_pod.only(like, (*POD_FIELDS, "affinity")),
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "securityContext": {"runAsNonRoot": not may_be_root, "seccompProfile": {"type": "RuntimeDefault"}, **context},
        "containers": [container],
        "volumes": [{"name": "volume", "persistentVolumeClaim": {"claimName": claim}}],
    }
    metadata = {"generateName": "paceline-files-", **server_pod.only(like, (ANNOTATIONS,))}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
