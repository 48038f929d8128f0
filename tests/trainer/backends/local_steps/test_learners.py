"""Several processes of one replica as one learner, in real runs: with LocalSteps a ring inside, and one voice outside."""

import csv
import subprocess
import textwrap
from collections import Counter
from pathlib import Path

import pytest
import torch

from paceline.model import state_values
from tests.support.runs import Run, command, environment, manifest, write
from tests.support.trainer.local_steps import EXACT, local, shared, weights
from tests.support.trainer.restarts import ended, killed_when, started, steps_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
PLAIN = {"learningRate": 1, "momentum": 0}


@pytest.mark.parametrize(("replicas", "steps"), [(2, 1), (1, 7)])
@pytest.mark.sweep_except("2-1")
def test_learners_make_what_as_many_workers_do(run: Run, replicas: int, steps: int) -> None:
    """Bit for bit where no number is rounded: with one step, or of one learner, it is data parallelism."""
    asked = local(steps=steps, outer=PLAIN)
    learners = run(EXACT, workers=replicas, processes=2, parameterServer=asked)
    workers = run(EXACT, workers=2 * replicas, strategy="AllReduce")
    assert weights(learners).keys() == weights(workers).keys()
    assert learners.result["weights_sha256"] == workers.result["weights_sha256"]
    with (learners.folder / "arrivals-ps-0.csv").open() as file:
        pushed = {row["worker"] for row in csv.DictReader(file) if row["kind"] != "leave"}
    assert pushed == {str(2 * it) for it in range(replicas)}


@pytest.mark.skipif(torch.cuda.device_count() < 2, reason="machine: fewer than two GPUs")
def test_a_learner_on_gpus_makes_what_as_many_workers_do(run: Run) -> None:
    script = 'import torch\ntorch.set_default_device("cuda")\n' + textwrap.dedent(EXACT)
    learner = run(script, workers=1, processes=2, parameterServer=local(steps=7, outer=PLAIN))
    workers = run(script, workers=2, strategy="AllReduce")
    assert learner.code == 0, learner.output
    assert learner.result["weights_sha256"] == workers.result["weights_sha256"]


@pytest.mark.parametrize(("victim", "saves"), [(2, False), (3, False), (2, True), (3, True)])
@pytest.mark.sweep_except("3-True")
def test_a_learner_is_lost_as_a_whole_and_the_others_go_on(tmp_path: Path, victim: int, saves: bool) -> None:
    """Without checkpoints the others begin their scripts anew; with them they go on, both after the same exchange."""
    servers = local(steps=10, quorum=1, **({} if saves else {"updates": 30}))
    more = {"checkpoint": {"everySteps": 1000}} if saves else {}
    asked = manifest(["python", "train.py"], workers=2, processes=2, parameterServer=servers, **more)
    runner = started(tmp_path, asked, shared(4800, 1 if saves else 100))
    killed_when(runner, f"worker-{victim}", lambda: steps_of(tmp_path, victim) >= 35)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert [(it["replica"], it["alone"]) for it in outcome.result["restarts"]] == [(f"worker-{victim}", True)]
    assert outcome.result["version"] >= 12
    assert outcome.result["workers"][1]["loss"] < 3.0
    if saves:
        for worker in range(4):
            made = (tmp_path / f"seen-{worker}").read_text().splitlines()
            assert len(set(made)) == 120, "every batch was trained with"
            assert len(made) <= 131, "what was not exchanged was made again"


