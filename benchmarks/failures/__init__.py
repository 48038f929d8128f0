"""Check that `paceline observe` names the ranks at fault and the cause, in 20 crashes and hangs from public reports.

Each case puts a report's failure into a small DDP script, on four ranks. Two torchrun agents on loopback stand for two
nodes, each with its own observer. The ranks at fault are chosen here, and the causes are model-labelled. An explanation
is right if it has that cause and exactly those ranks. Each agent prints a root cause of its own, and both are shown.

`python -m benchmarks.failures [--keep DIR] [NAME...]` runs single cases, and keeps their folders and outputs.
"""

import tempfile
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.failures import launch
from benchmarks.failures.cases import CASES, Case
from tests.cuda import mock

CASES_AT_ONCE = 2


def rows(names: Sequence[str] = (), keep: Path | None = None) -> Iterator[str]:
    """Yield the table of the named cases, or of all, one line at a time. `keep` gets a folder for each case."""
    cases = [case for case in CASES if case.name in names] or CASES
    if any(case.device == "cuda" for case in cases):
        mock.build()  # Compiling beside a running case could make that time out.
    totals: Counter[str] = Counter()
    yield "| Case | Device | Expected | Paceline | Right | Only victims | torchrun's root causes | Message |"
    yield "|---|---|---|---|---|---|---|---|"
    with tempfile.TemporaryDirectory(prefix="paceline-bench-") as scratch, ThreadPoolExecutor(CASES_AT_ONCE) as pool:
        outcomes = pool.map(lambda case: launch.run(case, Path(keep or scratch, case.name).resolve()), cases)
        for case, outcome in zip(cases, outcomes, strict=True):
            score = _score(case, outcome)
            totals.update(name for name, holds in score.items() if holds)
            yield _row(case, outcome, score)
    yield (
        f"\nPaceline has the right ranks and cause in {totals['right']} of {len(cases)} failures, "
        f"and blames only victims in {totals['victims']}."
    )
    yield (
        f"torchrun names only ranks at fault in {totals['torchrun right']}, such a rank and a victim in "
        f"{totals['torchrun both']}, and only victims in {totals['torchrun victims']}."
    )


def _score(case: Case, outcome: launch.Outcome) -> dict[str, bool]:
    expected = set(case.ranks)
    blamed = set(outcome.explanation.get("workers", ()))
    roots = outcome.root_causes
    return {
        "right": blamed == expected and outcome.explanation.get("cause") == case.cause,
        "victims": bool(blamed) and blamed.isdisjoint(expected),
        "torchrun right": bool(roots) and roots <= expected,
        "torchrun both": bool(roots & expected and roots - expected),
        "torchrun victims": bool(roots) and roots.isdisjoint(expected),
    }


def _row(case: Case, outcome: launch.Outcome, score: dict[str, bool]) -> str:
    found = outcome.explanation
    cells = [
        f"[{case.name}]({case.report})",
        case.device,
        f"{case.cause}: {_ranks(case.ranks)}",
        f"{found['cause']}: {_ranks(found.get('workers', ()))}" if found else "no explanation",
        "yes" if score["right"] else "NO",
        "YES" if score["victims"] else "no",
        _ranks(outcome.root_causes),
        " ".join(f"{outcome.problem} {found.get('message', '')}".split()).replace("|", "\\|"),
    ]
    return f"| {' | '.join(cells)} |"


def _ranks(ranks: Collection[int]) -> str:
    return ", ".join(map(str, sorted(ranks))) or "nobody"
