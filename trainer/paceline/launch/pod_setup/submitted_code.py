"""Set up the code of `paceline submit` in a pod: `python -m paceline.launcher.submitted_code ARCHIVE SHA256`.

This runs in an init container. It unpacks the archive, which is a path or an object store's URL, and installs its
requirements into a virtual environment, which the supervisor then activates.
"""

import hashlib
import os
import shutil
import sys
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from paceline.base import storage
from paceline.launch.pod_setup import requirements
from paceline_core.errors import PacelineError, UsageError
from paceline_core.manifest.checkpoint_policy import is_in_object_store

FOLDER = "/var/run/paceline/submitted"  # The mount path of the volume, which has the folders below.
CODE = "code"
ENVIRONMENT = "environment"
SCRIPT_FOLDER = "PACELINE_SCRIPT_FOLDER"  # A variable with the script's folder, relative to the code.


def main(arguments: Sequence[str], folder: Path = Path(FOLDER)) -> int:
    """Unpack the code and install its requirements. Return the exit code."""
    location, sha256, *mount_points = arguments
    try:
        for name in (CODE, ENVIRONMENT):  # The kubelet may run an init container again.
            shutil.rmtree(folder / name, ignore_errors=True)
        _unpack(location, sha256, folder)
        for path in mount_points:
            Path(path).mkdir(parents=True, exist_ok=True)
        requirements.install(folder / CODE, folder / CODE / os.environ.get(SCRIPT_FOLDER, ""), folder / ENVIRONMENT)
    except (PacelineError, OSError) as error:
        print(error, file=sys.stderr)
        return 1
    return 0


def activated(variables: Mapping[str, str], folder: Path = Path(FOLDER)) -> dict[str, str]:
    """Return `variables` with the submitted code's virtual environment, if any, first on PATH and PYTHONPATH."""
    packages = requirements.packages(folder / ENVIRONMENT)
    if not packages:
        return dict(variables)
    # PYTHONPATH also reaches the image's own programs, such as torchrun, which name the image's Python.
    first = {"PATH": folder / ENVIRONMENT / "bin", "PYTHONPATH": packages[0]}
    paths = {name: os.pathsep.join(filter(None, [str(path), variables.get(name)])) for name, path in first.items()}
    return {**variables, **paths}


def _unpack(location: str, sha256: str, folder: Path) -> None:
    download = folder / "download"
    archive = _download(location, download) if is_in_object_store(location) else _joined(Path(location), download)
    with archive.open("rb") as file:
        if hashlib.file_digest(file, "sha256").hexdigest() != sha256:
            raise UsageError(f"{location}: has changed since the training was submitted; submit it again")
        file.seek(0)
        with tarfile.open(fileobj=file) as tar:
            tar.extraction_filter = lambda member, _: member  # It is the user's own code, and may link anywhere.
            tar.extractall(folder / CODE)
    download.unlink(missing_ok=True)


def _joined(first: Path, target: Path) -> Path:
    """Return the path of the complete archive, joining its parts into `target` if there are several.

    An archive that exceeds a Secret's size limit continues in NAME.01, NAME.02 and so on.
    """
    more = sorted(first.parent.glob(f"{first.name}.[0-9][0-9]"))
    if not more:
        return first
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(b"".join(part.read_bytes() for part in (first, *more)))
    return target


def _download(url: str, target: Path) -> Path:
    parent, _, name = url.rpartition("/")
    store = storage.of(parent, bulk=True)
    if (size := store.size(name)) is None:
        raise UsageError(f"{url}: has been deleted since the training was submitted; submit it again")
    with target.open("wb") as file:
        file.writelines(store.pieces(name, size))
    return target
