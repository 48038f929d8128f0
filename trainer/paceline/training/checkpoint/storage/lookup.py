"""Resolve a checkpoint storage location, and find the newest intact checkpoint in it."""

import math
from collections.abc import Container
from dataclasses import replace
from pathlib import Path

from paceline.base.storage.fence import Fence
from paceline.training.checkpoint.manifest import DAMAGE_NOTE, FROZEN, Manifest, size_problems
from paceline.training.checkpoint.storage.checkpoint_folder import FOLDER, Folder
from paceline.training.checkpoint.storage.location import CheckpointLocation, step_of, verified
from paceline_core.errors import CheckpointDamaged
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.manifest.checkpoint_policy import is_in_object_store

# Beside the saved reports, where no release lists or removes files. A training that is created again has another UID.
FENCE = "reports/{uid}.fence"


def place_of(text: str) -> CheckpointLocation:
    """Return the storage location for a folder path or an object store URL."""
    return CheckpointLocation(text.rstrip("/")) if is_in_object_store(text) else Folder(text)


def root(launch: ProcessSettings) -> CheckpointLocation | None:
    """Return the storage location of a training's checkpoints, or None if it saves none."""
    policy = launch.spec.checkpoint
    if policy is None or (policy.to is None and launch.output is None):
        return None
    location = place_of(policy.to).inside(launch.training) if policy.to else Folder(Path(str(launch.output), FOLDER))
    if launch.uid is None or launch.attempt is None:
        return location
    return replace(location, fence=Fence(location.url, FENCE.format(uid=launch.uid), launch.control_server, launch))


def of_step(root: CheckpointLocation, step: int) -> CheckpointLocation:
    """Return the location of a step's checkpoint, which may not exist yet."""
    return root.inside(f"step-{step:09d}")


def discard_unfinished(root: CheckpointLocation, before: float = math.inf) -> None:
    """Remove what killed or abandoned saves left behind, for steps earlier than `before`."""
    for location in root.unfinished():
        if step_of(location.name) < before:
            location.discard()


def problems(location: CheckpointLocation, manifest: Manifest, reads: bool = True) -> list[str]:
    """Return a message for each missing or corrupt file of a checkpoint.

    If `reads` is False, check only the sizes and any note of damage in one listing. The frozen weights are then
    skipped, because a resume may not need them.
    """
    sizes = location.sizes()
    found = size_problems(location, [file for file in manifest.files if reads or FROZEN not in file.name], sizes)
    if not reads and DAMAGE_NOTE in sizes:
        found.append(f"{location}/{DAMAGE_NOTE}: a resume has found damage; after a repair, remove this file")
    for file in manifest.files if reads else ():
        try:
            for _ in verified(location, file) if sizes.get(file.name) == file.nbytes else ():
                pass
        except CheckpointDamaged as error:
            found.append(str(error))
    return found


def newest(
    root: CheckpointLocation, reads: bool = True, damaged: Container[Manifest] = ()
) -> tuple[CheckpointLocation, Manifest, list[str]] | None:
    """Return the newest intact checkpoint, its manifest and the problems of newer ones, or None if none exists.

    If `reads` is False, only file sizes are checked. Raises CheckpointDamaged if every checkpoint is corrupt, and
    CheckpointTooNew or a store's error instead of skipping one that is too new or cannot be read.
    """
    skipped: list[str] = []
    for location in root.complete():
        try:
            manifest = location.manifest()
            if manifest is None:
                continue
            found = [f"{location}: is damaged"] if manifest in damaged else problems(location, manifest, reads)
            if not found:
                return location, manifest, skipped
            skipped += found
        except CheckpointDamaged as error:
            skipped.append(str(error))
    if skipped:
        raise CheckpointDamaged("; ".join(skipped))
    return None
