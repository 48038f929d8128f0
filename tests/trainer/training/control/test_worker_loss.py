"""The pure policy for a lost worker and its replacement."""

from dataclasses import replace

import pytest

from paceline.training.control.member import Member, ScriptActivity, SnapshotAge
from paceline.training.control.worker_loss import Admission, Response, Situation, admission, can_quarantine, respond
from paceline_core.knobs import Knobs
from paceline_core.spec import RING

SYNCHRONOUS = Knobs(replaces_alone=True)
ASYNCHRONOUS = Knobs(replaces_alone=True, quorum=1)
RECENT = SnapshotAge(step=50, stored=990.0)
OLD = SnapshotAge(step=50, stored=900.0)
TRAINING = Member(activity=ScriptActivity.TRAINING, has_started=True, has_pushed=True, snapshot=RECENT)
SITUATION = Situation(
    SYNCHRONOUS,
    is_supervised=True,
    follows_recording=False,
    version=100,
    updated=1000.0,
    has_gathered=False,
    can_replay_calls=True,
    servers_end=False,
)
UNTRAINED = {"has_pushed": False, "snapshot": None}
RESPONSES = {
    "recent snapshot": ({}, {}, Response.WAIT),
    "old snapshot": ({"snapshot": OLD}, {}, Response.RESTART_ALL),
    "old snapshot, two steps to replay": ({"snapshot": OLD}, {"version": 52}, Response.WAIT),
    "old snapshot, left out since": ({"snapshot": OLD, "is_left_out": True}, {}, Response.WAIT),
    "no snapshot": ({"snapshot": None}, {}, Response.RESTART_ALL),
    "before its first push": (UNTRAINED, {}, Response.WAIT),
    "before its first snapshot in a ring": (UNTRAINED, {"knobs": RING}, Response.RESTART_ALL),
    "before the ring has met": (UNTRAINED | {"has_started": False}, {"knobs": RING}, Response.WAIT),
    "finished": ({"activity": ScriptActivity.FINISHED}, {}, Response.RESTART_ALL),
    "collectives not cached": ({}, {"can_replay_calls": False}, Response.RESTART_ALL),
    "server terminating": ({}, {"servers_end": True}, Response.RESTART_ALL),
    "ring": ({}, {"knobs": RING}, Response.WAIT),
    "unsupervised ring": ({}, {"knobs": RING, "is_supervised": False}, Response.RESTART_ALL),
    "asynchronous": ({"snapshot": None}, {"knobs": ASYNCHRONOUS}, Response.CONTINUE),
    "irreplaceable": ({"is_irreplaceable": True}, {"knobs": ASYNCHRONOUS}, Response.RESTART_ALL),
}


@pytest.mark.parametrize("case", RESPONSES)
def test_response_to_a_lost_worker(case):
    member, situation, expected = RESPONSES[case]
    assert respond(replace(TRAINING, **member), replace(SITUATION, **situation)) is expected


@pytest.mark.parametrize(
    ("situation", "has_snapshot", "expected"),
    [
        ({}, True, Admission.RESUME),
        ({}, False, Admission.RESTART_ALL),
        ({"knobs": ASYNCHRONOUS}, False, Admission.JOIN),
        ({"knobs": ASYNCHRONOUS, "has_gathered": True}, True, Admission.JOIN),
        ({"knobs": ASYNCHRONOUS, "has_gathered": True}, False, Admission.RESTART_ALL),
    ],
)
def test_admission_of_a_replacement(situation, has_snapshot, expected):
    assert admission(TRAINING, replace(SITUATION, **situation), has_snapshot) is expected


@pytest.mark.parametrize(
    ("situation", "expected"),
    [({}, True), ({"is_supervised": False}, False), ({"follows_recording": True}, False), ({"updated": 2000.0}, False)],
)
def test_only_a_replaceable_worker_is_quarantined(situation, expected):
    assert can_quarantine(TRAINING, replace(SITUATION, **situation)) is expected
