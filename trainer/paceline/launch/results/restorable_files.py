"""Decide which stored files a restart gets, so that it never sees a partly uploaded folder. Pure.

Each pod uploads its changes in the order in which they were written, but at its own pace. So worker 0 may have uploaded
a file `latest` that names a new checkpoint, and deleted the previous one, while another pod's shard never arrived. Each
pod's files are then rolled back to just before its first change in that checkpoint's folder. For this purpose, a pod's
index lists its recent changes.
"""

import posixpath
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate, chain

from paceline.launch.results.result_files import Change, Index, Listed, PodState, ResultFile

NEXT = "next"  # The training ID of an attempt that has not started.
NUMBERED = re.compile(r"(.*?)(\d+)([^/\d]*)/")  # A folder of a series, such as output/checkpoint-500/.


def parents(name: str) -> Iterator[str]:
    """Yield the folders above a file, outermost first, each with a trailing slash."""
    return (name[: slash.end()] for slash in re.finditer("/", name))


def folders(names: Iterable[str]) -> set[str]:
    """Return all folders above these files."""
    return {folder for direct in set(map(posixpath.dirname, names)) if direct for folder in parents(f"{direct}/")}


def series(folder: str) -> tuple[str, int]:
    """Split a numbered folder's name, such as checkpoint-500, into its series and number. Otherwise return "" and 0."""
    match = NUMBERED.fullmatch(folder)
    return (f"{match[1]}*{match[3]}", int(match[2])) if match else ("", 0)


def cuts(indexes: Mapping[str, Index], training_id: str = NEXT) -> dict[str, int]:
    """Decide how far each pod's index is rolled back for the attempt `training_id`.

    Return a *cut* for each index that is rolled back, by its `key`: the number of its recent changes to keep. Pods
    start at different times, and replace their indexes when they do. So all follow the first pod's decision.
    """
    keys = {key(pod, index) for pod, index in indexes.items()}
    decided = {name: cut for index in indexes.values() for name, cut in index.cuts.items() if name in keys}
    if any(index.training_id == training_id for index in indexes.values()):
        return decided
    latest = max((index.attempt for index in indexes.values()), default=0)
    last = {key(pod, index): index for pod, index in indexes.items() if index.attempt == latest}
    unfinished = {folder for index in last.values() for folder in index.unfinished}
    if not unfinished and all(index.state is not PodState.RUNNING for index in last.values()):
        return decided
    parts = _expected_parts(last)
    while True:
        found = {name: cut for name, index in last.items() if (cut := _cut(index, unfinished)) is not None}
        held = {name: _counts(index, found.get(name)) for name, index in last.items()}
        partial = {folder for name, expected in parts.items() for folder in _partial(name, expected, held)}
        if partial <= unfinished:
            return decided | found
        unfinished |= partial


def key(pod: str, index: Index) -> str:
    """Return the key that identifies a pod's index in the result of `cuts`."""
    return f"{pod}/{index.attempt}"


def files_at(index: Index, cut: int | None) -> dict[str, ResultFile]:
    """Return a pod's files as they were after `cut` of its recent changes, or after all of them if `cut` is None."""
    files = {file.name: file for file in index.written}
    for change in reversed(_changes(index)[cut:] if cut is not None else []):
        if change.before is None:
            files.pop(change.name, None)
        else:
            files[change.name] = change.before
    return files


def restored(indexes: Mapping[str, Index], start: Index, own_pod: str) -> dict[str, Listed]:
    """Return the files to restore in the pod `own_pod`, by name. `start` is that pod's new index.

    All pods of an attempt get the same files: those of the latest attempt that wrote each name, and then those of the
    lowest ordinal. A replacement within an attempt also gets what its predecessor wrote since.
    """
    merged: dict[str, Listed] = {}
    for pod, index in indexes.items():
        is_running = index.training_id == start.training_id and pod != own_pod
        for name, file in files_at(index, start.cuts.get(key(pod, index))).items():
            is_left_out = file.is_set_aside or (is_running and file.attempt == index.attempt) or start.refuses(name)
            if not is_left_out and (name not in merged or _rank(file) > _rank(merged[name][1])):
                merged[name] = pod, file
    # As on a shared disk, one rank deletes an old checkpoint for all.
    deleted = {f"{name}/": file.attempt for name, (_, file) in merged.items() if file.is_folder}
    for name, (_, file) in list(merged.items()) if deleted else ():
        if file.kind != "deleted" and any(deleted.get(folder, -1) >= file.attempt for folder in parents(name)):
            del merged[name]
    return merged


def _rank(file: ResultFile) -> tuple[int, bool]:
    return file.attempt, file.kind != "deleted"


def _changes(index: Index) -> list[Change]:
    return list(chain.from_iterable(index.recent))


def _cut(index: Index, unfinished: set[str]) -> int | None:
    """Return the position of the index's first recent change in an incompletely uploaded folder, or None."""
    positions = []
    rewritten: dict[str, int] = {}  # Such a folder was whole before the last pass that changed it.
    start = 0
    for changes in index.recent:
        writes = [(at, each) for at, each in enumerate(changes, start) if not (each.is_deletion or each.is_append)]
        positions += [at for at, change in writes if not unfinished.isdisjoint(parents(change.name))]
        rewritten |= {posixpath.dirname(change.name): at for at, change in reversed(writes)}
        start += len(changes)
    positions += [at for folder, at in rewritten.items() if folder in unfinished and folder not in index.unfinished]
    return min(positions, default=None)


def _counts(index: Index, cut: int | None) -> Counter[str]:
    """Return the number of files that a pod has under each numbered folder."""
    names = (name for name, file in files_at(index, cut).items() if file.kind != "deleted" and not file.is_set_aside)
    return Counter(folder for name in names for folder in parents(name) if NUMBERED.fullmatch(folder))


def _expected_parts(indexes: Mapping[str, Index]) -> dict[str, dict[str, int]]:
    """Return the minimum number of files that each pod contributes to a complete checkpoint folder.

    The result is by series, such as checkpoint-*, and then by pod. It covers only series that several pods write.

    A lost pod may not have announced its last save. So that save is complete only if it has as many files as the one
    before.
    """
    counts = defaultdict[str, dict[str, int]](dict)
    for pod, index in indexes.items():
        for cut in accumulate(map(len, index.recent), initial=0):
            counts[pod].update(_counts(index, cut))
    writers = Counter(folder for own in counts.values() for folder in own)
    expected = defaultdict[str, dict[str, int]](dict)
    for pod, own in counts.items():
        for name in {series(folder)[0] for folder in own if writers[folder] > 1}:
            sizes = [own[folder] for folder in sorted(own, key=series) if series(folder)[0] == name]
            previous = sizes[-2] if len(sizes) > 1 else sizes[0]
            expected[name][pod] = previous if indexes[pod].state is PodState.RUNNING else 1
    return expected


def _partial(name: str, expected: Mapping[str, int], held: Mapping[str, Counter[str]]) -> list[str]:
    """Return a list with the newest folder of the series `name` if it lacks some pod's files, or else an empty list."""
    last = sorted({folder for pod in expected for folder in held[pod] if series(folder)[0] == name}, key=series)[-1:]
    return [folder for folder in last if any(held[pod][folder] < count for pod, count in expected.items())]
