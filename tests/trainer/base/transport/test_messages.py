"""Typed messages survive the wire, and malformed ones are refused."""

import math

import numpy as np
import pytest

from paceline.base.transport.frames import from_json, to_json
from paceline.base.transport.messages import PROBLEM_LENGTH, parse
from paceline.training.backends.parameter_server.messages import PushEnd
from paceline.training.control.messages import StepsReport
from paceline_core.errors import ProtocolError
from tests.support.trainer.messages import STEP, reported_step, store_request


def received(message):
    return parse(from_json(to_json(message)), type(message))


def test_non_finite_loss_and_values_arrive():
    report = received(StepsReport([reported_step(loss=math.nan)], {"best": [(1, -math.inf)], "count": [(2, 3)]}))
    assert math.isnan(report.steps[0].loss)
    assert report.values == {"best": [(1, -math.inf)], "count": [(2, 3.0)]}


def test_numpy_float_among_optimizer_settings_arrives():
    assert received(PushEnd([], [{"lr": np.float64(0.5)}])).settings == [{"lr": 0.5}]


@pytest.mark.parametrize(
    "field",
    [{"step": -1}, {"step": 1 << 63}, {"step": "1"}, {"step": True}, {"wall": "nan"}, {"loss": "1"}, {"loss": 10**400}],
    ids=lambda field: str(field)[:30],
)
def test_step_with_invalid_field_is_refused(field):
    with pytest.raises(ProtocolError, match=rf"malformed StepsReport.*rows\[0\].{next(iter(field))}"):
        parse({"rows": [STEP | field], "reported": {}}, StepsReport)


def test_error_quotes_little_of_the_payload():
    with pytest.raises(ProtocolError) as caught:
        store_request("x" * 10_000)
    assert len(str(caught.value)) < 2 * PROBLEM_LENGTH
