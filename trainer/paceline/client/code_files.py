"""Select the files of a folder that are sent with a training, and pack them."""

import gzip
import hashlib
import os
import stat
import tarfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path
from typing import BinaryIO

from pathspec import GitIgnoreSpec

from paceline.reports.sources.run_folders import ENDPOINTS, MANIFEST, RESULT
from paceline_core.errors import SpecError

# These are left out whatever .gitignore says.
NEVER_NAMES = (".git", "__pycache__", ".env", ".env.*", "*.env", ".envrc")
# Environments, local runs and downloaded reports.
NEVER_FOLDERS_WITH = (("pyvenv.cfg",), ("conda-meta",), (MANIFEST, ENDPOINTS), (MANIFEST, RESULT))
LARGEST_SHOWN = 5
Rules = Sequence[tuple[Path, GitIgnoreSpec]]  # Each .gitignore with its folder, outermost first.


@dataclass(frozen=True)
class CodeFiles:
    """The files and symbolic links to send from a folder. `sizes` has their bytes by relative path."""

    folder: Path
    sizes: dict[str, int]

    @classmethod
    def of(cls, folder: Path) -> "CodeFiles":
        """Select a folder's files. Raises SpecError."""
        root = folder.resolve()
        if not root.is_dir():
            raise SpecError([f"{folder}: there is no such folder; give --code the folder with your code"])
        if Path.home().resolve().is_relative_to(root):
            raise SpecError([f"{root}: includes your home folder and its keys; move the code to a folder of its own"])
        try:
            sizes = {p.relative_to(root).as_posix(): p.lstat().st_size for p in _walk(root, _outer_rules(root))}
        except OSError as error:
            raise _unreadable(error) from None
        if not sizes:
            raise SpecError([f"{folder}: has no files to send; check the folder and its .gitignore"])
        return cls(root, sizes)

    def __str__(self) -> str:
        count = len(self.sizes)
        return f"{count:,} file{'s' * (count != 1)} ({size_text(sum(self.sizes.values()))}) from {self.folder}"

    def includes(self, path: Path) -> bool:
        """Return True if this file's contents are sent, also if the path leads through a link."""
        target = path.resolve()
        return target.is_relative_to(self.folder) and target.relative_to(self.folder).as_posix() in self.sizes

    def outside_links(self) -> list[str]:
        """Return the symbolic links whose targets are outside the folder, and so are not sent."""
        links = [name for name in self.sizes if (self.folder / name).is_symlink()]
        return [name for name in links if not Path(os.path.realpath(self.folder / name)).is_relative_to(self.folder)]

    def pack(self, archive: Path, limit: int, advice: str) -> str:
        """Write a .tar.gz and return its SHA-256. Raises SpecError, with `advice`, as soon as it exceeds `limit`."""
        try:
            with (
                archive.open("wb") as file,
                gzip.GzipFile("", "wb", 6, _LimitedFile(file, limit), mtime=0) as compressed,
                tarfile.open(fileobj=compressed, mode="w|") as tar,
            ):
                for name in self.sizes:
                    tar.add(self.folder / name, name, recursive=False, filter=_anonymous)
        except _TooLarge:
            largest = sorted(self.sizes.items(), key=lambda item: -item[1])[:LARGEST_SHOWN]
            listed = ", ".join(f"{name} ({size_text(size)})" for name, size in largest)
            over = f"{self.folder}: is larger than {size_text(limit)} when compressed"
            raise SpecError([f"{over}; its largest files are {listed}: {advice}"]) from None
        except OSError as error:
            raise _unreadable(error) from None
        with archive.open("rb") as packed:
            return hashlib.file_digest(packed, "sha256").hexdigest()


def size_text(nbytes: int) -> str:
    """Return a size such as 1.5 MB."""
    for unit, factor in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if nbytes >= factor:
            return f"{round(nbytes / factor, 1):g} {unit}"
    return f"{nbytes} bytes"


class _TooLarge(Exception):
    """An archive has exceeded its limit."""


class _LimitedFile:
    """A file that refuses to grow past a limit, so that a stray dataset is not compressed to its end."""

    def __init__(self, file: BinaryIO, limit: int) -> None:
        self._file = file
        self._limit = limit

    def write(self, data: bytes) -> int:
        if self._file.tell() + len(data) > self._limit:
            raise _TooLarge
        return self._file.write(data)

    def flush(self) -> None:
        self._file.flush()


def _unreadable(error: OSError) -> SpecError:
    if error.filename is None:
        return SpecError([f"the code cannot be packed: {error.strerror or error}; check the free space in TMPDIR"])
    return SpecError([f"{error.filename}: cannot be read: {error.strerror}; fix that, or add it to .gitignore"])


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    """Drop a file's owner and time, so that the same code always gives the same archive."""
    member.mode = 0o755 if member.mode & stat.S_IXUSR else 0o644
    member.mtime = member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def _walk(folder: Path, outer: Rules) -> Iterator[Path]:
    rules = [*outer, *_rules_in(folder, folder / ".gitignore")]
    for path in sorted(folder.iterdir()):
        mode = path.lstat().st_mode
        is_folder = stat.S_ISDIR(mode)
        if any(fnmatch(path.name, pattern) for pattern in NEVER_NAMES) or _is_ignored(path, is_folder, rules):
            continue
        if stat.S_ISREG(mode) or stat.S_ISLNK(mode):
            yield path
        elif is_folder and not any(all((path / name).exists() for name in names) for names in NEVER_FOLDERS_WITH):
            yield from _walk(path, rules)


def _is_ignored(path: Path, is_folder: bool, rules: Rules) -> bool:
    """Return the verdict of the innermost .gitignore that has one, as git does."""
    for base, spec in reversed(rules):
        verdict = spec.check_file(path.relative_to(base).as_posix() + "/" * is_folder).include
        if verdict is not None:
            return verdict
    return False


def _outer_rules(root: Path) -> Rules:
    """Return the rules that the enclosing repository has for a folder, unless they ignore the folder itself."""
    top = next((folder for folder in (root, *root.parents) if (folder / ".git").exists()), None)
    if top is None:
        return []
    rules = list(_rules_in(top, top / ".git/info/exclude"))
    for folder in reversed(root.parents):
        if folder.is_relative_to(top):
            rules += _rules_in(folder, folder / ".gitignore")
    return [] if root != top and _is_ignored(root, True, rules) else rules


def _rules_in(base: Path, file: Path) -> Rules:
    if not file.is_file():
        return []
    try:
        return [(base, GitIgnoreSpec.from_lines(file.read_text("utf-8-sig", "surrogateescape").splitlines()))]
    except ValueError as error:
        raise SpecError([f"{file}: {error}; correct that line"]) from None
