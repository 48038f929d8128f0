"""Writes files of a run for its owner alone, and never through a link that somebody left in its place."""

import errno
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

FOLDER, FILE, USUAL = 0o700, 0o600, 0o666  # modes; the last one less the user's umask
CHMOD_REFUSED = (errno.EPERM, errno.EACCES, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS)


@contextmanager
def owner_only() -> Iterator[int]:
    """While this lasts, what this process and its children make is for its user alone; gives the umask before."""
    before = os.umask(0o077)
    try:
        yield before
    finally:
        os.umask(before)


def replace(path: Path, data: bytes, mode: int = FILE) -> None:
    """Write a file whole: beside it first, so that a link of its name is replaced and not followed. Raises OSError."""
    beside = path.with_name(f".paceline-{secrets.token_hex(8)}")
    descriptor = os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, mode)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
        beside.replace(path)
    except BaseException:
        beside.unlink(missing_ok=True)
        raise


def set_mode(path: Path, mode: int = FILE) -> None:
    """Set a file's mode if the file system allows it; on SMB and many FUSE mounts the mount options decide it."""
    try:
        path.chmod(mode)
    except OSError as error:
        if error.errno not in CHMOD_REFUSED:
            raise


def is_plain_file(path: Path) -> bool:
    """Whether it is one, and not another name of an open file, as /dev/stdout is of what a shell has opened."""
    return path.is_file() and not (path.is_symlink() and path.readlink().is_relative_to("/proc"))


def write_asked(path: Path, data: bytes) -> None:
    """Write where the user asked for it: also into a device or a pipe, such as /dev/stdout. Raises OSError."""
    if path.exists() and not is_plain_file(path):
        path.write_bytes(data)
    else:
        replace(path, data, USUAL)
