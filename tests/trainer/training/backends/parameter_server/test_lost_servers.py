"""With `parameterServer.replication`, training resumes after a server loss and applies each update once."""

import os
import random
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from paceline.training.backends.parameter_server.server.sequencer import read_arrivals
from tests.support import checkpoint_folder
from tests.support.runs import Outcome, Reference, eventually, manifest
from tests.support.script_edits import edited
from tests.support.seeds import chosen_seed
from tests.support.trainer.checkpoints import SCRIPT, STEPS, to_the_end
from tests.support.trainer.replaced_worker import ADAM, BASE, DISTRIBUTE, LOOP, SCRIPTS
from tests.support.trainer.restarts import ended, held_after, killed_when, process_of, release, started, steps_of

KILLS = int(os.environ.get("PACELINE_KILL_STEPS", "1"))  # Kills per server; `make sweep` has more.
SERVERS = 3
PLAIN = edited(SCRIPT, {", num_workers=1": ""})  # BatchNorm, Dropout, Adam and two schedulers
SLOW = edited(PLAIN, {"    optimizer.zero_grad()": "    optimizer.zero_grad(); time.sleep(0.02)"})
NEVER = 1000  # steps until an ordinary checkpoint


def replicated_manifest(every: int = NEVER, servers: int = SERVERS, **more: Any) -> dict[str, Any]:
    document = manifest(["python", "train.py"], workers=2, servers=servers, checkpoint={"everySteps": every}, **more)
    document["spec"]["parameterServer"]["replication"] = 1
    return document


@pytest.fixture(scope="module")
def undisturbed(reference: Reference) -> Outcome:
    return to_the_end(reference)


def versions(folder: Path, server: int, pair: int = 0) -> list[int]:
    """Return the versions that a server applied, in order."""
    name = f"arrivals-ps-{server}{f'.{pair}' if pair else ''}.csv"
    found = [e.version for e in read_arrivals(folder / name) if e.kind == "apply"]
    return sorted(set(found))


def check_each_update_once(folder: Path, lost: int, seen: int) -> int:
    """Check that no update was lost or repeated, and return the step that the training resumed from."""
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
def test_killed_server_loses_no_update(tmp_path: Path, undisturbed: Outcome, lost: int) -> None:
    seed = chosen_seed()
    print(f"seed {seed}")
    rng = random.Random(seed)
    steps = range(2, STEPS - 3)
    for step in rng.sample(steps, min(KILLS, len(steps))):
        print(f"killed around step {step}: ps-{lost}")
        folder = tmp_path / str(step)
        folder.mkdir()
        runner = started(folder, replicated_manifest(), held_after(step + 2, SLOW))
        at_kill = list[int]()
        killed_when(runner, f"ps-{lost}", lambda: _counts(folder, at_kill, step))  # noqa: B023 - called within this iteration
        release(folder)
        outcome = ended(runner, folder)
        assert outcome.code == 0, outcome.output
        assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
        ((replica, alone),) = [(restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]]
        assert (replica, alone) == (f"ps-{lost}", False)
        saved = check_each_update_once(folder, lost, at_kill[-1])
        assert f"step {saved} is saved, including the shard of ps-{lost}" in outcome.output
        assert f"All processes restart from the checkpoint of step {saved}" in outcome.output


def _counts(folder: Path, seen: list[int], step: int) -> bool:
    seen.append(steps_of(folder))
    return seen[-1] >= step


@pytest.mark.slow
def test_terminating_replica_holder_saves_before_exit(tmp_path: Path, undisturbed: Outcome) -> None:
    runner = started(tmp_path, replicated_manifest(), SLOW)
    eventually(lambda: steps_of(tmp_path) >= 8 or runner.poll() is not None)
    kill(runner, "ps-1")
    kill(runner, "ps-2", signal.SIGTERM)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    saved = check_each_update_once(tmp_path, 1, 7)
    assert f"All processes restart from the checkpoint of step {saved}" in outcome.output


@pytest.mark.slow
def test_losing_two_servers_falls_back_to_checkpoint(tmp_path: Path, undisturbed: Outcome) -> None:
    runner = started(tmp_path, replicated_manifest(every=10), SLOW)
    newest = tmp_path / "run/checkpoints/step-000000010/checkpoint.json"
    eventually(lambda: newest.exists() or runner.poll() is not None)
    for name in ("ps-1", "ps-2"):
        kill(runner, name)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    assert [restart["step"] for restart in outcome.result["restarts"]] in ([10], [20]), outcome.output
    assert "and the updates since the newest checkpoint are lost: " in outcome.output


@pytest.mark.slow
def test_successive_server_losses_resume_exactly(tmp_path: Path, undisturbed: Outcome) -> None:
    runner = started(tmp_path, replicated_manifest(), SLOW)
    for attempt, name in enumerate(("ps-1", "ps-0", "ps-2"), start=1):
        log = tmp_path / "run/arrivals-ps-2.csv"
        eventually(lambda: runner.poll() is not None or (log.exists() and _applies(log) >= 3))  # noqa: B023
        assert (tmp_path / f"run/attempt-{attempt - 1}").exists() == (attempt > 1)
        kill(runner, name)
        eventually(lambda: runner.poll() is not None or (tmp_path / f"run/attempt-{attempt}").exists())  # noqa: B023
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    steps = [restart["step"] for restart in outcome.result["restarts"]]
    assert len(steps) == 3, outcome.output
    assert steps == sorted(set(steps))


