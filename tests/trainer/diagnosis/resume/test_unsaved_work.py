"""The work since a script's last save, and the warning about a save that is deleted with its pod."""

from dataclasses import replace

import pytest

from paceline.diagnosis.analysis.job import Job
from paceline.diagnosis.analysis.progress_tracker import HOLD_SECONDS, ProgressTracker, WorkerReport
from paceline_core.diagnosis.ledger import Ledger
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.diagnosis.script_progress import STAGING_PREFIX, Keeping, ScriptProgress, SeenSave, StartEvidence
from paceline_core.story import wording
from tests.support.trainer.messages import reported_step

LOCAL = Job.observed("test", 2)
IN_PODS = replace(LOCAL, is_in_pods=True)
ON_VOLUME = SeenSave(10, 20.0, "a", "/team/last.pt")
ON_POD_DISK = SeenSave(25, 5.0, "b", "/workspace/last.pt", is_on_own_disk=True, is_in_working_directory=True)
SINCE_25 = "5 steps and 5.0 s since the last save, at step 25"
SINCE_10 = "20 steps and 20.0 s since the last save, at step 10"


def staged(name):
    return SeenSave(25, 5.0, "b", f"/tmp/{STAGING_PREFIX}run/{name}/model.pt", is_on_own_disk=True, seconds=0.3)


CASES = {
    "no save": (IN_PODS, (), "no save was seen in this attempt's 30 steps and 29.0 s"),
    "volume": (IN_PODS, (ON_VOLUME,), SINCE_10),
    "pod's disk": (IN_PODS, (ON_POD_DISK,), f"{SINCE_25}, which is on a pod's own disk and is lost with that pod"),
    "both": (IN_PODS, (ON_VOLUME, ON_POD_DISK), f"{SINCE_10}; saves take 0.0% of the time"),
    "still staged": (IN_PODS, (ON_VOLUME, staged("25-a-2")), f"{SINCE_10}; saves take 2.0% of the time"),
    "staged and stored": (IN_PODS, (ON_VOLUME, staged("25-a-1")), f"{SINCE_25}; saves take 2.0% of the time"),
    "rare saves": (
        LOCAL,
        (SeenSave(5, 1005.0), SeenSave(25, 5.0, seconds=1.0)),
        f"{SINCE_25}; saves take 0.1% of the time, and one every 2 steps would take at most 1%",
    ),
    "stored working directory": (replace(IN_PODS, stores_working_directory=True), (ON_POD_DISK,), SINCE_25),
    "local run": (LOCAL, (ON_POD_DISK,), SINCE_25),
}


def report(worker, progress=None):
    rows = [reported_step(step=step, version=step, time=float(step)) for step in range(1, 31)]
    return WorkerReport(worker, rows, WorkerFacts(counts_from_its_start=True, progress=progress))


@pytest.mark.parametrize("name", CASES)
def test_unsaved_work_counts_from_the_last_save_that_outlives_the_pod(name):
    job, saves, expected = CASES[name]
    tracker = ProgressTracker(job, lambda: Ledger(0.0))
    progress = ScriptProgress(StartEvidence("first"), saves=saves, keeping=Keeping(extra_save="25-a-1"))
    tracker.add(report(0, progress), now=100.0)
    assert wording.unsaved(tracker.progress(100.0).unsaved) == expected
    assert ["saves to /workspace/last.pt" in each.message for each in tracker.warnings()] == [True] * (
        name == "pod's disk"
    )


def test_other_ranks_wait_for_the_evidence_of_rank_0():
    tracker = ProgressTracker(LOCAL, lambda: Ledger(0.0))
    assert (tracker.add(report(1), now=100.0), tracker.progress(100.0)) == ([], None)
    released = tracker.add(report(0, ScriptProgress(StartEvidence("first", optimizer_step=70))), now=101.0)
    assert [(each.worker, each.rows[-1].step) for each in released] == [(1, 100), (0, 100)]


def test_step_is_unknown_if_the_earlier_attempts_stay_unknown():
    tracker = ProgressTracker(LOCAL, lambda: None)
    evidence = ScriptProgress(StartEvidence("second", framework_step=0))
    assert tracker.add(report(0, evidence), now=100.0) == []
    assert len(tracker.add(report(1), now=101.0 + HOLD_SECONDS)) == 2
    assert (tracker.progress(120.0).origin, tracker.warnings()) == ("Unknown", [])


@pytest.mark.parametrize(
    ("start", "is_warned_of"),
    [
        ({"framework_step": 0}, True),
        ({"may_have_loaded": False}, True),
        ({"framework_step": 70}, False),
        ({}, False),  # It may have loaded the weights, and has no counter.
        ({"framework_step": 0, "continues_run": False}, False),
    ],
    ids=str,
)
def test_training_that_should_resume_another_and_starts_over_has_lost_its_work(start, is_warned_of):
    tracker = ProgressTracker(IN_PODS, lambda: Ledger(0.0))
    tracker.add(report(0, ScriptProgress(StartEvidence("first", **{"continues_run": True} | start))), now=100.0)
    assert [each.reason for each in tracker.warnings()] == ["StartedOver"] * is_warned_of
