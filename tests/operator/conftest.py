"""Fixtures of the operator's tests."""

import pytest

from paceline_operator.decisions import persisted_state


@pytest.fixture
def delayed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Already the first failure delays what begins anew, so that what is told meanwhile can be seen."""
    monkeypatch.setattr(persisted_state, "UNDELAYED_FAILURES", 0)
    monkeypatch.setattr(persisted_state, "UNDELAYED_DISRUPTIONS", 0)
