"""Check that all workers of a ring hold the same weights, by comparing their checksums for the same step."""

import threading
from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from paceline.training.control.messages import Checksums
from paceline_core.errors import WeightsDiffer

KEPT_STEPS = 16  # The most steps kept while some workers' checksums are missing.
NAMED = 3  # Parameters that the error message names.

Sums = dict[str, int]


class ChecksumComparison:
    """The workers' checksums that await comparison. Each report connection's thread records, and the last compares."""

    def __init__(self, world_size: int) -> None:
        self._world_size = world_size
        self._steps: dict[tuple[int, int], dict[int, Sums]] = {}  # (step, optimizer group) -> worker -> checksums.
        self._lock = threading.Lock()

    def record(self, worker: int, reports: Iterable[Checksums], gone: Collection[int] = ()) -> None:
        """Record a worker's checksums, and compare once all workers except those in `gone` have reported.

        Raises WeightsDiffer.
        """
        for report in reports:
            step = report.step, report.group
            with self._lock:
                by_worker = self._steps.setdefault(step, {})
                by_worker[worker] = report.sums
                is_complete = len(by_worker) + len(set(gone).difference(by_worker)) == self._world_size
                if is_complete:
                    del self._steps[step]
                while len(self._steps) > KEPT_STEPS:
                    del self._steps[min(self._steps)]
            if is_complete:
                _compare(step[0], by_worker)


def _compare(step: int, by_worker: Mapping[int, Sums]) -> None:
    """Raise WeightsDiffer for the workers that differ from the majority, or from the lowest rank if there is none.

    Each name is compared among the workers that report it, because those of a sharded model hold different chunks.
    """
    votes: dict[str, Counter[int]] = {}
    for worker in sorted(by_worker):
        for name, checksum in by_worker[worker].items():
            votes.setdefault(name, Counter())[checksum] += 1
    majority = {name: counts.most_common(1)[0][0] for name, counts in votes.items() if len(counts) > 1}
    if not majority:
        return
    others = [w for w in sorted(by_worker) if any(by_worker[w].get(n, each) != each for n, each in majority.items())]
    names = sorted(majority)
    more = f" and {len(names) - NAMED} more" if len(names) > NAMED else ""
    raise WeightsDiffer(
        f"the weights of {', '.join(f'worker-{worker}' for worker in others)} differ from the others' after step "
        f"{step}: {', '.join(names[:NAMED])}{more}; do all workers make the same changes to them?"
    )
