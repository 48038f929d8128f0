"""The comparison of a version with the tested range, and how a failure names an untested torch."""

import pytest

from paceline_core import versions
from paceline_core.failures.explanation import explain, with_untested_torch
from paceline_core.failures.process import Process
from paceline_core.failures.states import ProcessEnd


@pytest.mark.parametrize(
    ("version", "kind"),
    [
        ("2.7.1", "old"),
        ("", "old"),
        ("2.8.0a0+5228986c39.nv25.06", "pre-release"),
        ("2.16.0.dev20260101", "pre-release"),
        ("2.8.0", "tested"),
        ("2.10.0.post100", "tested"),
        ("2.16.1+cu132", "tested"),
        ("2.17.0a0+git1", "newer"),
        ("3.0", "newer"),
    ],
)
def test_version_is_classified(monkeypatch, version, kind):
    monkeypatch.setitem(versions.KNOWN_GOOD, "torch", ("2.8", "2.16"))
    found = versions.is_too_old(version), versions.is_tested(version), versions.is_newer_than_tested(version)
    assert found == (kind == "old", kind == "tested", kind == "newer")


def test_version_is_read_from_its_warning_only():
    assert versions.untested_in(versions.untested_warning("99.0+cpu")) == "99.0+cpu"
    assert versions.untested_in("torch 2.8.0 has no torch._a") == ""


def test_explanation_names_an_untested_torch_once():
    message = explain([Process(0, end=ProcessEnd(1, "TypeError", untested_torch="99.0"))]).message
    assert message == "with torch 99.0, which is newer than the tested releases, worker-0 failed with TypeError"
    assert with_untested_torch(message, "99.0") == message
