"""LocalSteps with several processes per replica, which form one learner with a local leader."""

import csv
import subprocess
import textwrap
from collections import Counter
from pathlib import Path

import pytest
import torch

from paceline.training.model import state_values
from tests.support.runs import Run, command, environment, manifest, write
from tests.support.script_edits import edited
from tests.support.trainer.local_steps import EXACT, local, shared, weights
from tests.support.trainer.restarts import ended, started

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
PLAIN = {"learningRate": 1, "momentum": 0}


@pytest.mark.parametrize(("replicas", "steps"), [(2, 1), (1, 7)])
def test_multiprocess_learners_match_all_reduce(run: Run, replicas: int, steps: int) -> None:
    """With one local step or one learner, LocalSteps is plain data parallelism."""
    settings = local(steps=steps, outer=PLAIN)
    learners = run(EXACT, workers=replicas, processes=2, parameterServer=settings)
    workers = run(EXACT, workers=2 * replicas, strategy="AllReduce")
    assert weights(learners).keys() == weights(workers).keys()
    assert learners.result["weights_sha256"] == workers.result["weights_sha256"]
    with (learners.folder / "arrivals-ps-0.csv").open() as file:
        pushed = {row["worker"] for row in csv.DictReader(file) if row["kind"] != "leave"}
    assert pushed == {str(2 * replica) for replica in range(replicas)}


@pytest.mark.skipif(torch.cuda.device_count() < 2, reason="machine: fewer than two GPUs")
def test_gpu_learner_matches_all_reduce(run: Run) -> None:
    script = 'import torch\ntorch.set_default_device("cuda")\n' + textwrap.dedent(EXACT)
    learner = run(script, workers=1, processes=2, parameterServer=local(steps=7, outer=PLAIN))
    workers = run(script, workers=2, strategy="AllReduce")
    assert learner.code == 0, learner.output
    assert learner.result["weights_sha256"] == workers.result["weights_sha256"]


@pytest.mark.parametrize(("victim", "saves"), [(2, False), (3, False), (2, True), (3, True)])
@pytest.mark.sweep_except("3-True")
def test_lost_learner_restarts_while_others_continue(tmp_path: Path, victim: int, saves: bool) -> None:
    """The learner's processes restart their scripts, or with checkpoints resume after the same exchange."""
    servers = local(steps=10, quorum=1, **({} if saves else {"updates": 30}))
    more = {"checkpoint": {"everySteps": 1000}} if saves else {}
    document = manifest(["python", "train.py"], workers=2, processes=2, parameterServer=servers, **more)
    # A kill from outside could come between a batch's exchange and its line in the file `seen`.
    is_due = f"(seen, paceline.rank()) == (35, {victim}) and not os.path.exists('killed')"
    kill = f"if {is_due}: os.mkdir('killed'); os.kill(os.getpid(), 9)\n        time.sleep"
    runner = started(tmp_path, document, edited(shared(4800, 1 if saves else 100), {"time.sleep": kill}))
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert [(restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]] == [
        (f"worker-{victim}", True)
    ]
    assert outcome.result["version"] >= 12
    assert outcome.result["workers"][1]["loss"] < 3.0
    if saves:
        for worker in range(4):
            batches = (tmp_path / f"seen-{worker}").read_text().splitlines()
            assert len(set(batches)) == 120, "every batch was trained with"
            assert len(batches) <= 131, "what was not exchanged was made again"


@pytest.mark.parametrize(("before", "after"), [((4, 1), (2, 2)), ((2, 2), (4, 1)), ((2, 2), (1, 4))])
def test_resume_with_different_learner_size_loses_no_sample(
    tmp_path: Path, before: tuple[int, int], after: tuple[int, int]
) -> None:
    resume, used = list[str](), Counter[str]()
    script = edited(shared(1600), {"sleep(0.02": "sleep(0.02 + 0.01 * (paceline.rank() // 2)"})
    for number, (replicas, processes) in enumerate((before, after)):
        where = tmp_path / str(number)
        where.mkdir()
        servers, checkpoint = local(steps=5, quorum=1), {"everySteps": 3, "keep": 50}
        document = manifest(
            ["python", "train.py"],
            workers=replicas,
            processes=processes,
            parameterServer=servers,
            checkpoint=checkpoint,
        )
        variables = environment() | {"SEEN": str(where / "seen")}
        arguments = command(write(where, script, document), where / "run", *resume)
        result = subprocess.run(
            arguments, cwd=where, env=variables, capture_output=True, text=True, timeout=120, check=False
        )
        assert result.returncode == 0, result.stdout + result.stderr
        saved = where / "run/checkpoints/step-000000003"
        resume = ["--resume", str(saved)]
        for worker in range(4):
            batches = (where / f"seen-{worker}").read_text().splitlines()
            if number == 0:
                batches = batches[
                    : state_values.decode((saved / f"worker-{worker}.state").read_bytes())["data"][0]["given"]
                ]
            used.update(item for line in batches for item in line.split()[1:])
    assert len(used) == 1600, "none is lost"
    assert used.total() <= 1600 + 40, "none is there twice, but for filling up an uneven rest"


def test_overlapped_learner_run_replays_exactly(run: Run) -> None:
    settings = local(steps=10, quorum=1, overlapSteps=4, encoding="Int8")
    outcome = run(shared(2400), workers=2, processes=2, parameterServer=settings)
    assert outcome.code == 0, outcome.output
    assert outcome.output.count("made 60 steps") == 4
    again = run(shared(2400), "--replay", str(outcome.folder), workers=2, processes=2, parameterServer=settings)
    assert again.code == 0, again.output
    assert again.result["weights_sha256"] == outcome.result["weights_sha256"]


ALIKE = """
import glob, pathlib, time, torch, paceline
torch.manual_seed(1)
model = torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
model, optimizer = paceline.distribute(model, optimizer)
torch.manual_seed(100 + paceline.rank())
for step in range(10_000):
    with paceline.no_sync():
        model(torch.randn(5, 6)).square().mean().backward()
    model(torch.randn(5, 6)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 13:
        sums = [f"{tensor.double().sum():.17g}" for tensor in model.state_dict().values()]
        pathlib.Path(f"sums-{paceline.rank()}").write_text(str(sums))
        pathlib.Path(f"written-{paceline.rank()}").touch()
    if step > 13:
        time.sleep(0.05)
        if paceline.rank() == 3 and len(glob.glob("written-*")) == 4:
            1 / 0
"""


def test_learner_processes_share_weights_mid_round_and_an_error_in_one_fails_the_run(run: Run, tmp_path: Path) -> None:
    outcome = run(ALIKE, workers=2, processes=2, parameterServer=local(steps=10, quorum=1))
    assert outcome.code == 1, outcome.output
    assert outcome.result["error"]["message"] == "ZeroDivisionError: division by zero", outcome.output
    assert outcome.result["error"]["replica"] == "worker-3"
    assert outcome.result["restarts"] == []
    sums = [(tmp_path / f"sums-{rank}").read_text() for rank in range(4)]
    assert sums[0] == sums[1]
    assert sums[2] == sums[3]
    assert sums[0] != sums[2]


def test_killing_one_learner_process_counts_one_restart(run: Run) -> None:
    servers = local(steps=10, quorum=1, updates=30)
    outcome = run(shared(3600, 100), "--kill", "worker-3@1s+2s", workers=2, processes=2, parameterServer=servers)
    assert outcome.code == 0, outcome.output
    assert "worker-3: was killed by --kill. It is replaced (restart 1 of 3); the others continue" in outcome.output
    assert len(outcome.result["restarts"]) == 1
