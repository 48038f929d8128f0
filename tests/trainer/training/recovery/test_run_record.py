"""A resumed run states how it differs from the run that saved its checkpoint."""

import pytest

from paceline.training.recovery.run_record import RunRecord, differences
from tests.support.script_edits import edited

SCRIPT = """
import copy, torch, paceline
torch.manual_seed(SIZE)
model = torch.nn.Sequential(torch.nn.Linear(2, 2).requires_grad_(False), torch.nn.Linear(2, 1))
model, optimizer = paceline.distribute(model, torch.optim.SGD(model[1].parameters()))
paceline.state(average_SIZE=copy.deepcopy(model))
batches = paceline.shard(torch.utils.data.DataLoader(torch.randn(8 * SIZE, 2), 2))
for epoch in paceline.epochs(batches, 2 * SIZE):
    if epoch == 0:
        second = torch.nn.Linear(1, 1)
        paceline.distribute(second, torch.optim.SGD(second.parameters()))
    for x in batches:
        model(x).sum().backward()
        optimizer.step()
"""
STATED = [
    "2 optimizers, but the script has distributed 1",
    "a state for average_1, which was not passed",
    "no state for average_2",
    "workers was 1 and is 2",
    "gradients.maxNorm was unset and is 3.0",
    "other frozen weights, such as 0.weight",
    "had 8 samples and has 16",
    "global batch was 2 and is 4",
    "had 2 epochs and has 4 epochs",
]


@pytest.mark.slow
def test_summary_states_each_difference(run):
    first = run(edited(SCRIPT, {"SIZE": "1"}), strategy="AllReduce", workers=1, checkpoint={"everySteps": 6})
    assert "would restart all workers, because the registered object average_1" in first.output
    options = {"strategy": "AllReduce", "gradients": {"maxNorm": 3.0}}
    resumed = run(edited(SCRIPT, {"SIZE": "2"}), "--resume", str(first.folder), **options)
    assert resumed.code == 0, resumed.output
    warnings = "\n".join(resumed.result["warnings"])
    assert [each for each in STATED if each not in warnings] == []


def test_equal_or_unrecorded_settings_are_not_reported_as_differences():
    now = RunRecord(workers=2, objects=["best"], frozen={"base": 1}, samples={0: 8}, budget="3 epochs")
    of_another_mesh = RunRecord(workers=2, objects=["best"], frozen={"base": 2}, frozen_layout="(2, 1)")
    for saved in (now, RunRecord.from_stored(None), of_another_mesh):
        assert list(differences(saved, now)) == []


def test_longer_completed_loop_is_reported_as_a_difference():
    saved, now = (RunRecord(workers=1, earlier_budgets={0: f"{count} steps"}, budget="4 steps") for count in (8, 16))
    (difference,) = differences(saved, now)
    assert difference.startswith("a completed loop had 8 steps and has 16 steps")
