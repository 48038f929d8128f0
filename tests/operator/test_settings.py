"""The operator's settings."""

import pytest

from paceline_operator import settings


def test_settings_come_from_the_environment() -> None:
    parsed = settings.read({"PACELINE_OPERATOR_WATCH": "team", "PACELINE_OPERATOR_POLL_SECONDS": "2"})
    assert (parsed.watch, parsed.poll_seconds, parsed.leader_election) == ("team", 2.0, False)
    with pytest.raises(ValueError, match="POLL_SECONDS is 'soon', and must be a number of seconds"):
        settings.read({"PACELINE_OPERATOR_POLL_SECONDS": "soon"})
