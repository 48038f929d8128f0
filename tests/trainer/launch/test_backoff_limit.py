"""In a local run, one lost worker counts once against backoffLimit, whatever follows from it."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from paceline.launch.local.preflight import Request
from paceline.launch.local.restarts import RunHistory
from paceline_core.spec import DistributedTraining
from tests.support.runs import Run, manifest
from tests.support.script_edits import edited
from tests.support.trainer.restarts import KEPT

KILLED = {"replica": "worker-1", "kind": "", "message": "was killed", "victim": False, "restart": True}
LOST_A_PEER = KILLED | {"kind": "PeerLost", "message": "cannot be replaced alone", "victim": True}
ABORTED = KILLED | {"victim": True}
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
    assert "restart 1 of 1" in history.replaced(worker("worker-1", KILLED))
    return history


def worker(name: str, failure: dict[str, Any]) -> Any:
    return SimpleNamespace(name=name, is_worker=True, failure=lambda: failure)


@pytest.mark.slow
@pytest.mark.sweep_except("no progress")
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
@pytest.mark.sweep  # tests/operator/test_repeated_failures.py has both as decisions.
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
    assert history.should_restart_all(LOST_A_PEER)
    assert "not counted as a restart" in history.prepare_restart(LOST_A_PEER, None)
    assert not history.should_restart_all(LOST_A_PEER)


@pytest.mark.parametrize("failure", [KILLED, ABORTED], ids=["killed", "aborted"])
def test_second_crash_counts_against_backoff_limit(history: RunHistory, failure: dict[str, Any]) -> None:
    assert not history.should_restart_all(failure)


def test_late_peer_timeout_counts_against_backoff_limit(history: RunHistory) -> None:
    history.began -= 24 * 3600
    assert not history.should_restart_all(LOST_A_PEER)


def test_secondary_failure_counts_only_for_a_replacement(history: RunHistory) -> None:
    assert "not counted as a restart" in history.replaced(worker("worker-0", LOST_A_PEER))
    assert "restart 2 of" in history.replaced(worker("worker-0", LOST_A_PEER))


@pytest.mark.slow
def test_accumulating_script_survives_a_kill_with_limit_1(run: Run, tmp_path: Path) -> None:
    script = edited(ACCUMULATES, {"MARK": str(tmp_path / "killed")})
    outcome = run(script, strategy="AllReduce", checkpoint={"everySteps": 1}, runPolicy={"backoffLimit": 1})
    assert outcome.code == 0, outcome.output
    assert not outcome.result["restarts"][-1]["alone"]
    assert outcome.result["version"] == 4


def test_start_of_a_later_attempt_counts_as_restart(history: RunHistory) -> None:
    attempt = {"seconds": 1000.0, "productive": 970.0, "lost": {"startup": 20.0, "shutdown": 10.0}}
    history.account({"version": 0, "goodput": attempt})
    lost = history.goodput(attempt)["lost"]
    assert (lost["startup"], lost["restart"], lost["shutdown"]) == (20.0, 30.0, 10.0)
