"""The marks select the same tests in every run, and CI accepts only skips that are about the machine."""

import pytest

from tests.support import promises
from tests.support.script_edits import edited

SUITE = """
import pytest
def test_plain(): pass
@pytest.mark.sweep_except("1")
@pytest.mark.parametrize("row", [1, 2])
def test_table(row): pass
"""


@pytest.fixture
def suite(pytester):
    pytester.makeini("[pytest]\nmarkers =\n  sweep\n  sweep_except\n  cluster\n  slow")
    return lambda *arguments: pytester.runpytest("-p", "tests.support.tiers", "-p", "no:cacheprovider", *arguments)


@pytest.mark.parametrize(
    ("arguments", "passed"),
    [
        ((), 3),
        (("-m", "sweep"), 1),
        (("-m", "cluster"), 1),
        (("-m", "not cluster and not sweep"), 2),
        (("test_suite.py::test_table",), 2),
    ],
)
def test_marks_select_the_expected_tests(pytester, suite, arguments, passed):
    pytester.makepyfile(test_suite=SUITE, **{"control_plane/test_server": "def test_server(): pass"})
    suite(*arguments).assert_outcomes(passed=passed)


@pytest.mark.parametrize(
    ("promised", "is_refused"),
    [("test_plain", False), ("test_table", False), ("test_table[2]", True), ("test_renamed", True)],
)
def test_promised_test_must_run_in_ci(pytester, suite, monkeypatch, promised, is_refused):
    pytester.makepyfile(test_suite=SUITE)
    monkeypatch.setattr(promises, "promised_tests", lambda: {f"test_suite.py::{promised}"})
    assert ("proves a promise" in suite().stderr.str()) == is_refused


@pytest.mark.parametrize(("promised", "passed"), [("", 2), ("::test_slow", 2), ("::test_slow[1]", 1), (".other", 0)])
def test_slow_test_runs_in_ci_only_if_it_is_named(pytester, suite, monkeypatch, promised, passed):
    source = "import pytest\n@pytest.mark.slow\n@pytest.mark.parametrize('row', [1, 2])\ndef test_slow(row): pass"
    pytester.makepyfile(test_suite=source)
    monkeypatch.setattr(promises, "promised_tests", lambda: {f"test_suite.py{promised}"})
    suite("-m", "not sweep").assert_outcomes(passed=passed)
    suite("-m", "sweep").assert_outcomes(passed=2 - passed)


def test_sweep_except_rejects_an_unknown_id(pytester, suite):
    pytester.makepyfile(edited(SUITE, {'"1"': '"3"'}))
    suite().stderr.fnmatch_lines(["*sweep_except names *test_table?3?, which does not exist*"])


@pytest.mark.parametrize(
    ("ci", "source", "outcome"),
    [
        ("true", "def test_a(): pytest.skip('machine: no GPU')", {"skipped": 1}),
        ("true", "def test_a(): pytest.skip('too slow')", {"failed": 1}),
        ("true", "@pytest.mark.skipif(True, reason='later')\ndef test_a(): pass", {"errors": 1}),
        ("true", "pytest.importorskip('not_installed')", {"errors": 1}),
        ("", "def test_a(): pytest.skip('promtool is missing')", {"skipped": 1}),
    ],
)
def test_ci_allows_only_machine_skips(pytester, suite, monkeypatch, ci, source, outcome):
    monkeypatch.setenv("CI", ci)
    pytester.makepyfile(f"import pytest\n{source}")
    suite().assert_outcomes(**outcome)
