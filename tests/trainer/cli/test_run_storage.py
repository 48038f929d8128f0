"""`paceline run --storage`: checkpoints without YAML, where the script can have them."""

import pytest

pytestmark = pytest.mark.slow
SCRIPT = """
import os, pathlib, signal, time, torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
{setup}
for step in steps:
    model(torch.ones(1)).sum().backward()
    optimizer.step()
    if step == 3 and os.environ["RANK"] == "1" and not os.path.exists("killed"):
        while SAVES and not any(pathlib.Path("saved").glob("test/step-*/checkpoint.json")):
            time.sleep(0.05)  # The kill would abandon the only checkpoint of this short run.
        pathlib.Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
"""
DISTRIBUTED = """
import paceline
SAVES = True
model, optimizer = paceline.distribute(model, optimizer)
batches = paceline.shard(torch.utils.data.DataLoader(range(12)))
steps = (step for step, _ in paceline.steps(batches, 6))
"""
DDP = """
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(model)
steps = range(6)
SAVES = False
"""


def test_storage_gets_the_checkpoints(run, tmp_path):
    script = SCRIPT.format(setup=DISTRIBUTED)
    outcome = run(script, "--storage", "saved", "--checkpoint-every", "2", strategy="AllReduce")
    assert outcome.code == 0, outcome.output
    assert (tmp_path / "killed").exists()
    assert list(tmp_path.glob("saved/test/step-*/checkpoint.json"))


def test_ddp_script_trains_and_restarts_without_checkpoints(run, tmp_path):
    outcome = run(SCRIPT.format(setup=DDP), "--storage", "saved", strategy="AllReduce")
    assert outcome.code == 0, outcome.output
    assert (tmp_path / "killed").exists()
    assert "warning: Paceline saves no checkpoints of a model that torch.distributed trains" in outcome.output
    assert not list(tmp_path.glob("saved/test/step-*"))
