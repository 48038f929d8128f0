"""Print each test folder's CPU time beside its budget: `python -m tests.support.cpu_budget [FOLDER]`.

The folder holds the logs of `cpu_time.py`. Exceeding a budget is no error, because machines differ in speed.
"""

import sys
import tomllib
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

TESTS = Path(__file__).parents[1]
BUDGET = TESTS / "cpu_budget.toml"
LOGS = TESTS.parent / "build/cpu"
COSTLIEST = 15


def read_logs(folder: Path) -> Counter[str]:
    """Return the seconds by test ID."""
    seconds = Counter[str]()
    for file in folder.rglob("*.tsv"):
        for line in file.read_text().splitlines():
            used, _, name = line.partition("\t")
            seconds[name] += float(used)
    return seconds


def account_of(name: str, budgets: Mapping[str, int]) -> str:
    """Return the entry of the budget that a test counts against: the innermost folder that has one."""
    return max((entry for entry in budgets if f"{name}/".startswith(f"{entry}/")), key=len, default=name)


def table(seconds: Counter[str], budgets: Mapping[str, int]) -> Iterator[str]:
    """Yield the lines of the comparison, and of the tests that cost the most."""
    used = Counter[str]()
    for name, each in seconds.items():
        used[account_of(name, budgets)] += each
    yield f"{'CPU seconds':<52}{'used':>6}{'budget':>8}"
    for entry in sorted(used):
        budget = budgets.get(entry, 0)
        remark = "  over budget: merge or replace a test" if used[entry] > budget else ""
        yield f"{entry:<52}{used[entry]:>6.0f}{budget:>8}{remark}"
    yield f"{'in all':<52}{used.total():>6.0f}{sum(budgets.get(entry, 0) for entry in used):>8}"
    yield ""
    tests = Counter({name: each for name, each in seconds.items() if "::" in name})
    for name, each in tests.most_common(COSTLIEST):
        yield f"{each:>6.1f} s  {name}"


if __name__ == "__main__":
    logged = read_logs(Path(sys.argv[1]) if sys.argv[1:] else LOGS)
    if not logged:
        sys.exit("no CPU time has been recorded: run `make test` first")
    print(*table(logged, tomllib.loads(BUDGET.read_text())), sep="\n")
