"""`parameterServer.replication`: a server is killed, all go on from where the training was, and each update is made once."""

import os
import random
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from paceline.backends.parameter_server.server.sequencer import read_arrivals
from paceline.checkpoint.storage import checkpoint_folder
from tests.support.runs import Outcome, Reference, eventually, manifest
from tests.support.seeds import chosen_seed
from tests.support.trainer.checkpoints import SCRIPT, STEPS
from tests.support.trainer.replaced_worker import ADAM, BASE, DISTRIBUTE, LOOP, SCRIPTS
from tests.support.trainer.restarts import ended, killed_when, process_of, started, steps_of

KILLS = int(os.environ.get("PACELINE_KILL_STEPS", "1"))  # of each server; `make sweep` has more
SERVERS = 3
PLAIN = SCRIPT.replace(", num_workers=1", "")  # BatchNorm, Dropout, Adam and two schedulers
SLOW = PLAIN.replace("    optimizer.zero_grad()", "    optimizer.zero_grad(); time.sleep(0.02)")
NEVER = 1000  # steps until an ordinary checkpoint


def asked(every: int = NEVER, servers: int = SERVERS, **more: Any) -> dict[str, Any]:
    made = manifest(["python", "train.py"], workers=2, servers=servers, checkpoint={"everySteps": every}, **more)
    made["spec"]["parameterServer"]["replication"] = 1
    return made


@pytest.fixture(scope="module")
def undisturbed(reference: Reference) -> Outcome:
    return reference(manifest(["python", "train.py"], checkpoint={"everySteps": NEVER}), PLAIN)


def versions(folder: Path, server: int, pair: int = 0) -> list[int]:
    """The updates that a server was told to make, in order."""
    name = f"arrivals-ps-{server}{f'.{pair}' if pair else ''}.csv"
    found = [e.version for e in read_arrivals(folder / name) if e.kind == "apply"]
    return sorted(set(found))


def demand_each_once(folder: Path, lost: int, seen: int) -> int:
    """No update that a worker has seen is lost, and none is made twice; gives the step that all went on from."""
    newest = checkpoint_folder.complete(folder / "run/checkpoints")[0]
    step = int(newest.name.partition("-")[2])
    left = [server for server in range(SERVERS) if server != lost]
    ordered = max(versions(folder / "run/attempt-1", server)[-1] for server in left)
    assert seen <= step, "seen by a worker before the server was lost"
    assert step in (ordered, ordered - 1), "all but the update under way"
    assert versions(folder / "run", 0) == list(range(step + 1, STEPS + 1))
    return step


@pytest.mark.slow
@pytest.mark.scalable
@pytest.mark.timeout(240 + 60 * KILLS)
@pytest.mark.parametrize("lost", range(SERVERS))
@pytest.mark.sweep_except("0")
def test_whichever_server_is_killed_no_update_is_lost(tmp_path: Path, undisturbed: Outcome, lost: int) -> None:
    seed = chosen_seed()
    print(f"seed {seed}")
    chance = random.Random(seed)
    steps = range(2, STEPS - 3)
    for step in chance.sample(steps, min(KILLS, len(steps))):
        print(f"killed around step {step}: ps-{lost}")
        folder = tmp_path / str(step)
        folder.mkdir()
        runner = started(folder, asked(), SLOW)
        at_kill = list[int]()
        killed_when(runner, f"ps-{lost}", lambda: _counts(folder, at_kill, step))  # noqa: B023 - of this round
        outcome = ended(runner, folder)
        assert outcome.code == 0, outcome.output
        assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
        ((replica, alone),) = [(it["replica"], it["alone"]) for it in outcome.result["restarts"]]
        assert (replica, alone) == (f"ps-{lost}", False)
        saved = demand_each_once(folder, lost, at_kill[-1])
        assert f"step {saved} is saved, including the shard of ps-{lost}" in outcome.output
        assert f"All processes restart from the checkpoint of step {saved}" in outcome.output


def _counts(folder: Path, seen: list[int], step: int) -> bool:
    seen.append(steps_of(folder))
    return seen[-1] >= step


@pytest.mark.slow
@pytest.mark.sweep
def test_who_holds_the_only_copy_and_is_told_to_end_before_the_others_stays_until_it_is_saved(
    tmp_path: Path, undisturbed: Outcome
) -> None:
    runner = started(tmp_path, asked(), SLOW)
    eventually(lambda: steps_of(tmp_path) >= 8 or runner.poll() is not None)
    kill(runner, "ps-1")
    kill(runner, "ps-2", signal.SIGTERM)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    saved = demand_each_once(tmp_path, 1, 7)
    assert f"All processes restart from the checkpoint of step {saved}" in outcome.output


@pytest.mark.slow
@pytest.mark.sweep
def test_two_servers_that_are_lost_at_once_cost_what_the_newest_checkpoint_does_not_have(
    tmp_path: Path, undisturbed: Outcome
) -> None:
    runner = started(tmp_path, asked(every=10), SLOW)
    newest = tmp_path / "run/checkpoints/step-000000010/checkpoint.json"
    eventually(lambda: newest.exists() or runner.poll() is not None)
    for name in ("ps-1", "ps-2"):
        kill(runner, name)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    assert [it["step"] for it in outcome.result["restarts"]] in ([10], [20]), outcome.output
    assert "and the updates since the newest checkpoint are lost: " in outcome.output


