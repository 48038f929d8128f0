"""A pytest plugin that assigns tests to the `make` commands by fixed marks, and refuses unexplained skips in CI."""

import os
from collections.abc import Generator

import pytest
from hypothesis import is_hypothesis_test

from tests.support import promises

CLUSTER_FOLDERS = {"cluster", "control_plane", "observability", "rules"}
MACHINE = "machine:"  # The prefix of a skip reason that CI accepts.


@pytest.hookimpl(tryfirst=True)  # The marks must be there before `-m` selects.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Add the automatic marks, and leave out the sweep unless the user selects by mark or names a test."""
    promised = promises.promised_tests()
    for item in items:
        if item.path.parent.name in CLUSTER_FOLDERS or "s3_server" in getattr(item, "fixturenames", ()):
            item.add_marker("cluster")
        if item.path.parent.name in ("cuda", "stacks"):
            item.add_marker(item.path.parent.name)
        if item.path.parent.name == "control_plane":  # The operator must not inherit torch from the template.
            item.add_marker("real_start")
        if _names(item).intersection(promises.MAIN):
            item.add_marker("main")
        if item.get_closest_marker("exclusive"):  # `make test` runs nothing alone.
            item.add_marker("slow")
        if is_hypothesis_test(getattr(item, "obj", None)):
            item.add_marker("scalable")
        if (kept := item.get_closest_marker("sweep_except")) and item.callspec.id not in kept.args:
            item.add_marker("sweep")
        if item.get_closest_marker("slow") and not item.get_closest_marker("cuda") and not _names(item) & promised:
            item.add_marker("sweep")
    if any("::" in argument for argument in config.args):
        return
    _check_named_rows(items)
    if not config.getoption("lf", False):  # That option collects only parts of files.
        _check_promises(items, promised)
    if config.option.markexpr:
        return
    config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("sweep")])
    items[:] = [item for item in items if not item.get_closest_marker("sweep")]


def _names(item: pytest.Item) -> set[str]:
    """Return the names that select a test: FILE, FILE::TEST and FILE::TEST[ROW]."""
    name = item.nodeid.removeprefix("tests/")
    return {name.partition("::")[0], name.partition("[")[0], name}


def _check_named_rows(items: list[pytest.Item]) -> None:
    """Refuse a `sweep_except` that names no row, which would silently move that row's test to the sweep."""
    collected = {item.nodeid for item in items}
    for item in items:
        for row in getattr(item.get_closest_marker("sweep_except"), "args", ()):
            if (wanted := f"{item.nodeid.partition('[')[0]}[{row}]") not in collected:
                raise pytest.UsageError(f"sweep_except names {wanted}, which does not exist; correct the id")


def _check_promises(items: list[pytest.Item], promised: set[str]) -> None:
    """Refuse to lose a test that CI must run, or to leave it to the sweep."""
    collected = set().union(*map(_names, items))
    in_ci = set().union(*(_names(item) for item in items if not item.get_closest_marker("sweep")))
    for name in sorted(promised - in_ci):
        if name.partition("::")[0] in collected:
            raise pytest.UsageError(
                f"{name} proves a promise, but is missing or runs only in the sweep; restore it, or name another "
                "test in contributing/guarantees.md, tests/mechanisms.toml or tests/support/promises.py"
            )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _fail_unexplained_skip((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _fail_unexplained_skip((yield))


def _fail_unexplained_skip(report):
    if os.environ.get("CI") and report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(MACHINE):
            report.outcome = "failed"
            report.longrepr = f"CI accepts only skips whose reason starts with {MACHINE!r}, not: {reason}"
    return report
