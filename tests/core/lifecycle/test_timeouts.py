"""Timeouts reach other processes through the environment."""

import pytest

from paceline_core.lifecycle.timeouts import VARIABLE, Timeouts


def test_default_timeouts_add_no_environment_variables():
    assert Timeouts().to_environment() == {}
    assert Timeouts.from_environment({}) == Timeouts()


def test_timeout_overrides_round_trip_through_environment():
    short = Timeouts(retry=0.5, stopped=1)
    assert Timeouts.from_environment(short.to_environment()) == short
    assert Timeouts.from_environment({VARIABLE: '{"retry": 0.5, "stopped": 1}'}) == short


@pytest.mark.parametrize("text", ["", "3", '{"retri": 1}', '{"retry": "soon"}', '{"retry": -1}', '{"retry": NaN}'])
def test_malformed_timeouts_error_lists_the_valid_names(text):
    with pytest.raises(ValueError, match=r"PACELINE_TIMEOUTS is .*unset it.*worker_grace"):
        Timeouts.from_environment({VARIABLE: text})
