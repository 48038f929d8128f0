"""Every guarantee, incident and command of the README has a test. `tests.support.tiers` keeps those out of the sweep."""

import re

from tests.support.promises import (
    README_COMMANDS,
    SWEEP,
    TESTS,
    documented_incidents,
    guarantees,
    incidents,
    promised_tests,
)


def test_every_guarantee_names_a_test():
    assert len(guarantees()) > 10
    assert [guarantee for guarantee, tests in guarantees().items() if not tests] == []


def test_every_incident_names_a_test_that_ci_runs():
    assert len(incidents()) > 10
    assert [incident for incident, tests in incidents().items() if not promised_tests().intersection(tests)] == []


def test_incidents_with_tests_are_those_of_the_manual():
    assert sorted(incidents()) == sorted(documented_incidents())


def test_every_readme_command_has_a_test():
    blocks = re.findall(r"```(?:sh|console)\n(.*?)```", (TESTS.parent / "README.md").read_text(), re.DOTALL)
    commands = {line.removeprefix("$ ").partition(" #")[0].strip() for line in "".join(blocks).splitlines()}
    assert commands == set(README_COMMANDS)


def is_defined(name: str) -> bool:
    file, _, test = name.removesuffix(SWEEP).partition("::")
    return (TESTS / file).is_file() and (not test or f"def {test.partition('[')[0]}(" in (TESTS / file).read_text())


def test_named_tests_exist():
    assert [name for name in promised_tests().union(*incidents().values()) if not is_defined(name)] == []


def test_ci_runs_every_suite():
    targets = {"test", "test-trainings", "test-cuda", "test-old-versions", "test-stacks", "test-cluster"}
    assert {f"timed {target}" for target in targets} <= set(
        map(str.strip, (TESTS.parent / ".ci/run").read_text().splitlines())
    )
