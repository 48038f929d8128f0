"""Decide in which order a pod's changed files are added to its index. Pure."""

import posixpath
import sys
from collections import Counter
from collections.abc import Iterator, Mapping

from paceline.launch.results import restorable_files
from paceline.launch.results.file_history import FileHistory


def saves(times: Mapping[str, int], history: FileHistory) -> dict[str, str]:
    """Map each changed file to the folder that must be restored with it as a unit, in the order of writing.

    That is the file's outermost new folder, or else the folder that contains it. A pass may run between two files of
    one checkpoint, so a numbered folder counts as new as long as all of its files are recent.
    """
    stored = {name for name, file in history.files.items() if file.kind != "deleted" and not file.is_set_aside}
    known = restorable_files.folders(stored)
    young = known - restorable_files.folders(stored - {each.name for each in history.changes() if each.before is None})
    members = Counter(name for name, _ in map(restorable_files.series, known) if name)
    known -= {folder for folder in young if members[restorable_files.series(folder)[0]] > 1}

    def save(name: str) -> str:
        new = (folder for folder in restorable_files.parents(name) if folder not in known)
        return sys.intern(next(new, posixpath.dirname(name)))  # A folder's files share one string.

    # Within one tick of the clock, a file such as `latest` follows the folder beside it.
    return {name: save(name) for name in sorted(times, key=lambda name: (times[name], -name.count("/"), name))}


def groups(folders: Mapping[str, str]) -> Iterator[list[str]]:
    """Split the result of `saves` into the smallest consecutive groups that keep each folder's files together."""
    last = {folder: position for position, folder in enumerate(folders.values())}
    group = []
    end = 0
    for position, (name, folder) in enumerate(folders.items()):
        group.append(name)
        end = max(end, last[folder])
        if position == end:
            yield group
            group = []
