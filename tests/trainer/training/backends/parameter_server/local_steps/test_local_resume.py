"""With local steps, checkpoints hold each worker's optimizer state, and a script ends its loop with the merged model."""

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from paceline.training.backends.parameter_server.local_steps import rounds
from paceline.training.checkpoint.snapshot import WorkerSnapshot, merge
from paceline.training.model import state_values
from tests.support.runs import Run
from tests.support.script_edits import edited
from tests.support.trainer.local_steps import local, weights

SCRIPT = """
import time, torch, paceline
from safetensors.torch import save_file
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
batches = paceline.shard(torch.utils.data.DataLoader(torch.randn(88, 4), 4, shuffle=True))
model, optimizer = paceline.distribute(model, torch.optim.AdamW(model.parameters(), lr=0.01))
for epoch in paceline.epochs(batches, 2):
    for x in batches:
        optimizer.zero_grad()
        (model(x) - 1).pow(2).mean().backward()
        optimizer.step()
        time.sleep(0.01)
print("AdamW steps:", int(optimizer.state[model.weight]["step"]))
if paceline.rank() == 0:
    save_file(model.state_dict(), "held.safetensors")
"""


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"overlapSteps": 2, "encoding": "Int8"}], ids=["plain", "overlap"])
def test_resume_is_exact_and_ends_with_merged_model(run: Run, tmp_path: Path, settings: dict[str, Any]) -> None:
    spec = {"parameterServer": local(steps=5, **settings), "checkpoint": {"everySteps": 1, "keep": 10}}
    whole = run(SCRIPT, **spec)
    torch.testing.assert_close(load_file(tmp_path / "held.safetensors"), weights(whole), rtol=0, atol=0)
    assert "unmerged" not in whole.output
    first = shutil.copytree(min((whole.folder / "checkpoints").glob("step-*")), tmp_path / "step-000000001")
    resumed = run(SCRIPT, "--resume", str(first), **spec)
    torch.testing.assert_close(weights(resumed), weights(whole), rtol=0, atol=0)
    assert resumed.output.count("AdamW steps: 22") == 2


@pytest.mark.slow
def test_resume_with_more_workers_keeps_optimizer_state(run: Run) -> None:
    spec = {"parameterServer": local(steps=5), "checkpoint": {"everySteps": 1, "keep": 10}}
    script = edited(SCRIPT, {"paceline.epochs(batches, 2)": "range(2)"})
    whole = run(script, **spec)
    assert "ended with 2 unmerged steps" in whole.output
    resumed = run(script, "--resume", str(min((whole.folder / "checkpoints").glob("step-*"))), workers=3, **spec)
    assert resumed.code == 0, resumed.output
    assert resumed.output.count("AdamW steps: 17") == 3  # 5, then 48 samples in 4 steps and 88 in 8.


def stepped(kind: Any) -> torch.optim.Optimizer:
    parameter = torch.nn.Parameter(torch.ones(3))
    parameter.grad = torch.ones(3)
    optimizer = kind([parameter], lr=0.1)
    optimizer.step()
    return optimizer


@pytest.mark.parametrize(
    ("saved_by", "warning"),
    [(torch.optim.AdamW, ""), (torch.optim.RMSprop, "is for RMSprop"), (None, "has no optimizer state")],
)
def test_only_matching_optimizer_state_is_restored(
    saved_by: Any, warning: str, caplog: pytest.LogCaptureFixture
) -> None:
    saved = saved_by and state_values.decode(state_values.encode(rounds.capture_optimizer(stepped(saved_by))))
    optimizer = torch.optim.AdamW([torch.nn.Parameter(torch.ones(3))], lr=0.5)
    group = optimizer.param_groups[0]
    rounds.restore_optimizer(optimizer, saved)
    assert bool(optimizer.state) == (not warning) == (not caplog.text)
    assert warning in caplog.text
    assert optimizer.param_groups[0] is group
    assert group["lr"] == 0.5


def test_unsavable_optimizer_state_is_omitted_with_warning(caplog: pytest.LogCaptureFixture) -> None:
    optimizer = stepped(torch.optim.AdamW)
    next(iter(optimizer.state.values()))["exp_avg"] = torch.ones(3).to_sparse()
    assert rounds.capture_optimizer(optimizer) is None
    assert "a sparse tensor cannot be saved" in caplog.text


def test_merged_snapshot_keeps_optimizer_but_drops_round() -> None:
    def state_of(rank: int) -> bytes:
        own = {"rank": rank}
        return WorkerSnapshot(steps=[3 - rank], positions={}, local_optimizer=own, local_round=own).encode()

    merged = WorkerSnapshot.decode(merge(state_of, 2))
    assert (merged.local_optimizer, merged.local_round) == ({"rank": 1}, None)
