"""Fetch the report that a training in a cluster has saved beside its checkpoints."""

import io
import tarfile
from pathlib import PurePosixPath

from paceline.client import code_delivery, volumes
from paceline.client.api import Object
from paceline.client.trainings import Client, TrainingInfo
from paceline.client.volumes import VolumePath
from paceline.manifest.scripts import default_image
from paceline.reports.sources import saved_reports
from paceline.reports.sources.run_folders import Run
from paceline_core import validation
from paceline_core.checkpoint_policy import is_in_object_store
from paceline_core.errors import SpecError
from paceline_core.pod_template import SERVER_CONTAINER


def of_training(client: Client, training: TrainingInfo) -> Run:
    """Download a training's saved report into ./runs. Raises SpecError."""
    name = training.name
    policy = validation.training(training.resource).spec.checkpoint
    if policy is None or policy.to is None:
        raise SpecError([f"{name}: has saved no report, which needs spec.checkpoint.to; use `paceline top {name}`"])
    if is_in_object_store(policy.to):
        files = saved_reports.read(f"{policy.to.rstrip('/')}/{name}")
    else:
        files = _from_volume(client, *_volume_of(training, PurePosixPath(policy.to, name)))
    return saved_reports.to_run(files, training.phase if training.has_ended else None)


def of_volume(client: Client, url: str) -> Run:
    """Download the report at pvc://CLAIM/PATH into ./runs. Raises SpecError."""
    return saved_reports.to_run(
        _from_volume(client, VolumePath.parse(url), {"containers": [{"image": default_image()}]})
    )


def _from_volume(client: Client, place: VolumePath, like: Object) -> dict[str, bytes]:
    data = volumes.run_in(client.api, place, like, "report")
    try:
        with tarfile.open(fileobj=io.BytesIO(data), mode="r:") as tar:
            return {member.name: file.read() for member in tar if member.isreg() and (file := tar.extractfile(member))}
    except tarfile.TarError:
        raise SpecError([f"{place}: the download was interrupted; try again"]) from None


def _volume_of(training: TrainingInfo, folder: PurePosixPath) -> tuple[VolumePath, Object]:
    """Return where a folder of the first server is in its claim, and a pod spec that can read it."""
    raw = training.resource["spec"]
    member = validation.training(training.resource).spec.member
    pod = raw.get(member, {}).get("template", {}).get("spec", {})
    server: Object = next((c for c in pod.get("containers", ()) if c["name"] == SERVER_CONTAINER), {})
    mounts = [mount for mount in server.get("volumeMounts", ()) if folder.is_relative_to(mount["mountPath"])]
    mount: Object = max(mounts, key=lambda mount: len(mount["mountPath"]), default={})
    volume: Object = next((v for v in pod.get("volumes", ()) if v["name"] == mount.get("name")), {})
    if "persistentVolumeClaim" not in volume:
        raise SpecError([f"{folder}: is not on a volume claim; copy it here, and give `paceline report` the copy"])
    path = PurePosixPath(mount.get("subPath", ""), folder.relative_to(mount["mountPath"]))
    secrets = raw["workers"]["template"]["spec"].get("imagePullSecrets", [])
    container = {"image": code_delivery.trainer_of(training.resource)["image"], **server}
    like = {"imagePullSecrets": secrets, **pod, "containers": [container]}
    return VolumePath(volume["persistentVolumeClaim"]["claimName"], path), like
