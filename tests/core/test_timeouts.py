"""Timeouts reach other processes through the environment."""

import pytest

from paceline_core.timeouts import VARIABLE, Timeouts


def test_the_defaults_add_nothing_to_the_launch_environment():
    assert Timeouts().to_environment() == {}
    assert Timeouts.from_environment({}) == Timeouts()


def test_overrides_survive_the_environment():
    short = Timeouts(retry=0.5, stopped=1)
    assert Timeouts.from_environment(short.to_environment()) == short
    assert Timeouts.from_environment({VARIABLE: '{"retry": 0.5, "stopped": 1}'}) == short


@pytest.mark.parametrize("text", ["", "3", '{"retri": 1}', '{"retry": "soon"}', '{"retry": -1}', '{"retry": NaN}'])
def test_a_malformed_value_is_refused_with_the_valid_names(text):
    with pytest.raises(ValueError, match=r"PACELINE_TIMEOUTS is .*unset it.*worker_grace"):
        Timeouts.from_environment({VARIABLE: text})
