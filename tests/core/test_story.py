"""The time that a story gives each incident, and the events that it takes from a status."""

import math

import pytest

from paceline_core.diagnosis.attempt_progress import SlowLine, StepOrigin
from paceline_core.diagnosis.ledger import Ledger, RestartTimes, ScriptStart
from paceline_core.story import events
from paceline_core.story.events import FAILED, REPLACED, RESTARTED, Events, Incident
from paceline_core.story.story import tell
from paceline_core.story.timeline import Span, StallStacks, Timeline


def timeline(attempt, *spans, continues=True, stalls=()):
    return Timeline(attempt, spans[0][0] - 10, spans[-1][1], continues, tuple(Span(*s) for s in spans), stalls=stalls)


def incident(time, attempt=0, action=RESTARTED, replica="worker-1"):
    return Incident(time, attempt, replica, action)


FIRST = timeline(0, (10, 110, 1, 101))  # One step a second.
# The incidents, the timelines, and each incident's lost seconds with its repeated steps. The first repeated step is
# part of the pause.
COSTS = {
    "resumes where it was": ([incident(115)], [FIRST, timeline(1, (140, 200, 102, 162))], [(30, 0)]),
    "repeats steps": ([incident(115)], [FIRST, timeline(1, (140, 200, 82, 142))], [(49, 20)]),
    "resumes by itself": ([incident(115)], [FIRST, timeline(1, (140, 200, 1, 61), continues=False)], [(30, None)]),
    "hangs before it is noticed": ([incident(700)], [FIRST, timeline(1, (710, 720, 102, 112))], [(600, 0)]),
    "saves after an eviction": ([incident(90)], [FIRST, timeline(1, (140, 200, 102, 162))], [(30, 0)]),
    "operator's clock is wrong": ([incident(9000)], [FIRST, timeline(1, (140, 200, 102, 162))], [(30, 0)]),
    "fails again before a step": (
        [incident(115), incident(130, attempt=1)],
        [FIRST, timeline(2, (160, 200, 92, 132))],
        [(29, 10), (30, 0)],
    ),
    "restarts during a replacement": (
        [incident(111, action=REPLACED), incident(120)],
        [FIRST, timeline(1, (140, 200, 92, 152))],
        [(10, 0), (29, 10)],
    ),
    "others wait for a replacement": (
        [incident(52, action=REPLACED)],
        [timeline(0, (10, 50, 1, 41), (70, 100, 42, 72))],
        [(20, 0)],
    ),
    "others continue": ([incident(52, action=REPLACED)], [FIRST], [(0, None)]),
    "coordinator is replaced": (
        [incident(111, action=REPLACED, replica="coordinator-0")],
        [FIRST, timeline(0, (130, 200, 121, 191))],
        [(0, None)],
    ),
    "has yet to recover": ([incident(115)], [FIRST], [(None, None)]),
    "is not measured": ([incident(115)], [], [(None, None)]),
}


@pytest.mark.parametrize(("incidents", "timelines", "costs"), COSTS.values(), ids=COSTS)
def test_lost_time(incidents, timelines, costs):
    story = tell("test", Events(incidents=tuple(incidents)), timelines)
    assert [(cost.seconds, cost.repeated_steps) for cost in story.costs] == costs


SLOW = (SlowLine("train.py:7 in load", 2.0),)
# The restarts between a last step at 100 s and a first one at 110 s, and the parts of each one's incident.
PARTS = {
    "every part": (
        [RestartTimes(0, 100.25, 101, 102, 104.5)],
        [
            {
                "noticing": 0.25,
                "stopping": 0.75,
                "backoff": 1,
                "waiting_for_pod": 2.5,
                "script_start": 5.5,
                "repeated_steps": 3,
            }
        ],
    ),
    "steps continue until the stop": (
        [RestartTimes(0, 95, 100.5, 100.5, 108)],
        [{"stopping": 0.5, "waiting_for_pod": 7.5, "script_start": 2, "repeated_steps": 3}],
    ),
    "operator is back after the first step": (
        [RestartTimes(0, 101, 102, 102, 115)],
        [{"noticing": 1, "stopping": 1, "repeated_steps": 3, "unknown": 8}],
    ),
    "fails again before its pods run": (
        [RestartTimes(0, 100.5, 101, 101), RestartTimes(1, 103.25, 104, 105, 106)],
        [
            {"noticing": 0.5, "stopping": 0.5, "waiting_for_pod": 2.25, "repeated_steps": 3},
            {"stopping": 0.75, "backoff": 1, "waiting_for_pod": 1, "script_start": 4},
        ],
    ),
}


