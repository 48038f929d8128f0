"""Choose the files of a folder to send: in a repository those that git lists, and elsewhere by .gitignore's rules."""

import os
import stat
import subprocess
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from pathlib import Path

from pathspec import GitIgnoreSpec

from paceline.base.files.credentials import VARIABLE_FILES
from paceline.diagnosis.reports.sources.run_folders import ENDPOINTS, MANIFEST, RESULT
from paceline_core.errors import SpecError

# These are left out whatever git says.
NEVER = (".git", "__pycache__", *VARIABLE_FILES)
# Environments, local runs and downloaded reports.
NEVER_FOLDERS_WITH = (("pyvenv.cfg",), ("conda-meta",), (MANIFEST, ENDPOINTS), (MANIFEST, RESULT))
MAYBE_KEYS = GitIgnoreSpec.from_lines(["*.key", "*.pem", "*.p12", "*.pfx", "*credentials*.json", "kaggle.json"])
LIST_FILES = ("git", "-c", "core.fsmonitor=false", "ls-files", "-z", "--cached", "--others", "--exclude-standard")
Rules = Sequence[tuple[Path, GitIgnoreSpec]]  # Each .gitignore with its folder, outermost first.


def select(root: Path, exclude: Sequence[str]) -> list[str]:
    """Return the relative paths of the files and links to send. Raises OSError or SpecError."""
    excluded = _parsed([*exclude, *NEVER], "--exclude")

    @cache
    def is_left_out(folder: Path) -> bool:
        return folder != root and (
            is_left_out(folder.parent)
            or bool(excluded.match_file(folder.relative_to(root).as_posix() + "/"))
            or any(all((folder / name).exists() for name in names) for names in NEVER_FOLDERS_WITH)
        )

    paths = (path for path in _files(root, is_left_out) if not is_left_out(path.parent))
    names = {path.relative_to(root).as_posix() for path in paths}
    return sorted(name for name in names if not excluded.match_file(name))


def _files(folder: Path, is_left_out: Callable[[Path], bool]) -> Iterator[Path]:
    listed = _ask_git(folder)
    if not listed:  # There is no repository, or it ignores this folder.
        yield from _walk(folder, _outer_rules(folder), is_left_out)
    for path in listed:
        if path.is_symlink() or path.is_file():  # git also lists a committed file that has been deleted.
            yield path
        elif path != folder and (path / ".git").exists() and not is_left_out(path):
            yield from _files(path, is_left_out)


def _ask_git(folder: Path) -> list[Path]:
    """Return what git tracks or would add in a folder. A submodule or nested repository is one entry."""
    try:
        done = subprocess.run(LIST_FILES, cwd=folder, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    except FileNotFoundError:
        return []
    paths = [folder / os.fsdecode(name) for name in done.stdout.split(b"\0") if name]
    return [path for path in paths if path != folder]


def _walk(folder: Path, outer: Rules, is_left_out: Callable[[Path], bool]) -> Iterator[Path]:
    rules = [*outer, *_rules_in(folder, folder / ".gitignore")]
    for path in folder.iterdir():
        mode = path.lstat().st_mode
        is_folder = stat.S_ISDIR(mode)
        if _is_ignored(path, is_folder, rules):
            continue
        if stat.S_ISREG(mode) or stat.S_ISLNK(mode):
            yield path
        elif is_folder and not is_left_out(path):
            yield from _files(path, is_left_out) if (path / ".git").exists() else _walk(path, rules, is_left_out)


def _is_ignored(path: Path, is_folder: bool, rules: Rules) -> bool:
    """Return True if the path is ignored. As in git, the innermost .gitignore with a matching rule decides."""
    for base, spec in reversed(rules):
        verdict = spec.check_file(path.relative_to(base).as_posix() + "/" * is_folder).include
        if verdict is not None:
            return verdict
    return False


def _outer_rules(root: Path) -> Rules:
    """Return the rules that the enclosing repository has for a folder."""
    top = next((folder for folder in (root, *root.parents) if (folder / ".git").exists()), None)
    if top is None:
        return []
    rules = [*_rules_in(top, _global_ignore_file(top)), *_rules_in(top, top / ".git/info/exclude")]
    for folder in reversed(root.parents):
        if folder.is_relative_to(top):
            rules += _rules_in(folder, folder / ".gitignore")
    if root == top or not _is_ignored(root, True, rules):
        return rules
    # The user has chosen an ignored folder. Patterns such as *.pem still apply in it, unless they hide everything.
    return [(root, spec) for _, spec in rules if not spec.match_file("any.py")]


def _global_ignore_file(repository: Path) -> Path:
    default = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config", "git/ignore")
    try:
        command = ["git", "config", "--path", "core.excludesFile"]
        done = subprocess.run(command, cwd=repository, capture_output=True, check=False)
    except FileNotFoundError:
        return default
    return Path(os.fsdecode(done.stdout.strip()) or default)


def _rules_in(base: Path, file: Path) -> Rules:
    if not file.is_file():
        return []
    return [(base, _parsed(file.read_text("utf-8-sig", "surrogateescape").splitlines(), str(file)))]


def _parsed(patterns: Sequence[str], source: str) -> GitIgnoreSpec:
    try:
        return GitIgnoreSpec.from_lines(patterns)
    except ValueError as error:
        raise SpecError([f"{source}: {error}; correct that pattern"]) from None
