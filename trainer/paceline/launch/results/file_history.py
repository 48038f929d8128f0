"""One pod's stored files, with the earlier versions that a restart or the user may need. Pure."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from msgspec.structs import replace

from paceline.launch.results.result_files import EARLIER, Change, ResultFile

MOST_PASSES = 3  # More are merged, so a pod that is far behind makes the others keep four earlier states at most.
NEWEST_KEPT = 2  # The attempts, besides the first, whose last version of a file is kept.


@dataclass
class Pass:
    """The changes of one upload pass. They can be rolled back until all other pods have finished round `awaits`."""

    awaits: int
    changes: list[Change] = field(default_factory=list)
    has_waited: bool = False  # It waits twice, because another pod may have written its part of a save only later.


class FileHistory:
    """The entries of one pod's index during one attempt, with the recent changes that a restart may roll back."""

    def __init__(self, attempt: int = 0) -> None:
        self._attempt = attempt
        self.files: dict[str, ResultFile] = {}
        self.passes: list[Pass] = []

    def begin_pass(self, awaits: int) -> None:
        """Start recording the changes of another pass."""
        self.passes = [*(each for each in self.passes if each.changes), Pass(awaits)]
        if len(self.passes) > MOST_PASSES + 1:
            older, newer = self.passes[1:3]
            self.passes[1:3] = [Pass(newer.awaits, _merged([*older.changes, *newer.changes]))]

    def confirm(self, finished: float, next_round: int) -> bool:
        """Drop the rollback data of passes that all other pods have caught up with.

        Return True if any was dropped. `finished` is the latest round that all other pods have finished. Each pass must
        be confirmed twice: once for its own round, and then for `next_round`.
        """
        count = len(self.passes)
        while len(self.passes) > 1 and self.passes[0].has_waited and self.passes[0].awaits <= finished:
            del self.passes[0]
        for each in self.passes:
            if each.awaits <= finished and not each.has_waited:
                each.awaits = next_round
                each.has_waited = True
        return len(self.passes) < count

    def change(self, name: str, file: ResultFile | None, is_append: bool = False) -> None:
        """Record a new version of a file, or its removal from the index if `file` is None."""
        before = self.files.pop(name, None)
        if before is not None and before.attempt < self._attempt and not is_append:
            self.keep(before)
        if file is not None:
            self.files[name] = file
        self.passes[-1].changes.append(Change(name, before, file is None or file.kind == "deleted", is_append))

    def keep(self, file: ResultFile, suffix: str = "", is_permanent: bool = False) -> None:
        """Keep an old version under another name: until the script succeeds or, with `is_permanent`, for good.

        A file that belongs to an earlier training stays in that training's folder instead.
        """
        if file.has_contents and not (file.uid or file.is_set_aside):
            name = f"{EARLIER}{file.attempt}{suffix}/{file.name}"
            aside = replace(file, name=name, stored_as=file.own_path, is_set_aside=True, is_temporary=not is_permanent)
            self.files[name] = aside

    def keep_replaced(self, changes: Iterable[Change]) -> None:
        """Keep the versions that were replaced just before a failure, because the new ones may be broken."""
        for change in {change.name: change for change in changes}.values():
            before = change.before
            if before and not change.is_append and f"{EARLIER}{before.attempt}/{before.name}" not in self.files:
                self.keep(before, "-previous")

    def prune(self, has_succeeded: bool) -> None:
        """Limit the number of old versions. Names that differ only in their numbers count as versions of one file."""
        versions: dict[tuple[str, bool], dict[int, list[str]]] = defaultdict(lambda: defaultdict(list))
        for name, file in self.files.items():
            if file.is_set_aside and name.startswith(EARLIER):
                versions[re.sub(r"\d+", "", name), file.is_temporary][file.attempt].append(name)
        for (pattern, is_temporary), names in versions.items():
            surplus = sorted(names)[1:-NEWEST_KEPT] if pattern.startswith(f"{EARLIER}/") else sorted(names)[:-1]
            for attempt in names if has_succeeded and is_temporary else surplus:
                for name in names[attempt]:
                    del self.files[name]

    def relocate(self, paths: Mapping[str, str]) -> None:
        """Update the entries after stored contents were moved. `paths` maps each old path to the new one."""

        def moved(file: ResultFile) -> ResultFile:
            return replace(file, stored_as=paths[file.own_path]) if file.own_path in paths and not file.uid else file

        self.files = {name: moved(file) for name, file in self.files.items()}
        for each in self.passes:
            each.changes = [replace(change, before=change.before and moved(change.before)) for change in each.changes]

    def changes(self) -> Iterator[Change]:
        """Yield the recent changes, oldest first."""
        return (change for each in self.passes for change in each.changes)

    def versions(self) -> Iterator[ResultFile]:
        """Yield every version that must stay in the storage."""
        yield from self.files.values()
        yield from (change.before for change in self.changes() if change.before)


def _merged(changes: Iterable[Change]) -> list[Change]:
    """Merge changes into those of a single pass, with each name once and the deletions last."""
    merged: dict[str, Change] = {}
    for change in changes:
        first = merged.pop(change.name, change)
        merged[change.name] = replace(change, before=first.before, is_append=first.is_append and change.is_append)
    return sorted(merged.values(), key=lambda change: change.is_deletion)
