"""Reach a PersistentVolumeClaim from outside the cluster, through a temporary pod that mounts it."""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from paceline.client import kubectl
from paceline.client.api import Api, Object
from paceline_core.errors import SpecError

SCHEME = "pvc://"
URL = re.compile(rf"{SCHEME}(?P<claim>[a-z0-9][a-z0-9.-]*)(?P<path>/.*)?")
MOUNT = "/mnt/volume"
PROGRAM = ["python", "-P", "-m", "paceline.launcher.volume_files"]
START_MINUTES = 10  # A node may have to pull the image.
LIFE_SECONDS = 3600  # The pod ends by itself if this process is killed.
POLL_SECONDS = 0.5
HOPELESS = ("ErrImageNeverPull", "ImagePullBackOff", "InvalidImageName", "CreateContainerConfigError")
POD_FIELDS = ("imagePullSecrets", "serviceAccountName", "tolerations", "nodeSelector")
RESOURCES = {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"cpu": "1", "memory": "1Gi"}}


@dataclass(frozen=True)
class VolumePath:
    """A path in a claim, written as pvc://CLAIM/PATH."""

    claim: str
    path: PurePosixPath  # Relative to the volume's root.

    @classmethod
    def parse(cls, url: str) -> "VolumePath":
        """Parse a URL. Raises SpecError."""
        match = URL.fullmatch(url)
        path = PurePosixPath((match["path"] or "").lstrip("/") if match else "")
        if match is None or ".." in path.parts:
            raise SpecError([f"{url}: is not a folder in a volume; use {SCHEME}CLAIM/FOLDER"])
        return cls(match["claim"], path)

    def __str__(self) -> str:
        return f"{SCHEME}{self.claim}/{self.path}"


def run_in(api: Api, place: VolumePath, like: Object, command: str, *more: str, stdin: Path | None = None) -> bytes:
    """Run a command of `volume_files` on a path, and return its output. Raises SpecError.

    The temporary pod has the image and the user of the first container in the pod spec `like`.
    """
    with _running(api, place.claim, like) as pod:
        words = ["exec", "-n", api.namespace, *(["-i"] if stdin else []), pod, "-c", "files", "--", *PROGRAM]
        try:
            return kubectl.transfer([*words, command, f"{MOUNT}/{place.path}", *more], stdin)
        except kubectl.KubectlError as error:
            cause = str(error).removeprefix("kubectl: ").replace(f"{MOUNT}/", f"{SCHEME}{place.claim}/")
            raise SpecError([cause if cause.startswith(SCHEME) else f"{place}: {cause}"]) from None


@contextmanager
def _running(api: Api, claim: str, like: Object) -> Iterator[str]:
    if not any(found["metadata"]["name"] == claim for found in api.items("persistentvolumeclaims")):
        raise SpecError([f"there is no volume claim {claim} in namespace {api.namespace}; create it, or name another"])
    name = api.create("pods", _pod(claim, like))["metadata"]["name"]
    try:
        deadline = time.monotonic() + 60 * START_MINUTES
        while (status := (api.get("pods", name) or {}).get("status", {"phase": "deleted"}))["phase"] != "Running":
            waiting = [c["state"].get("waiting", {}) for c in status.get("containerStatuses", ())]
            reasons = [entry["reason"] for entry in (*waiting, *status.get("conditions", ())) if entry.get("reason")]
            if status["phase"] != "Pending" or set(reasons) & set(HOPELESS) or time.monotonic() > deadline:
                why = ", ".join(dict.fromkeys(reasons)) or status["phase"]
                raise SpecError([f"a pod that mounts {claim} did not start ({why}); check its image and the claim"])
            time.sleep(POLL_SECONDS)
        yield name
    finally:
        with suppress(SpecError):
            api.delete("pods", name, "?gracePeriodSeconds=1")


def _pod(claim: str, like: Object) -> Object:
    main = like["containers"][0]
    confined = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    context = like.get("securityContext") or {}
    user = (main.get("securityContext") or {}).get("runAsUser", context.get("runAsUser"))
    container = {
        "name": "files",
        **{name: main[name] for name in ("image", "imagePullPolicy") if name in main},
        "command": ["sleep", str(LIFE_SECONDS)],
        "resources": RESOURCES,
        "securityContext": confined | ({} if user is None else {"runAsUser": user}),
        "volumeMounts": [{"name": "volume", "mountPath": MOUNT}],
    }
    spec = {
        **{name: like[name] for name in POD_FIELDS if name in like},
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "securityContext": {"runAsNonRoot": user != 0, "seccompProfile": {"type": "RuntimeDefault"}, **context},
        "containers": [container],
        "volumes": [{"name": "volume", "persistentVolumeClaim": {"claimName": claim}}],
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "paceline-files-"}, "spec": spec}
