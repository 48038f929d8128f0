"""The answer to where a script has started, for evidence that the real scripts of test_own_step.py do not produce."""

from dataclasses import replace

import pytest

from paceline_core.diagnosis import resume
from paceline_core.diagnosis.attempt_progress import SavedWeights, StepOrigin
from paceline_core.diagnosis.ledger import Ledger, ScriptStart
from paceline_core.diagnosis.script_progress import Framework, StartEvidence

NEW, RESUMED, STARTED_OVER, UNKNOWN = StepOrigin
FIRST = ScriptStart(attempt=0, id="first", origin=NEW, first_step=0, last_step=101, began=0.0, seconds=200.0)
NOTHING = Ledger(0.0)
UNSAVED = replace(NOTHING, starts=(FIRST,), first_checksum="initial")
SAVED = replace(UNSAVED, saves=(SavedWeights(40, "at 40"), SavedWeights(80, "at 80")))
CONTINUED = replace(UNSAVED, starts=(replace(FIRST, origin=RESUMED, first_step=60),), first_step=60)
# The evidence, the ledger of the earlier attempts, and the origin, the first step and that step in the earlier numbering.
CASES = {
    "first attempt": ({}, NOTHING, (NEW, 0, None)),
    "first attempt continues an earlier run": ({"optimizer_step": 60}, NOTHING, (RESUMED, 60, 60)),
    "first attempt has a momentum but no counter": ({"has_optimizer_state": True}, NOTHING, (UNKNOWN, 0, None)),
    "older save": ({"weights": "at 40"}, SAVED, (RESUMED, 40, 40)),
    "save outweighs a counter that has missed steps": (
        {"weights": "at 80", "optimizer_step": 77},
        SAVED,
        (RESUMED, 80, 80),
    ),
    "framework counts from 0 with saved weights": ({"weights": "at 80", "framework_step": 0}, SAVED, (RESUMED, 0, 80)),
    "sampled weights never change": (
        {"weights": "same"},
        replace(SAVED, first_checksum="", saves=(SavedWeights(40, "same"), SavedWeights(80, "same"))),
        (UNKNOWN, 0, None),
    ),
    "save after the last report": ({"optimizer_step": 120}, SAVED, (RESUMED, 120, 120)),
    "scheduler has counted the skipped steps": (
        {"optimizer_step": 77, "scheduler_step": 80, "has_scaler": True},
        UNSAVED,
        (RESUMED, 80, 80),
    ),
    "scheduler has missed them too": (
        {"optimizer_step": 77, "scheduler_step": 77, "has_scaler": True},
        UNSAVED,
        (UNKNOWN, 0, None),
    ),
    "returns to the checkpoint of an earlier run": ({"optimizer_step": 60}, CONTINUED, (RESUMED, 60, 60)),
    "ignores its own later save": (
        {"optimizer_step": 60},
        replace(CONTINUED, saves=SAVED.saves),
        (STARTED_OVER, 60, 60),
    ),
    "may load in a way that is not seen": ({"may_have_loaded": False}, UNSAVED, (UNKNOWN, 0, None)),
    "earlier attempts are not known": ({"framework_step": 0}, None, (UNKNOWN, 0, None)),
    "earlier attempts are not known, but it has a counter": ({"framework_step": 80}, None, (RESUMED, 80, None)),
    "earlier steps were unknown": (
        {"optimizer_step": 80},
        replace(UNSAVED, starts=(replace(FIRST, origin=UNKNOWN),)),
        (RESUMED, 80, None),
    ),
    "replaced coordinator sees the same start": ({"id": "first", "weights": "initial"}, SAVED, (NEW, 0, None)),
    "scheduler has yet to show what it counts": ({"awaits_scheduler": True}, UNSAVED, None),
}


@pytest.mark.parametrize(("evidence", "earlier", "expected"), CASES.values(), ids=CASES)
def test_start_is_judged_by_the_best_evidence(evidence, earlier, expected):
    assert resume.judge(StartEvidence(**{"id": "second", "weights": "other"} | evidence), earlier) == expected


@pytest.mark.parametrize(
    ("framework", "cure"),
    [(Framework.LIGHTNING, 'trainer.fit(ckpt_path="last")'), (Framework.DEEPSPEED, "engine.load_checkpoint(")],
)
def test_warning_has_the_lost_work_and_the_frameworks_cure(framework, cure):
    start = StartEvidence("second", "initial", framework, framework_step=0)
    (warning,) = resume.warnings(start, resume.judge(start, UNSAVED), UNSAVED, last_step=101)
    assert "lost 101 steps (3.4 min of training). No save of it was seen" in warning.message
    assert cure in warning.message
