"""Find the workers that the others wait for."""

from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from typing import TypeVar

from paceline_core.failures.process import Process

K = TypeVar("K", bound=Hashable)


class Waits:
    """A classification of a stalled job's workers into those that wait, are behind, or have finished."""

    def __init__(self, workers: Sequence[Process]) -> None:
        self.positions = {each: position for each in workers if (position := each.position) is not None}
        self.finished = [each for each in workers if each.has_finished]
        # Otherwise any of them may wait for a worker of which nothing is known.
        self.is_complete = len(self.positions) + len(self.finished) == len(workers)
        ahead, behind = _ahead_and_behind(list(self.positions))
        self.behind = [each for each in self.positions if each in behind and each not in ahead]
        self.waiting = {
            each
            for each, position in self.positions.items()
            if position.waiting or each in ahead or (position.waiting is None and each.traffic.unfinished)
        }
        self._workers = workers

    def stuck(self) -> list[Process]:
        """Return the workers that make no progress although they do not wait for another worker."""
        others = {each: position for each, position in self.positions.items() if each not in self.waiting}
        silent = [each for each, position in others.items() if position.is_silent and position.waiting is None]
        busy = [each for each, position in others.items() if position.waiting is False]
        if not self.waiting and self.is_complete and len(others) > 1:  # They may all be evaluating.
            return silent if len(silent) + len(busy) < len(others) else []
        behind = [
            each for each in self.behind if each in others and (self.is_complete or each.traffic.unfinished == ())
        ]
        if found := list(dict.fromkeys([*busy, *behind, *(silent if self.waiting else ())])):
            return found
        is_clear = len(others) == 1 or all(each.traffic.unfinished == () for each in others)
        return list(others) if is_clear and self.is_complete else []

    def differing(self) -> dict[str, list[Process]]:
        """Find the first collective in which the workers' operations differ, and return the workers by operation."""
        calls = defaultdict[tuple[int, str], dict[Process, str]](dict)
        for worker in self._workers:
            for group, number, operation in worker.traffic.recent:
                calls[number, group].setdefault(worker, operation)
        return next((sides for key in sorted(calls) if len(sides := grouped(calls[key])) > 1), {})


def grouped(keys: Mapping[Process, K]) -> dict[K, list[Process]]:
    """Group the processes by their keys, and return the groups, the smallest first."""
    groups = defaultdict[K, list[Process]](list)
    for process, key in keys.items():
        groups[key].append(process)
    return dict(sorted(groups.items(), key=lambda item: len(item[1])))


def minority(sides: Sequence[list[Process]]) -> list[Process]:
    """Return the workers outside the last group if that group is the majority, and otherwise an empty list."""
    rest = [worker for side in sides[:-1] for worker in side]
    return rest if len(rest) < len(sides[-1]) else []


def _ahead_and_behind(workers: Sequence[Process]) -> tuple[set[Process], set[Process]]:
    """Return the workers that have issued more collectives than another member of a group, and those with fewer."""
    groups = defaultdict[str, dict[Process, int]](dict)
    awaited = set[str]()
    for worker in workers:
        traffic = worker.traffic
        awaited.update(traffic.issued if traffic.unfinished is None else traffic.unfinished)
        for group, count in traffic.issued.items():
            groups[group][worker] = count
    ahead = set[Process]()
    behind = set[Process]()
    for counts in (groups[group] for group in awaited & groups.keys()):
        least, most = min(counts.values()), max(counts.values())
        ahead.update(worker for worker, count in counts.items() if count > least)
        behind.update(worker for worker, count in counts.items() if count < most)
    return ahead, behind