def restarted(restarts, has_times=True, **more):
    """Return the costs of these restarts. As in a status, the incidents' times are rounded up."""
    first = ScriptStart(attempt=0, origin=StepOrigin.NEW, first_step=0, last_step=91, began=10, seconds=90)
    steps = {"first_step": 88, "last_step": 99, "repeated_steps": 3, "rework_seconds": 3}
    second = ScriptStart(attempt=len(restarts), origin=StepOrigin.RESUMED, began=110, slow_lines=SLOW, **steps, **more)
    ledger = Ledger(120, starts=(first, second), restarts=tuple(restarts) if has_times else ())
    incidents = tuple(incident(math.ceil(each.noticed), each.attempt) for each in restarts)
    return tell("test", Events(incidents=incidents, ledger=ledger), []).costs


@pytest.mark.parametrize(("restarts", "parts"), PARTS.values(), ids=PARTS)
def test_parts_add_up_to_the_lost_time(restarts, parts):
    costs = restarted(restarts, pause_seconds=10)
    assert [cost.parts for cost in costs] == parts
    assert [cost.seconds for cost in costs] == [sum(each.values()) for each in parts]
    assert sum(cost.seconds for cost in costs) == 13
    assert [cost.slow_lines for cost in costs] == [SLOW if each.get("script_start", 0) > 3 else () for each in parts]


def test_parts_are_not_invented_for_an_earlier_release_or_across_a_suspension():
    restarts = [RestartTimes(0, 101, 102, 102, 107)]
    (earlier,) = restarted(restarts, has_times=False, pause_seconds=10)
    (suspended,) = restarted(restarts, pause_seconds=6, suspended_seconds=4)
    assert [(each.seconds, each.parts, each.slow_lines) for each in (earlier, suspended)] == [(13, {}, ()), (9, {}, ())]


def test_merging_keeps_each_restart_with_all_of_its_times():
    old, begun, done = RestartTimes(0, 5, 6, 6, 7), RestartTimes(1, 20), RestartTimes(1, 20, 21, 21, 22)
    parts = [Events(ledger=Ledger(19, restarts=(done,))), Events(ledger=Ledger(19, restarts=(old, begun)))]
    assert events.merged(*parts).ledger.restarts == (old, done)


def test_final_failure_costs_the_time_since_the_last_step():
    told = Events(incidents=(incident(400, action=FAILED),), result="Failed", ended=400)
    assert tell("test", told, [FIRST]).lost_seconds == 290


@pytest.mark.parametrize(("stalled_at", "stacks"), [(300, "in sleep"), (50, "")])
def test_incident_gets_the_stacks_of_a_stall_that_was_not_over(stalled_at, stacks):
    first = timeline(0, (10, 110, 1, 101), stalls=(StallStacks(stalled_at, "in sleep"),))
    assert tell("test", Events(incidents=(incident(301),)), [first]).costs[0].stacks == stacks


def test_status_gives_each_failure_its_action_and_merging_keeps_older_ones():
    def failure(second, scope):
        fields = {"replica": "worker-1", "attempt": 0, "reason": "Why", "message": "", "counted": True}
        return fields | {"scope": scope, "uid": "", "time": f"1970-01-01T00:00:{second}Z"}

    failures = [failure(10, "worker-1"), failure(20, "training"), failure(30, "training")]
    early = events.of_status({"phase": "Restarting", "failures": failures[:2]})
    late = events.of_status({"phase": "Failed", "completionTime": failures[2]["time"], "failures": failures[1:]})
    told = events.merged(early, late)
    assert [each.action for each in told.incidents] == [REPLACED, RESTARTED, FAILED]
    assert (told.result, told.ended) == ("Failed", 30)
