"""A test's CPU time includes its children, and is shown beside its folder's budget."""

import tomllib
from collections import Counter

from tests.support import cpu_budget

BUDGETS = tomllib.loads(cpu_budget.BUDGET.read_text())
SUITE = """
import subprocess, sys
WORK = [sys.executable, "-c", "import time\\nwhile time.process_time() < 0.3: pass\\nprint(flush=True); input()"]
def test_child_that_has_ended():
    subprocess.run(WORK, input=b"\\n", check=True)
def test_child_that_still_runs():
    global child
    child = subprocess.Popen(WORK, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    child.stdout.readline()
def test_end_of_that_child():
    child.communicate(b"\\n")
"""


def test_children_count_for_the_test_in_which_they_work(pytester, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(cpu_budget.TESTS.parent))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makepyfile(test_suite=SUITE)
    pytester.runpytest_subprocess("-p", "tests.support.cpu_time", "--cpu-log=log").assert_outcomes(passed=3)
    seconds = cpu_budget.read_logs(pytester.path / "log")
    assert seconds["test_suite.py::test_child_that_has_ended"] > 0.25
    assert seconds["test_suite.py::test_child_that_still_runs"] > 0.25
    assert seconds["test_suite.py::test_end_of_that_child"] < seconds["test_suite.py::test_child_that_still_runs"]


def test_use_is_shown_beside_the_budget_of_the_innermost_folder():
    seconds = Counter(
        {"tests/a/b/test_x.py::test_1": 7.0, "tests/a/test_y.py::test_2": 2.0, "tests/a/bc/test_z.py::test_3": 1.0}
    )
    _, outer, inner, total, *_ = cpu_budget.table(seconds, {"tests/a": 5, "tests/a/b": 6})
    assert outer.split() == ["tests/a", "3", "5"]
    assert inner.split()[:5] == ["tests/a/b", "7", "6", "over", "budget:"]
    assert total.split() == ["in", "all", "10", "11"]


def test_every_test_folder_has_a_budget():
    root = cpu_budget.TESTS.parent
    folders = {entry for entry in BUDGETS if entry.startswith("tests")}
    assert {folder for folder in folders if not (root / folder).is_dir()} == set()
    with_tests = {file.parent.relative_to(root).as_posix() for file in cpu_budget.TESTS.rglob("test_*.py")}
    assert {folder for folder in with_tests if cpu_budget.account_of(folder, BUDGETS) == "tests"} == {"tests"}
