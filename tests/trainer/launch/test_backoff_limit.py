"""In a local run, one lost worker counts once against backoffLimit, whatever follows from it."""

import time
from dataclasses import replace
from pathlib import Path

import pytest

from paceline.launch.local.preflight import Request
from paceline.launch.local.restarts import RunHistory
from paceline_core.failures.ends import of_exit
from paceline_core.failures.policy import Action
from paceline_core.spec import DistributedTraining
from tests.support.runs import Run, manifest
from tests.support.script_edits import edited
from tests.support.trainer.restarts import KEPT

KILLED = of_exit("worker-1", -9, {})
LOST_A_PEER = of_exit("worker-1", 1, {"kind": "PeerLost", "message": "cannot be replaced alone", "victim": True})
ABORTED = of_exit("worker-1", -6, {})
# Without no_sync(), the others cannot repair the ring in the middle of a step.
ACCUMULATES = (
    KEPT
    + """
import os, time, torch, paceline
model = torch.nn.Linear(4, 1)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01))
batches = paceline.shard(torch.utils.data.DataLoader(torch.ones(64, 4), 2))
for index, batch in enumerate(batches):
    if paceline.rank() == 1 and index == 10 and not os.path.exists("MARK"):
        open("MARK", "w").close()
        wait_until_kept()  # Without a snapshot, all restart at once.
        os.kill(os.getpid(), 9)
    model(batch).sum().backward()
    if index % 4 == 3:
        optimizer.step()
        optimizer.zero_grad()
"""
)


@pytest.fixture
def history(tmp_path: Path) -> RunHistory:
    """Return the history of a run that has used its only restart to replace a killed worker."""
    document = manifest(["true"], "AllReduce", checkpoint={"everySteps": 5}, runPolicy={"backoffLimit": 1})
    (tmp_path / "manifest.yaml").touch()
    history = RunHistory(Request(tmp_path, "", DistributedTraining.model_validate(document), tmp_path))
    assert "restart 1 of 1" in history.replaced(history.judge([KILLED], lambda _: True), None)
    return history


@pytest.mark.slow
@pytest.mark.parametrize(
    ("last_line", "restarts", "why"),
    [
        ("{}['label']", 2, "KeyError at train.py:4 has occurred 3 times in a row without a newer step"),
        ("raise SystemExit(42)", 0, "The exit code 42 is in runPolicy.failOnExitCodes"),
    ],
    ids=["no progress", "exit code"],
)
def test_bug_is_not_retried_up_to_the_limit(run: Run, last_line: str, restarts: int, why: str) -> None:
    script = f"import torch, torch.distributed as dist\ndist.init_process_group('gloo')\ndist.barrier()\n{last_line}\n"
    policy = {"backoffLimit": 100, "noProgressSeconds": 0.1, "failOnExitCodes": [42]}
    outcome = run(script, strategy="AllReduce", workers=1, runPolicy=policy)
    assert (outcome.code, len(outcome.result["restarts"])) == (1, restarts), outcome.output
    assert why in outcome.result["error"]["explanation"]["message"]


CRASHES_BUT_PROGRESSES = """
import pathlib, random, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
saved = pathlib.Path("MARK")
first = int(saved.read_text()) if saved.exists() else 0
crash_at = first + random.Random(first).randint(10, 30)
for step in range(first, 120):
    assert step < crash_at, "a random crash"
    optimizer.zero_grad()
    model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
    saved.write_text(str(step + 1))
    time.sleep(0.05)
"""
DATA_IS_AWAY = """
import pathlib, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
first = pathlib.Path("MARK")
if not first.exists():
    first.touch()
if time.time() < first.stat().st_mtime + 30:
    open("/data/that/is/away")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "seconds"),
    [(CRASHES_BUT_PROGRESSES, 1), (DATA_IS_AWAY, 60)],
    ids=["progresses", "data is away"],
)
def test_fault_is_retried_until_the_training_succeeds(run: Run, tmp_path, script, seconds) -> None:
    policy = {"backoffLimit": 100, "noProgressSeconds": seconds}
    script = script.replace("MARK", str(tmp_path / "mark"))
    outcome = run(script, strategy="AllReduce", workers=1, runPolicy=policy)
    assert outcome.code == 0, outcome.output
    assert len(outcome.result["restarts"]) >= 3


def test_fallback_to_full_restart_is_uncounted_only_once(history: RunHistory) -> None:
    verdict = history.judge([LOST_A_PEER])
    assert verdict.action is Action.RESTART
    assert "not counted as a restart" in history.prepare_restart(verdict)
    assert history.judge([LOST_A_PEER]).action is Action.FAIL


@pytest.mark.parametrize("end", [KILLED, ABORTED], ids=["killed", "aborted"])
def test_second_crash_counts_against_backoff_limit(history: RunHistory, end) -> None:
    assert history.judge([end]).action is Action.FAIL


def test_late_peer_timeout_counts_against_backoff_limit(history: RunHistory) -> None:
    history.began -= 24 * 3600
    assert history.judge([LOST_A_PEER]).action is Action.FAIL


def test_secondary_failure_counts_only_for_a_replacement(history: RunHistory) -> None:
    lost = of_exit("worker-0", 1, {"kind": "PlaceTaken", "victim": True})
    assert "not counted as a restart" in history.replaced(history.judge([lost], lambda _: True), None)
    assert history.judge([replace(lost, is_replacement=True)], lambda _: True).counts


@pytest.mark.slow
def test_accumulating_script_survives_a_kill_with_limit_1(run: Run, tmp_path: Path) -> None:
    script = edited(ACCUMULATES, {"MARK": str(tmp_path / "killed")})
    outcome = run(script, strategy="AllReduce", checkpoint={"everySteps": 1}, runPolicy={"backoffLimit": 1})
    assert outcome.code == 0, outcome.output
    assert not outcome.result["restarts"][-1]["alone"]
    assert outcome.result["version"] == 4


def test_start_of_a_later_attempt_counts_as_restart(history: RunHistory, monkeypatch: pytest.MonkeyPatch) -> None:
    real = {name: getattr(time, name)() for name in ("time", "monotonic")}
    elapsed = [0.0]
    for name, began in real.items():
        monkeypatch.setattr(time, name, lambda began=began: began + elapsed[0])

    def train(seconds: int) -> dict:
        """Start for 20 s, make a step a second from step 0, and take 10 s to end."""
        elapsed[0] += 20 + seconds
        progress = {"origin": "StartedOver", "resumed_from": 0, "step": seconds + 1, "seconds": seconds}
        history.events.book(status := {"version": seconds + 1, "progress": progress})
        elapsed[0] += 10
        return status

    history.prepare_restart(history.judge([LOST_A_PEER]), None, train(100))
    train(400)
    goodput = history.events.stop()
    assert goodput.lost == pytest.approx({"startup": 20, "restart": 30, "rework": 100, "shutdown": 10}, abs=1)
    assert (goodput.productive, goodput.attempts, goodput.repeated_steps) == (400, 2, 101)
