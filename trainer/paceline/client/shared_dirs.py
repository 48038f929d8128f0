"""`--shared-dir`: mount folders of the storage's volume in the workers' working directory. Pure.

Like the code, the mounts are added when a manifest is submitted. Until then, an annotation names the folders.
"""

from collections.abc import Sequence
from pathlib import PurePosixPath

from paceline.client import code_delivery, pod_settings
from paceline.client.pod_settings import Object
from paceline.client.storage import Location
from paceline.keep_progress.saves import OWN_MOUNT
from paceline.launch.results.result_files import SHARED_FILES, SHARED_PROGRESS
from paceline_core.errors import SpecError
from paceline_core.manifest.checkpoint_policy import is_in_object_store
from paceline_core.manifest.results_policy import FOLDER
from paceline_core.manifest.volume_path import VolumePath

ANNOTATION = "paceline.dev/shared-dirs"  # One folder per line.
NO_MOUNT = (
    "--shared-dir needs a volume, because an object store cannot be mounted: use --storage pvc://CLAIM, or save to a "
    "--volume CLAIM:/PATH, or leave the option out, so that each pod's files are copied"
)


def of(document: Object) -> list[str]:
    """Return a manifest's shared folders. Raises SpecError."""
    text = (document["metadata"].get("annotations") or {}).get(ANNOTATION, "")
    folders = list(dict.fromkeys(map(_checked, text.splitlines())))
    to = (document["spec"].get("results") or {}).get("to")
    if folders and (to is None or is_in_object_store(to)):
        raise SpecError([NO_MOUNT if to else "--shared-dir needs a volume; also give --storage pvc://CLAIM"])
    return [folder for folder in folders if not folder.startswith(tuple(f"{other}/" for other in folders))]


def add(document: Object, folders: Sequence[str]) -> None:
    """Add shared folders to a manifest. Raises SpecError."""
    if folders:
        text = "\n".join([*of(document), *map(_checked, folders)])
        document["metadata"]["annotations"] = (document["metadata"].get("annotations") or {}) | {ANNOTATION: text}
    of(document)


def mount(document: Object) -> None:
    """Mount the shared folders in a manifest that already has its code. Raises SpecError."""
    if not (folders := of(document)):
        return
    workers = pod_settings.workers_of(document)
    trainer = pod_settings.trainer_of(document)
    directory = PurePosixPath(trainer.get("workingDir") or "")
    if not directory.is_absolute():
        raise SpecError(["--shared-dir is relative to the working directory; give --code, or set workingDir"])
    training = f"{document['spec']['results']['to'].rstrip('/')}/{document['metadata']['name']}"
    place = VolumePath.parse(Location.of_folder(document, training).url)
    for folder in folders:
        sub_path = str(place.path / FOLDER / SHARED_FILES / folder)
        pod_settings.mount(workers, trainer, place.claim, str(directory / folder), {"subPath": sub_path})
    if (document["spec"].get("runPolicy") or {}).get("keepProgress"):  # Its saves stay out of the script's folders.
        sub_path = str(place.path / FOLDER / SHARED_PROGRESS)
        pod_settings.mount(workers, trainer, place.claim, str(OWN_MOUNT), {"subPath": sub_path})
    for container in workers.get("initContainers") or ():
        if container["name"] == code_delivery.NAME:  # Otherwise root would own the folders above the mounts.
            container["command"] += [str(directory / folder).replace("$", "$$") for folder in folders]


def unmount(document: Object) -> None:
    """Undo `mount`. Raises SpecError."""
    trainer = pod_settings.trainer_of(document)
    endings = (f"/{FOLDER}/{SHARED_PROGRESS}", *(f"/{FOLDER}/{SHARED_FILES}/{folder}" for folder in of(document)))
    pod_settings.remove(trainer, "volumeMounts", lambda each: each.get("subPath", "").endswith(endings))


def _checked(folder: str) -> str:
    path = PurePosixPath(folder.strip().replace("\\", "/"))
    if path.is_absolute() or not path.parts or ".." in path.parts or ":" in folder or not folder.isprintable():
        fix = "name one such as output, or use --volume CLAIM:/PATH"
        raise SpecError([f"--shared-dir {folder!r}: is not a folder inside the working directory; {fix}"])
    return str(path)
