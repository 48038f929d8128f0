"""With `reduceInPod`, a lost process restarts all, and checkpoints resume with or without the option."""

from pathlib import Path

import pytest
import torch

from paceline.training.checkpoint.snapshot import WorkerSnapshot
from tests.support.runs import Outcome, Reference, Run, manifest
from tests.support.script_edits import edited
from tests.support.trainer.checkpoints import CHECKPOINT, SCRIPT, seen
from tests.support.trainer.pods import final_weights, pods

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
PODS = pods(checkpoint=CHECKPOINT)
# SGD, because Adam would amplify the rounding of the bias before BatchNorm, whose gradient is zero.
TRAIN = edited(SCRIPT, {", num_workers=1": "", "Adam(model.parameters(),": "SGD(model.parameters(), momentum=0.9,"})
DISTURB = """
        if (step, paceline.rank()) == (6, 3) and not os.path.exists("disturbed"):
            import glob, psutil, signal
            while not glob.glob("**/checkpoint.json", recursive=True): time.sleep(0.02)
            os.mkdir("disturbed")
            for process in psutil.Process().parent().children():
                variables = process.environ()
                name = f"{variables.get('PACELINE_ROLE')}-{variables.get('PACELINE_ORDINAL')}"
                if name == "VICTIM" and variables["PACELINE_OUTPUT"] == os.environ["PACELINE_OUTPUT"]:
                    process.send_signal(signal.SIGNAL)
"""


@pytest.fixture(autouse=True)
def _batches_are_logged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SEEN", str(tmp_path / "seen"))


@pytest.fixture
def undisturbed(reference: Reference) -> Outcome:
    return reference(manifest(["python", "train.py"], **PODS), TRAIN)


@pytest.mark.parametrize("victim", ["worker-1", "worker-2", "ps-0"])
@pytest.mark.parametrize("signal", ["SIGKILL", "SIGTERM"])
def test_disturbed_run_ends_with_the_undisturbed_weights(
    run: Run, undisturbed: Outcome, signal: str, victim: str
) -> None:
    count = "        step += 1\n"
    script = edited(TRAIN, {count: count + edited(DISTURB, {"VICTIM": victim, "SIGNAL": signal})})
    outcome = run(script, **PODS)
    torch.testing.assert_close(final_weights(outcome), final_weights(undisturbed), rtol=0, atol=0)
    (restart,) = outcome.result["restarts"]
    assert not restart["alone"]
    # A terminated server exits normally, so the first failure is that of a worker, whose message names it.
    assert victim in restart["message" if (signal, victim) == ("SIGTERM", "ps-0") else "replica"]


@pytest.mark.parametrize(("before", "after"), [(True, False), (False, True)])
def test_checkpoint_resumes_with_the_option_changed(
    run: Run, reference: Reference, tmp_path: Path, before: bool, after: bool
) -> None:
    first = reference(manifest(["python", "train.py"], **pods(reduces=before, checkpoint=CHECKPOINT)), TRAIN)
    saved = first.folder / "checkpoints/step-000000004"
    resumed = run(TRAIN, "--resume", str(saved), **pods(reduces=after, checkpoint=CHECKPOINT))
    torch.testing.assert_close(final_weights(resumed), final_weights(first), rtol=0, atol=1e-6)
    for rank in range(4):
        assert seen(tmp_path, rank) == seen(first.folder.parent, rank)[4:]


SAMPLES = """
import os, time, torch, paceline
model = torch.nn.Linear(1, 1)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), 1e-7))
batches = paceline.shard(torch.utils.data.DataLoader(torch.arange(160.0), 2))
with open(f"{os.environ['SEEN']}-{paceline.rank()}", "w") as seen:
    for epoch in paceline.epochs(batches, 1):
        for x in batches:
            time.sleep(0.02 * (1 + paceline.rank()))
            model(x[:, None]).mean().backward()
            optimizer.step()
            print(*x.tolist(), file=seen)
"""


@pytest.mark.parametrize(("before", "after"), [(True, True), (True, False), (False, True)])
def test_asynchronous_resume_loses_no_sample(
    run: Run, reference: Reference, tmp_path: Path, before: bool, after: bool
) -> None:
    def settings(reduces: bool) -> dict[str, object]:
        servers = {"asynchronous": {"maxStaleness": 1000}}
        return pods("Asynchronous", reduces, parameterServer=servers, checkpoint={"everySteps": 12, "keep": 9})

    first = reference(manifest(["python", "train.py"], **settings(before)), SAMPLES)
    saved = first.folder / "checkpoints/step-000000012"
    resumed = run(SAMPLES, "--resume", str(saved), **settings(after))
    assert resumed.code == 0, resumed.output
    batches = []
    for rank in range(4):
        (steps,) = WorkerSnapshot.decode((saved / f"worker-{rank}.state").read_bytes()).steps
        batches += seen(first.folder.parent, rank)[:steps] + seen(tmp_path, rank)
    samples = " ".join(batches).split()
    assert len(set(samples)) == 160
    assert len(samples) <= 160 + 8, "samples repeat only to fill the last batches"