@pytest.mark.slow
def test_server_loss_after_worker_replacement_resumes_exactly(tmp_path: Path, undisturbed: Outcome) -> None:
    runner = started(tmp_path, replicated_manifest(), edited(SLOW, {"0.02": "0.1"}))
    killed_when(runner, "worker-1", lambda: steps_of(tmp_path, 1) >= 4)
    eventually(lambda: runner.poll() is not None or "rejoined at step" in (tmp_path / "output").read_text())
    before = steps_of(tmp_path)
    killed_when(runner, "ps-1", lambda: steps_of(tmp_path) >= before + 3)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    assert [restart["replica"] for restart in outcome.result["restarts"]] == ["worker-1", "ps-1"]
    assert outcome.result["restarts"][1]["step"] >= before


@pytest.mark.slow
@pytest.mark.parametrize("lost", [0, 2])
def test_surviving_servers_save_without_launcher(tmp_path: Path, undisturbed: Outcome, lost: int) -> None:
    runner = started(tmp_path, replicated_manifest(), SLOW)
    eventually(lambda: runner.poll() is not None or steps_of(tmp_path) >= 8)
    before, victim = steps_of(tmp_path), process_of(runner.pid, f"ps-{lost}")
    assert victim is not None
    runner.send_signal(signal.SIGSTOP)  # Otherwise the launcher would terminate the other servers at once.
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
    assert check_each_update_once(tmp_path, lost, before) == restart["step"]


MEANS = edited(SLOW, {"        step += 1\n": "        step += 1\n        paceline.mean(loss.item())\n"})


@pytest.mark.slow
def test_unreplayable_script_falls_back_to_checkpoint(tmp_path: Path, undisturbed: Outcome) -> None:
    runner = started(tmp_path, replicated_manifest(every=8), held_after(15, MEANS))
    killed_when(runner, "ps-1", lambda: steps_of(tmp_path) >= 14)
    release(tmp_path)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    assert [restart["step"] for restart in outcome.result["restarts"]] == [8]
    assert "the script makes collective calls" in outcome.output


BY_DATA = "loss * (float('nan') if x.sum() > 2 and paceline.rank() == 0 else 1)"
AGAIN = """optimizer.step()
        optimizer.zero_grad(); nn.functional.mse_loss(model(x), y).backward(); optimizer.step()"""
KINDS = {kind: script for kind, (script, _) in SCRIPTS.items()} | {
    "several steps with one batch": BASE + ADAM + DISTRIBUTE + edited(LOOP, {"optimizer.step()": AGAIN}),
    "a gradient that is not finite": BASE
    + ADAM
    + DISTRIBUTE
    + edited(LOOP, {"loss.backward()": f"({BY_DATA}).backward()"}),
}
TWO_MODELS = KINDS.pop("two models by turns")  # Its outcome depends on the moment of the kill.
# The messages for scripts whose steps cannot be replayed.
REFUSED = {
    "its own scheduler and average": "keeps averages of weights",
    "a mean over all workers": "makes collective calls",
    "batches of its own": "has no snapshot to resume from",
    "several steps with one batch": "makes several steps with one batch",
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_varied_scripts_resume_exactly_after_server_loss(tmp_path: Path, kind: str) -> None:
    seed = chosen_seed()
    rng = random.Random(f"{seed} {kind}")
    lost, number = rng.randrange(SERVERS), rng.choice((4, 7))  # Both are between two checkpoints.
    print(f"seed {seed}: ps-{lost} in update {number}")
    outcomes = []
    for name in ("undisturbed", "killed"):
        folder = tmp_path / name
        folder.mkdir()
        runner = started(folder, replicated_manifest(every=6, gradients={"maxNorm": 0.5}), KINDS[kind])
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


HOLD = """\
        if step == 5 and not os.path.exists(os.environ["SEEN"] + "-released"):
            wait_until_kept()
            open(os.environ["SEEN"] + f"-held-{paceline.rank()}", "w").close()
            while not os.path.exists(os.environ["SEEN"] + "-released"): time.sleep(0.01)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "step", "message"),
    [
        ("drawn", 8, "step 8 is saved, including the shard of ps-1"),
        ("stepped", 6, "between two optimizers' updates"),
    ],
)
def test_server_of_two_models_is_saved_only_after_both_updates(
    tmp_path: Path, reference: Reference, place: str, step: int, message: str
) -> None:
    document = replicated_manifest(every=6, gradients={"maxNorm": 0.5})
    runner = started(tmp_path, document, edited(TWO_MODELS, {f'        dies("{place}")\n': HOLD}))
    awaited = "seen-held-0", "seen-held-1", "run/checkpoints/step-000000006/checkpoint.json"
    killed_when(runner, "ps-1", lambda: all((tmp_path / name).exists() for name in awaited))
    release(tmp_path)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert message in outcome.output
    assert [restart["step"] for restart in outcome.result["restarts"]] == [step]
    assert outcome.result["weights_sha256"] == reference(document, TWO_MODELS).result["weights_sha256"]


def _applies(log: Path) -> int:
    return log.read_text().count("apply,")


def kill(runner: "subprocess.Popen[str]", name: str, by: signal.Signals = signal.SIGKILL) -> None:
    pid = process_of(runner.pid, name)
    assert pid is not None
    os.kill(pid, by)
