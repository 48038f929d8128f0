"""Checks at startup that the checkpoint folder supports what a save needs, and that all writers share it.

The control server creates a probe folder with a random name and sends the name to the other writers. Each of
them must see that folder and be able to write into it, as it will with the folder of a checkpoint. Object stores have
their own check, `CheckpointLocation.check_usable`, so these functions ignore them.
"""

import errno
import logging
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from paceline.base.files import private_writing
from paceline.training.checkpoint.storage import lookup, visibility
from paceline.training.checkpoint.storage.checkpoint_folder import Folder
from paceline.training.checkpoint.storage.location import CheckpointLocation
from paceline_core.errors import Superseded, UsageError
from paceline_core.lifecycle.launch import ProcessSettings

PREFIX = ".paceline-probe-"
KEY = "paceline/checkpoint-probe"  # Carries the probe's name, in a READY frame or in the coordinator's store.
# These errors can go away while the training runs, so they do not keep it from starting. ENOENT means that the
# probe's owner has removed it because it is terminating.
TRANSIENT = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.ENOENT)
FIX_WRITE = (
    "Choose a folder on a writable volume that this process's user may write to. In a cluster, set "
    "securityContext.fsGroup in the pod template, or uid and gid in the mount options of an SMB volume."
)
FIX_RENAME = "Choose a file system that can rename files. Name a bucket by its URL (s3://...) instead of mounting it."
FIX_REMOVE = "Choose a volume that allows removing files, so that old checkpoints can be pruned."
log = logging.getLogger("paceline")


def check_writable(location: CheckpointLocation | None, writer: str) -> None:
    """Write, rename and remove a file in the folder. Raises UsageError with the cause and the fix."""
    if isinstance(location, Folder) and (probe := _create(location.path, writer)) is not None:
        shutil.rmtree(probe, ignore_errors=True)


def publish(launch: ProcessSettings, resumes: bool) -> str | None:
    """Check the folder on the control server, and return the name of the probe for the other writers.

    Returns None if they have nothing to check. Raises UsageError, unless the training `resumes` from a checkpoint:
    it has progress to keep, and each save that fails is reported.
    """
    location = lookup.root(launch)
    if not isinstance(location, Folder):
        return None
    remove_probes(location)
    if resumes:
        try:
            check_writable(location, launch.name)
        except UsageError as error:
            log.warning("%s", error)
        return None
    if not launch.spec.ring and launch.spec.server.replicas == 1:
        check_writable(location, launch.name)
        return None
    probe = _create(location.path, launch.name)
    return None if probe is None else probe.name


def check_shared(launch: ProcessSettings, name: str) -> None:
    """Check that this writer sees the published probe and can write into it. Raises UsageError."""
    location = lookup.root(launch)
    if not isinstance(location, Folder):
        return
    probe = location.path / Path(name).name
    with _explained(launch.name, "write to", location.path, FIX_WRITE):
        if visibility.wait_until_visible(probe, lambda: [] if probe.is_dir() else [name]):
            raise UsageError(
                f"spec.checkpoint.to: {launch.name} does not see the file that {launch.control_server} wrote to "
                f"{location} (waited {visibility.TIMEOUT_SECONDS:g} s). {visibility.SHARE_THE_FOLDER}"
            )
        _try_file_operations(probe, launch.name)


def remove_probes(location: CheckpointLocation) -> None:
    """Remove all probes from the folder, including those that killed processes left."""
    if isinstance(location, Folder):
        with suppress(OSError, Superseded):
            for probe in location.path.glob(f"{PREFIX}*"):
                location.check_current()
                shutil.rmtree(probe, ignore_errors=True)


def _create(root: Path, writer: str) -> Path | None:
    """Create a probe folder, test file operations in it, and return it. Return None after a transient error."""
    probe = root / f"{PREFIX}{secrets.token_hex(8)}"
    try:
        with _explained(writer, "write to", root, FIX_WRITE):
            probe.mkdir(mode=private_writing.FOLDER, parents=True)
            _try_file_operations(probe, writer)
            return probe
    except UsageError:
        shutil.rmtree(probe, ignore_errors=True)
        raise
    return None


def _try_file_operations(probe: Path, writer: str) -> None:
    """Write, rename and remove a file. An error in writing is left to the caller."""
    temporary = probe / f".{writer}.tmp"
    temporary.write_bytes(b"Paceline checks that it can write checkpoints here.\n")
    with _explained(writer, "rename a file in", probe.parent, FIX_RENAME):
        os.replace(temporary, probe / writer)
        with _explained(writer, "remove a file from", probe.parent, FIX_REMOVE):
            (probe / writer).unlink()


@contextmanager
def _explained(writer: str, action: str, root: Path, fix: str) -> Iterator[None]:
    """Turn an OSError into a UsageError, or into a warning if it is transient."""
    try:
        yield
    except OSError as error:
        cause = f"spec.checkpoint.to: {writer} cannot {action} {root}: {error.strerror}."
        if error.errno not in TRANSIENT:
            raise UsageError(f"{cause} {fix}") from error
        log.warning("%s The training starts, but saves fail until this is fixed.", cause)