@pytest.mark.slow
@pytest.mark.sweep
def test_servers_that_are_lost_one_after_another(tmp_path: Path, undisturbed: Outcome) -> None:
    runner = started(tmp_path, asked(), SLOW)
    for attempt, name in enumerate(("ps-1", "ps-0", "ps-2"), start=1):
        log = tmp_path / "run/arrivals-ps-2.csv"
        eventually(lambda: runner.poll() is not None or (log.exists() and _applies(log) >= 3))  # noqa: B023
        assert (tmp_path / f"run/attempt-{attempt - 1}").exists() == (attempt > 1)
        kill(runner, name)
        eventually(lambda: runner.poll() is not None or (tmp_path / f"run/attempt-{attempt}").exists())  # noqa: B023
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    steps = [it["step"] for it in outcome.result["restarts"]]
    assert len(steps) == 3, outcome.output
    assert steps == sorted(set(steps))


@pytest.mark.slow
@pytest.mark.sweep
def test_a_worker_that_was_replaced_and_then_a_server(tmp_path: Path, undisturbed: Outcome) -> None:
    runner = started(tmp_path, asked(), SLOW.replace("0.02", "0.1"))
    killed_when(runner, "worker-1", lambda: steps_of(tmp_path, 1) >= 4)
    eventually(lambda: runner.poll() is not None or "rejoined at step" in (tmp_path / "output").read_text())
    before = steps_of(tmp_path)
    killed_when(runner, "ps-1", lambda: steps_of(tmp_path) >= before + 3)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    assert [it["replica"] for it in outcome.result["restarts"]] == ["worker-1", "ps-1"]
    assert outcome.result["restarts"][1]["step"] >= before


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("lost", [0, 2])
def test_servers_that_nobody_tells_to_end_save_by_themselves(tmp_path: Path, undisturbed: Outcome, lost: int) -> None:
    runner = started(tmp_path, asked(), SLOW)
    eventually(lambda: runner.poll() is not None or steps_of(tmp_path) >= 8)
    before, victim = steps_of(tmp_path), process_of(runner.pid, f"ps-{lost}")
    assert victim is not None
    runner.send_signal(signal.SIGSTOP)  # it would tell the others at once
    os.kill(victim, signal.SIGKILL)
    try:
        eventually(lambda: bool(checkpoint_folder.complete(tmp_path / "run/checkpoints")))
    finally:
        runner.send_signal(signal.SIGCONT)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    (restart,) = outcome.result["restarts"]
    assert restart["step"] >= before
    assert demand_each_once(tmp_path, lost, before) == restart["step"]


MEANS = SLOW.replace("        step += 1\n", "        step += 1\n        paceline.mean(loss.item())\n")


@pytest.mark.slow
@pytest.mark.sweep
def test_where_steps_cannot_be_repeated_all_go_on_from_the_newest_checkpoint_and_are_told_why(
    tmp_path: Path, undisturbed: Outcome
) -> None:
    runner = started(tmp_path, asked(every=8), MEANS)
    killed_when(runner, "ps-1", lambda: steps_of(tmp_path) >= 14)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    assert [it["step"] for it in outcome.result["restarts"]] == [8]
    assert "the script makes collective calls" in outcome.output


BY_DATA = "loss * (float('nan') if x.sum() > 2 and paceline.rank() == 0 else 1)"
AGAIN = """optimizer.step()
        optimizer.zero_grad(); nn.functional.mse_loss(model(x), y).backward(); optimizer.step()"""
KINDS = {kind: script for kind, (script, _) in SCRIPTS.items()} | {
    "several steps with one batch": BASE + ADAM + DISTRIBUTE + LOOP.replace("optimizer.step()", AGAIN),
    "a gradient that is not finite": BASE
    + ADAM
    + DISTRIBUTE
    + LOOP.replace("loss.backward()", f"({BY_DATA}).backward()"),
}
# What is said where workers of such a script cannot repeat steps.
REFUSED = {
    "its own scheduler and average": "keeps averages of weights",
    "a mean over all workers": "makes collective calls",
    "batches of its own": "has no snapshot to resume from",
    "several steps with one batch": "makes several steps with one batch",
    "two models by turns": "between two optimizers' updates",  # by chance: else it is saved
}


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("kind", KINDS)
def test_scripts_whose_server_is_killed(tmp_path: Path, kind: str) -> None:
    seed = chosen_seed()
    chance = random.Random(f"{seed} {kind}")
    lost, number = chance.randrange(SERVERS), chance.choice((4, 7))  # Both are between two checkpoints.
    print(f"seed {seed}: ps-{lost} in update {number}")
    outcomes = []
    for name in ("undisturbed", "killed"):
        folder = tmp_path / name
        folder.mkdir()
        runner = started(folder, asked(every=6, gradients={"maxNorm": 0.5}), KINDS[kind])
        log = folder / f"run/arrivals-ps-{(lost + 1) % SERVERS}.csv"
        if name == "killed":
            killed_when(runner, f"ps-{lost}", lambda: log.exists() and _applies(log) >= 2 * number)  # noqa: B023
        outcomes.append(ended(runner, folder))
        assert outcomes[-1].code == 0, outcomes[-1].output
    undisturbed, outcome = outcomes
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    (restart,) = outcome.result["restarts"]
    step = restart["step"] or 0
    if step % 6:
        assert f"step {step} is saved, including the shard of ps-{lost}" in outcome.output
    elif kind in REFUSED:
        assert REFUSED[kind] in outcome.output
    else:
        assert step >= number, "it was killed just at a checkpoint, which holds every update"


def _applies(log: Path) -> int:
    return log.read_text().count("apply,")


def kill(runner: "subprocess.Popen[str]", name: str, by: signal.Signals = signal.SIGKILL) -> None:
    pid = process_of(runner.pid, name)
    assert pid is not None
    os.kill(pid, by)
