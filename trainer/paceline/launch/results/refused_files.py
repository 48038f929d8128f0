"""Recognize a script that fails because a restored file exists, as with a plain `os.makedirs("output")`. Pure."""

import posixpath
import re
from collections.abc import Collection

from msgspec.structs import replace

from paceline.launch.results import restorable_files
from paceline.launch.results.result_files import EARLIER, Index

# Python's error, and that of Hugging Face's example scripts.
IN_THE_WAY = re.compile(r"FileExistsError|already exists and is not empty")
SYSTEM_PATH = re.compile(r"\[Errno 17\] File exists: (?:'[^']*' -> )?'([^']*)'")
WORD = re.compile(r"""[^\s'"(),:;\\]+""")


def after_failure(index: Index, message: str, restored: Collection[str], root: str) -> Index:
    """Return the index with a restored path marked as refused, if the termination message says that it exists.

    Later restarts do not restore that path. They restore no files at all once two attempts in a row have failed like
    this.
    """
    # The message is the end of a log, or JSON with a traceback.
    lines = [line for line in message.replace(r"\n", "\n").splitlines() if IN_THE_WAY.search(line)]
    if not (lines and restored):
        return index
    exact = SYSTEM_PATH.findall(lines[-1])
    words = exact or WORD.findall(lines[-1])
    paths = (posixpath.relpath(posixpath.join(root, word), root) for word in words)
    folders = restorable_files.folders(restored)
    named = [path for path in paths if path in restored or f"{path}/" in folders][-1:]
    if exact and not named:
        return index
    is_repeated = 0 <= index.refused_in == index.attempt - 1
    return replace(
        index,
        refused=(*index.refused, *named),
        refused_in=index.attempt,
        starts_clean=index.starts_clean or is_repeated,
    )


def describe(index: Index) -> str:
    """Return a message that names the files that are withheld from the script, or "" if there are none."""
    files = "its earlier files" if index.starts_clean else ", ".join(map(repr, index.refused))
    fix = f"`paceline download` has them in {EARLIER}N; let the script accept them, as with exist_ok=True"
    return files and f"starts without {files}, because the script fails if those files exist. {fix}"
