"""Every registered strategy behaves as its knobs specify in real runs."""

import csv
from pathlib import Path

import pytest

from paceline_core import modes
from paceline_core.modes import MODES, Mode
from tests.support.runs import Outcome, Run
from tests.support.script_edits import edited
from tests.support.trainer.local_steps import shared
from tests.support.trainer.runs import script

WORKERS, STEPS, SLOW = 4, 80, 2
KILLED_STEPS = 100  # Per worker, which takes at least 4 s.
pytestmark = pytest.mark.slow  # up to three runs, one after the other


@pytest.fixture(params=MODES.values(), ids=MODES)
def mode(request: pytest.FixtureRequest) -> Mode:
    found: Mode = request.param
    return found


def ended(outcome: Outcome) -> Outcome:
    assert outcome.code == 0, outcome.output
    return outcome


@pytest.mark.sweep_except("Asynchronous")
@pytest.mark.exclusive
def test_each_strategy_names_and_handles_slow_worker(run: Run, mode: Mode) -> None:
    outcome = ended(run(script(STEPS, 0.02), "--slow", f"worker-{SLOW}=10x", strategy=mode.name, workers=WORKERS))
    result, workers = outcome.result, outcome.result["workers"]
    assert result["strategy"] == mode.name
    named = {w["worker"] for w in workers if w["verdicts"]}
    assert named == {SLOW}, "the slow worker, and no other, is named in the table"
    verdict = result["verdict"]
    assert (verdict["worker"] if verdict else None) == (SLOW if mode.knobs.waits_for_all else None)
    assert ("made the others wait:" in outcome.output) == mode.knobs.waits_for_all
    assert all((w["lag_seconds"] is not None) == mode.knobs.measures_lag for w in workers)
    late = [w["rejected_by_reason"].get("stale", 0) for w in workers]
    if mode.knobs.rejects_late:  # others may miss an update as well, now and then
        assert late[SLOW] > sum(late) / 2
    else:
        assert late == [0] * WORKERS
    steps_done = [w["step"] + (w["rejected"] if mode.knobs.repeats else 0) for w in workers]
    assert steps_done == [STEPS] * WORKERS
    lost = result["goodput"]["lost"]
    spares_some = mode.knobs.waits_for_some and mode.knobs.rejects_late  # The others wait only for each other.
    waits = not spares_some and (mode.knobs.waits_for_all or mode.knobs.waits_for_some)
    assert (lost.get("straggler", 0.0) > (3.0 if spares_some else 1.0)) == waits
    assert (lost.get("rework", 0.0) > 0.0) == mode.knobs.rejects_late


@pytest.mark.sweep_except("Synchronous", "Asynchronous")
def test_each_strategy_is_deterministic_or_replayable(run: Run, mode: Mode) -> None:
    settings = {"strategy": mode.name, "workers": 3, "servers": 1 if mode.ring else 2}
    text = script(20, 0.002)
    first = ended(run(text, "--slow", f"worker-{SLOW}=20ms", **settings))
    replay = ["--replay", str(first.folder)] if mode.knobs.order_matters else []
    again = ended(run(text, *replay, **settings))
    assert first.result["weights_sha256"] == again.result["weights_sha256"]
    if mode.knobs.order_matters:
        assert again.result["replay_of"] == str(first.folder)
        if mode.knobs.local is None:  # By default, LocalSteps waits for all workers.
            unordered = ended(run(text, **settings))
            assert unordered.result["weights_sha256"] != first.result["weights_sha256"]
    else:
        refused = run(text, "--replay", str(first.folder), **settings)
        assert refused.code == 2
        assert "need it; the others give the same weights each time" in refused.output


@pytest.mark.parametrize("mode", [mode for mode in MODES.values() if not mode.ring], ids=lambda mode: mode.name)
def test_each_update_uses_configured_quorum(run: Run, mode: Mode) -> None:
    outcome = ended(run(script(20, 0.002), strategy=mode.name, workers=modes.WORKERS))
    pushes = pushes_of_updates(outcome.folder / "arrivals-ps-0.csv")
    wanted = mode.knobs.quorum or modes.WORKERS
    assert max(pushes) == wanted
    assert set(pushes[: len(pushes) // 2]) == {wanted}, "later some have left"


@pytest.mark.sweep_except("Asynchronous")
def test_killed_worker_is_replaced_without_losing_steps(run: Run, mode: Mode) -> None:
    settings = {
        "strategy": mode.name,
        "workers": 3,
        "servers": 1 if mode.ring else 2,
        "checkpoint": {"everySteps": 1000},
    }
    text = edited(shared(3 * 10 * KILLED_STEPS), {"sleep(0.02)": "sleep(0.04)", "lr=0.02": "lr=0.04"})
    outcome = ended(run(text, "--kill", "worker-1@1s+1s", **settings))
    assert [(restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]] == [("worker-1", True)]
    with (outcome.folder / "steps.csv").open() as file:
        counted = [(row["worker"], row["step"]) for row in csv.DictReader(file) if row["accepted"] == "True"]
    assert len(counted) == len(set(counted))
    for worker in outcome.result["workers"]:
        applied = outcome.result["version"] if mode.ring else worker["applied"]  # a ring has no server that counts
        again = applied + (0 if mode.knobs.repeats else worker["rejected"]) - KILLED_STEPS
        is_lost_learner = mode.knobs.local is not None and worker["worker"] == 1  # docs/strategies.md, *Local steps*
        assert again in ((0, 1) if is_lost_learner else (0,))
        assert worker["loss"] < 1, "of 10 at the beginning"


def pushes_of_updates(log: Path) -> list[int]:
    versions: dict[str, int] = {}
    with log.open(newline="") as file:
        for row in csv.DictReader(file):
            if row["kind"] == "apply":
                versions[row["version"]] = versions.get(row["version"], 0) + 1
    return list(versions.values())
