"""Provide a temporary folder, a user name and a home folder if the pod lacks them. torch and scripts need these."""

import getpass
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

from paceline.base.terminal.standard_streams import say
from paceline.launch.startup import paceline_runtime

CACHE = ".cache"


def complete() -> None:
    """Set USER, TMPDIR, HOME and PATH in this process, where the pod's values are missing or unusable.

    A variable that needs a new folder is left alone if no folder is writable.
    """
    try:
        getpass.getuser()
    except (KeyError, OSError):  # `runAsUser` names a user that the image does not know.
        os.environ["USER"] = "paceline"
    for provide in (_provide_temporary_folder, _provide_home, _provide_python):
        with suppress(OSError):
            provide()


def _folder(name: str) -> Path:
    """Create a folder in the volume of the injected Paceline or, without injection, in the temporary folder."""
    if not paceline_runtime.IS_COPY:
        return Path(tempfile.mkdtemp(prefix=f"paceline-{name}-"))
    folder = Path(paceline_runtime.ROOT, name)
    folder.mkdir(exist_ok=True)
    return folder


def _provide_temporary_folder() -> None:
    try:
        tempfile.gettempdir()
    except FileNotFoundError:  # The root file system is read-only.
        os.environ["TMPDIR"] = str(_folder("tmp"))


def _provide_home() -> None:
    """Point HOME to a new folder if it is not writable.

    The new folder links to the old one's files, such as credentials and models.
    """
    old = Path(os.environ.get("HOME") or "/")
    if "HOME" in os.environ and _can_be_written(old):
        return
    new = _folder("home")
    if old != Path("/"):
        if not os.access(old / CACHE, os.W_OK):  # Downloads go there, so it must be a folder of its own.
            _link_entries(old / CACHE, new / CACHE)
        _link_entries(old, new)
        say(f"paceline: HOME is {new}, because this user cannot write to {old}")
    os.environ["HOME"] = str(new)


def _can_be_written(folder: Path) -> bool:
    """Return True if this user can write to a folder, or can create it."""
    existing = next(each for each in (folder, *folder.absolute().parents) if os.path.exists(each))
    return os.access(existing, os.W_OK | os.X_OK)


def _link_entries(source: Path, target: Path) -> None:
    with suppress(OSError):  # The source may be missing or unreadable.
        for entry in list(source.iterdir()):
            target.mkdir(exist_ok=True)
            with suppress(FileExistsError):
                (target / entry.name).symlink_to(entry.absolute())


def _provide_python() -> None:
    """Put a `python` link on the PATH if the image has only `python3`, because `paceline submit` runs `python`."""
    if paceline_runtime.IS_COPY and shutil.which("python") is None and (python := shutil.which("python3")):
        programs = _folder("bin")
        with suppress(FileExistsError):
            (programs / "python").symlink_to(python)
        os.environ["PATH"] = os.pathsep.join([os.environ.get("PATH", os.defpath), str(programs)])
