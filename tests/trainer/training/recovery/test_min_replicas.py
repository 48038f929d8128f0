"""With `workers.minReplicas`, rounds continue without a lost worker, and each step counts once."""

import os
import signal
import subprocess
from pathlib import Path

import pytest
import yaml

from paceline.training.control.membership import Membership
from paceline.training.model import state_values
from tests.support import checkpoint_folder
from tests.support.runs import Outcome, command, environment, eventually
from tests.support.script_edits import edited
from tests.support.trainer.min_replicas import (
    BATCHES,
    SCRIPT,
    WORKERS,
    applied,
    asked,
    every_sample_once,
    hold_replacements,
    output,
    release_replacements,
    seen,
    wait_until_dropped,
)
from tests.support.trainer.restarts import ended, process_of, started


def kill(folder: Path, runner: "subprocess.Popen[str]", worker: int, step: int) -> None:
    """Kill a worker once it has begun this step."""
    eventually(lambda: len(seen(folder, worker)) >= step)
    pid = process_of(runner.pid, f"worker-{worker}")
    assert pid is not None
    os.kill(pid, signal.SIGKILL)


def wait_for_steps(folder: Path, worker: int, count: int) -> None:
    target = len(seen(folder, worker)) + count
    eventually(lambda: len(seen(folder, worker)) >= target)


@pytest.mark.slow
@pytest.mark.parametrize(
    "victims", [pytest.param((1,), marks=pytest.mark.sweep), (0,), pytest.param((2, 0), marks=pytest.mark.sweep)]
)
def test_rounds_continue_without_a_lost_worker(tmp_path: Path, victims: tuple[int, ...]) -> None:
    epochs = 6 * len(victims)  # With these slow steps, enough to outlast replacements that start slowly.
    runner = started(tmp_path, asked(), edited(SCRIPT, {"else 0.08": "else 0.25"}), EPOCHS=str(epochs))
    for number, victim in enumerate(victims):
        hold_replacements(tmp_path)
        kill(tmp_path, runner, victim, 8 + 25 * number)
        wait_until_dropped(tmp_path, victim)
        wait_for_steps(tmp_path, (victim + 1) % WORKERS, 6)
        release_replacements(tmp_path)
        eventually(lambda: "rejoined at step" in output(tmp_path).partition(f"worker-{victim}: the")[2])  # noqa: B023
    (tmp_path / "seen-enough").touch()
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert [(restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]] == [
        (f"worker-{v}", True) for v in victims
    ]
    counted = applied(tmp_path / "run")
    every_sample_once(tmp_path, counted, epochs)
    in_each = [sum(e.version == version for e in counted) for version in range(1, counted[-1].version + 1)]
    assert in_each[0] == WORKERS
    assert in_each.count(WORKERS - 1) >= 5, "rounds without it"
    assert outcome.result["version"] == len(in_each)


GATHERS = SCRIPT + "    print(epoch, paceline.mean(float(step)))\n"


@pytest.mark.slow
def test_lagging_replacement_catches_up_during_mean(tmp_path: Path) -> None:
    runner = started(tmp_path, asked(), GATHERS)
    hold_replacements(tmp_path)
    kill(tmp_path, runner, 1, 4)
    eventually(lambda: len(seen(tmp_path, 0)) >= BATCHES)
    release_replacements(tmp_path)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    counted = applied(tmp_path / "run")
    every_sample_once(tmp_path, counted)
    assert [restart["alone"] for restart in outcome.result["restarts"]] == [True]
    in_each = [sum(e.version == version for e in counted) for version in range(1, counted[-1].version + 1)]
    assert in_each[-BATCHES:] == [WORKERS] * BATCHES, "after the first values all are together again"


@pytest.mark.slow
def test_resume_from_checkpoint_saved_without_a_worker(tmp_path: Path) -> None:
    runner = started(tmp_path, asked(everySteps=5), SCRIPT)
    hold_replacements(tmp_path)
    try:
        kill(tmp_path, runner, 1, 8)
        wait_until_dropped(tmp_path, 1)
        wait_for_steps(tmp_path, 0, 12)
    finally:
        runner.kill()  # as in a power cut: nothing is saved now
        runner.wait()
    newest = checkpoint_folder.complete(tmp_path / "run/checkpoints")[0]
    state = state_values.decode((newest / "worker-1.state").read_bytes())
    (reached,), version = state["reached"], int(newest.name[5:])
    assert 5 <= reached < version, "it is saved where it was lost, and the others further on"
    before = applied(tmp_path / "run", until=version)  # of later updates one shard may have made one more
    assert max(e.step for e in before if e.worker == 1) == reached
    again = [*command(tmp_path / "training.yaml", tmp_path / "again"), "--resume", str(tmp_path / "run")]
    variables = environment() | {"SEEN": str(tmp_path / "seen")}
    done = subprocess.run(again, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    every_sample_once(tmp_path, [*before, *applied(tmp_path / "again")])
    other = asked(everySteps=5)
    other["spec"]["workers"] |= {"replicas": 2, "minReplicas": 1}
    (tmp_path / "training.yaml").write_text(yaml.safe_dump(other))
    again[again.index("--run-dir") + 1] = str(tmp_path / "other")
    refused = subprocess.run(
        again, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=100, check=False
    )
    assert refused.returncode == 1
    assert (
        "of which worker-1 has steps to replay, because a worker or a server was lost"
        in refused.stdout + refused.stderr
    )


@pytest.mark.slow
def test_workers_wait_below_min_replicas(tmp_path: Path) -> None:
    def weights(folder: Path, kills: bool) -> Outcome:
        folder.mkdir()
        runner = started(folder, asked(least=3), SCRIPT, EPOCHS="3")
        if kills:
            kill(folder, runner, 1, 8)
        outcome = ended(runner, folder)
        assert outcome.code == 0, outcome.output
        return outcome

    expected, outcome = weights(tmp_path / "undisturbed", kills=False), weights(tmp_path / "killed", kills=True)
    assert outcome.result["weights_sha256"] == expected.result["weights_sha256"]
    assert "continue without it until" not in outcome.output
    assert outcome.result["version"] == 3 * BATCHES


def test_lost_workers_are_dropped_down_to_min_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [1000.0]
    monkeypatch.setattr("paceline.training.control.membership.time.monotonic", lambda: now[0])
    membership = Membership(4, 600, replaced=True, grace=2.0)
    for worker in range(4):
        membership.connected(worker, 1)
    for worker in (1, 2):
        membership.disconnected(worker)
    now[0] += 3
    assert sorted(membership.overdue()) == [1, 2]
    assert membership.drop_lost(3, 60) == [], "for a minute another is waited for"
    now[0] += 60
    assert membership.drop_lost(3, 60) == [(1, 1)], "three are left, and with two they would not continue"
    assert membership.not_waited_for() == {1}
    now[0] += 600
    assert membership.not_replaced() == [2], "who is waited for too long ends the training"
    membership.connected(1, 2)
    assert membership.drop_lost(3, 60) == [(2, 1)]
    membership.connected(2, 2)
    assert membership.not_waited_for() == set()
