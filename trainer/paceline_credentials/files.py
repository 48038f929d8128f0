"""Certificate files in a process's folder, which can be replaced while they are being read.

The layout is the kubelet's for a mounted Secret. Each file is a symlink through the `..data` symlink into a folder with
one version of all the files, so switching versions is atomic.
"""

import os
import shutil
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path

from paceline_credentials import AUTHORITY, CERTIFICATE, FILES, SECONDS, issue, worker_name

VERSION = "..data"
ATTEMPTS = 5  # Attempts to read the files while they are being replaced.


def write(folder: Path, training: str, servers: Iterable[str], workers: int, seconds: float = SECONDS) -> None:
    """Write folder/<process>/{ca.pem,cert.pem,key.pem} for the servers and workers, readable only by this user."""
    for name, files in issue(training, servers, ranks(workers), seconds).items():
        (folder / name).mkdir(parents=True, mode=0o700, exist_ok=True)
        replace(folder / name, files)


def ranks(workers: int) -> dict[str, range]:
    """Return the `workers` argument of `issue` for one certificate per worker."""
    return {worker_name(range(rank, rank + 1)): range(rank, rank + 1) for rank in range(workers)}


def replace(folder: Path, files: Mapping[str, bytes]) -> None:
    """Atomically replace files in a process's folder. Files that are not in `files` keep their contents."""
    before = newest(folder) if (folder / VERSION).exists() else None
    kept = {name: (before / name).read_bytes() for name in FILES if before and name not in files}
    version = Path(tempfile.mkdtemp(prefix="..", dir=folder))
    for name, data in {**kept, **files}.items():
        descriptor = os.open(version / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
    link = folder / f"{VERSION}.new"
    link.unlink(missing_ok=True)
    link.symlink_to(version.name)
    link.replace(folder / VERSION)
    for name in FILES:
        if not (folder / name).is_symlink():
            (folder / name).symlink_to(f"{VERSION}/{name}")
    if before:
        shutil.rmtree(before, ignore_errors=True)


def newest(folder: Path) -> Path:
    """Return the folder that holds the current version of all the files. Raises OSError."""
    return (folder / CERTIFICATE).resolve(strict=True).parent


def state(folder: Path) -> tuple[object, ...]:
    """Return a fingerprint that changes when any of the files changes. Raises OSError."""
    version = newest(folder)
    stats = [(version / name).stat() for name in FILES]
    return (version, *((stat.st_ino, stat.st_mtime_ns, stat.st_size) for stat in stats))


def read_public(folder: Path) -> tuple[bytes, bytes]:
    """Return the trusted CA bundle and the certificate. Raises OSError."""
    version = newest(folder)
    return (version / AUTHORITY).read_bytes(), (version / CERTIFICATE).read_bytes()
