"""Check that all workers of a ring hold the same weights, by comparing their checksums for the same step."""

import threading
from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from paceline.control.messages import Checksums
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
    """Raise WeightsDiffer for the workers that differ from the majority, or from worker 0 if there is none."""
    kinds = Counter(tuple(sorted(by_worker[worker].items())) for worker in sorted(by_worker))
    if len(kinds) == 1:
        return
    majority = dict(kinds.most_common(1)[0][0])  # Ties go to the first, which is worker 0's.
    others = [worker for worker in sorted(by_worker) if by_worker[worker] != majority]
    names = [n for n in majority if any(by_worker[worker].get(n) != majority[n] for worker in others)]
    more = f" and {len(names) - NAMED} more" if len(names) > NAMED else ""
    raise WeightsDiffer(
        f"the weights of {', '.join(f'worker-{worker}' for worker in others)} differ from the others' after step "
        f"{step}: {', '.join(names[:NAMED])}{more}; do all workers make the same changes to them?"
    )