@pytest.mark.parametrize(("before", "after"), [((4, 1), (2, 2)), ((2, 2), (4, 1)), ((2, 2), (1, 4))])
@pytest.mark.sweep
def test_other_processes_go_on_as_learners(tmp_path: Path, before: tuple[int, int], after: tuple[int, int]) -> None:
    """From where each process was in the data: each sample is used once, before the checkpoint or after it."""
    resume, used = list[str](), Counter[str]()
    script = shared(1600).replace("sleep(0.02", "sleep(0.02 + 0.01 * (paceline.rank() // 2)")
    for number, (replicas, processes) in enumerate((before, after)):
        where = tmp_path / str(number)
        where.mkdir()
        servers, checkpoint = local(steps=5, quorum=1), {"everySteps": 3, "keep": 50}
        asked = manifest(
            ["python", "train.py"],
            workers=replicas,
            processes=processes,
            parameterServer=servers,
            checkpoint=checkpoint,
        )
        told = environment() | {"SEEN": str(where / "seen")}
        whole = command(write(where, script, asked), where / "run", *resume)
        done = subprocess.run(whole, cwd=where, env=told, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        saved = where / "run/checkpoints/step-000000003"
        resume = ["--resume", str(saved)]
        for worker in range(4):
            made = (where / f"seen-{worker}").read_text().splitlines()
            if number == 0:
                made = made[: state_values.decode((saved / f"worker-{worker}.state").read_bytes())["data"][0]["given"]]
            used.update(item for line in made for item in line.split()[1:])
    assert len(used) == 1600, "none is lost"
    assert used.total() <= 1600 + 40, "none is there twice, but for filling up an uneven rest"


def test_an_error_of_one_process_ends_the_run(run: Run) -> None:
    script = shared(2400).replace("loss.backward()", "loss.backward(); 1 / (seen != 15 or paceline.rank() != 3)")
    outcome = run(script, workers=2, processes=2, parameterServer=local(steps=10, quorum=1))
    assert outcome.code == 1, outcome.output
    assert outcome.result["error"]["message"] == "ZeroDivisionError: division by zero", outcome.output
    assert outcome.result["error"]["replica"] == "worker-3"
    assert outcome.result["restarts"] == []


@pytest.mark.sweep
def test_a_learner_goes_on_while_its_change_travels(run: Run) -> None:
    asked = local(steps=10, quorum=1, overlapSteps=4, encoding="Int8")
    outcome = run(shared(2400), workers=2, processes=2, parameterServer=asked)
    assert outcome.code == 0, outcome.output
    assert outcome.output.count("made 60 steps") == 4
    again = run(shared(2400), "--replay", str(outcome.folder), workers=2, processes=2, parameterServer=asked)
    assert again.code == 0, again.output
    assert again.result["weights_sha256"] == outcome.result["weights_sha256"]


ALIKE = """
import torch, paceline
torch.manual_seed(1)
model = torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
model, optimizer = paceline.distribute(model, optimizer)
torch.manual_seed(100 + paceline.rank())
for step in range(17):
    with paceline.no_sync():
        model(torch.randn(5, 6)).square().mean().backward()
    model(torch.randn(5, 6)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 13:
        print("SUM", [f"{it.double().sum():.17g}" for it in model.state_dict().values()], flush=True)
"""


def test_all_processes_of_a_learner_hold_the_same_in_the_middle_of_a_round(run: Run) -> None:
    outcome = run(ALIKE, workers=2, processes=2, parameterServer=local(steps=10))
    assert outcome.code == 0, outcome.output
    sums = [
        (outcome.folder / f"logs/worker-{it}.log").read_text().partition("SUM")[2].splitlines()[0] for it in range(4)
    ]
    assert sums[0] == sums[1]
    assert sums[2] == sums[3]
    assert sums[0] != sums[2]


@pytest.mark.sweep
def test_a_kill_that_is_asked_for_is_of_one_process(run: Run) -> None:
    servers = local(steps=10, quorum=1, updates=30)
    outcome = run(shared(3600, 100), "--kill", "worker-3@1s+2s", workers=2, processes=2, parameterServer=servers)
    assert outcome.code == 0, outcome.output
    assert "worker-3: was killed by --kill. It is replaced (restart 1 of 3); the others continue" in outcome.output
    assert len(outcome.result["restarts"]) == 1
