"""A worker's facts arrive under their names, and those in an earlier release's logs by position."""

import json

import pytest

from paceline.base.transport.messages import parse
from paceline.diagnosis.analysis.received_facts import received_facts
from paceline.diagnosis.records.encoding import json_line
from paceline.training.control.messages import StepsReport
from paceline_core.diagnosis.measurements import CpuUse, ScriptSetup, WorkerFacts
from paceline_core.errors import ProtocolError

FACTS = WorkerFacts("node-1", cpu=CpuUse(8, 2, 4, 0.5, 0.25), script=ScriptSetup(shards_data=True, loader_processes=3))
IN_0_3 = {"node": "node-1", "cpu": [8, 2, 4, 0.5, 0.25], "script": [False, True, False, False, 3, False, 1, 1]}


def received(worker=None, **fields):
    report = parse({"rows": [], "reported": {}, **fields}, StepsReport)
    return received_facts(report.facts, worker)


def test_facts_are_encoded_by_field_name():
    sent = json.loads(json_line(FACTS))
    assert sent["script"] == {"shards_data": True, "loader_processes": 3}
    assert received(facts=sent) == FACTS


def test_facts_of_an_earlier_release_are_read_by_position():
    assert received(worker=IN_0_3) == FACTS


def test_facts_are_made_safe_to_show():
    sent = {"node": "a\x1b[31m", "cpu": {"waiting": 7.0}, "is_missing": True}
    assert received(facts=sent) == WorkerFacts("a?[31m", cpu=CpuUse(waiting=1.0))


@pytest.mark.parametrize(
    "fields",
    [
        {"facts": {"cpu": {"processes": 0}}},
        {"facts": {"throttled": 2}},
        {"facts": {"memory": {"process": -1}}},
        {"worker": {"script": [True]}},
        {"worker": {"cpu": [0, 1, 1, 0.0, 0.0]}},
    ],
)
def test_facts_out_of_range_are_refused(fields):
    with pytest.raises(ProtocolError):
        received(**fields)
